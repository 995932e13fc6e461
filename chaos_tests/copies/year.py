"""Simulates a year of 20 computers that share files, sleep, return, die and are replaced.

    python -m chaos_tests.copies.year [--seeds 10 | --seed N] [--team NAME] [--days 365] [--silence-days 1]

The rules are the real ones: the state machine with its commands and `queries.duty`, and `decide` of the keepers. Disks,
links and time are simulated, and `Year._look` stands for the loop of `peer/keep/keeper.py`. A seed determines the run.

A run fails if a keeper deletes a version that too few others have, or if the copies do not come back in the end.
*Repair* is every byte that a keeper fetches, except for the first two copies of each version.
"""

from __future__ import annotations

import argparse
import base64
import random
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import msgspec

from chaos_tests.copies.habits import COMPUTERS, DAY, HOUR, TEAMS, TICK_MS, YEAR, Team, laptop
from cluster.api import types as t
from peer.keep.rules import Held, Leave, Take, decide
from state_machine import codec, queries
from state_machine import commands as c
from state_machine.copies import Census
from state_machine.machine import StateMachine
from state_machine.outcomes import Applied
from state_machine.state.rows import keeper_key

GROUP, USER = "crew", "ana"
COPIES: Final = 2  # the default of a group
FILES: Final = 30
VERSIONS_PER_YEAR: Final = 120  # after the first one of each file
LINK_BYTES: Final = 10_000 * TICK_MS  # in a tick, up and down: 10 MB/s
LIFE: Final = 3 * YEAR  # of a computer, on average
LOOK_AT_ALL: Final = 10 * DAY + 7 * HOUR
BEGIN_MS: Final = 1_798_416_000_000
CALM: Final = 2 * DAY  # after the last day and a silence; all computers run, and none dies


class Violation(AssertionError):
    pass


@dataclass
class Figures:
    versions: int = 0
    waited: int = 0  # versions whose `share --wait` has ended
    lost: int = 0
    lost_waited: int = 0
    deaths: int = 0
    dead_bytes: int = 0  # in the keepers' folders of the computers that died
    repair_bytes: int = 0

    def __add__(self, other: Figures) -> Figures:
        return Figures(**{name: value + getattr(other, name) for name, value in vars(self).items()})

    def __str__(self) -> str:
        ratio = f"{self.repair_bytes / self.dead_bytes:.2f} times" if self.dead_bytes else "no ratio"
        return (
            f"lost {self.lost} of {self.versions} versions, and {self.lost_waited} of {self.waited} after a wait; "
            f"{self.deaths} computers died with {self.dead_bytes / 1e9:.0f} GB; "
            f"repair {self.repair_bytes / 1e9:.0f} GB ({ratio})"
        )


@dataclass(eq=False)
class Version:
    """It has no chunk in common with another."""

    name: str
    number: int
    manifest_id: str
    size_bytes: int
    placements: int = 0  # how often a keeper has got all of it
    is_waited: bool = False


@dataclass
class KeptFile:
    whole: dict[str, Version] = field(default_factory=dict)  # by manifest id
    parts: dict[str, int] = field(default_factory=dict)  # bytes, by manifest id
    released_at: int | None = None


@dataclass(eq=False)
class Computer:
    seat: int
    peer_id: str
    is_keeper: bool
    is_on: bool = False
    working: dict[str, Version] = field(default_factory=dict)  # what its person has shared last, by name
    kept: dict[str, KeptFile] = field(default_factory=dict)  # by name
    fetching: dict[str, tuple[Version, int]] = field(default_factory=dict)  # with the claim, by name
    surplus_since: dict[str, int] = field(default_factory=dict)  # by name
    news: set[str] = field(default_factory=set)  # names of the files at which it looks next

    def keeps(self, version: Version) -> bool:
        return version.name in self.kept and version.manifest_id in self.kept[version.name].whole

    def has(self, version: Version) -> bool:
        return self.keeps(version) or self.working.get(version.name) is version


class Year:
    """A real keeper looks at all files each minute. To save time, this one mostly looks at those with news."""

    def __init__(self, team: Team, seed: int, days: int = 365, silence_days: int = 1) -> None:
        self._team, self._end, self._silence = team, days * DAY, silence_days * DAY
        self._chance = random.Random(seed)
        self._machine = StateMachine()
        self._now = 0
        self._plans: dict[int, list[Callable[[], None]]] = defaultdict(list)  # by tick
        self._computers: dict[int, Computer] = {}  # that live, by seat
        self._absences = [0] * COMPUTERS  # that go on, by seat
        self._versions: dict[str, Version] = {}  # by manifest id
        self._waits: dict[Version, Computer] = {}
        self._figures = Figures()
        self._apply(c.RegisterUser(USER, "$argon2id$simulated", self._ms))
        self._apply(c.CreateGroup(GROUP, USER, self._ms))
        self._plan_year(random.Random(f"plan {seed}"))

    def run(self) -> Figures:
        """Raises `Violation`."""
        for self._now in range(self._end + self._silence + CALM):  # noqa: B020
            for plan in self._plans.pop(self._now, ()):
                plan()
            running = [each for each in self._computers.values() if each.is_on]
            if looking := [each for each in running if each.news]:
                self._round(looking)
            if any(each.fetching for each in running):
                self._transfer(running)
            if self._waits:
                self._end_waits()
        return self._count()

    # --- the trackers ---------------------------------------------------------------------------

    @property
    def _ms(self) -> int:
        return BEGIN_MS + self._now * TICK_MS

    def _apply(self, command: c.Command) -> Any:
        (outcome,) = self._machine.apply([codec.encode(command)])
        if not isinstance(outcome, Applied):
            raise Violation(f"day {self._now // DAY}: {command} was refused: {outcome}")
        return outcome.value

    def _census(self) -> Census:
        return Census(self._machine.state, GROUP, self._ms, self._silence * TICK_MS)

    def _announce(self, computer: Computer, versions: Iterable[Version], *, whole: bool = False) -> None:
        facts = tuple(
            c.Fact(GROUP, each.name, each.manifest_id, True, not computer.has(each), computer.keeps(each))
            for each in versions
        )
        machine = computer.peer_id.encode().hex()[:32]
        announcement = c.Announcement(computer.peer_id, USER, ("host:1",), facts, whole, machine=machine)
        self._apply(c.AnnouncePeers((announcement,), self._ms))
        names = {fact.name for fact in facts}
        self._tell(self._unsettled(names) if whole else names)

    def _unsettled(self, names: Iterable[str]) -> list[str]:
        """Leave out the files that just enough keepers have claimed, and hold in all versions."""
        state, census, found = self._machine.state, self._census(), []
        for name in names:
            claiming = [each for each in census.keepers if state.claims.get(keeper_key(GROUP, each), name)]
            history = state.history(GROUP, name)
            if len(claiming) != COPIES or not all(census.has(a, name, b) for a in claiming for b in history):
                found.append(name)
        return found

    def _tell(self, names: Iterable[str]) -> None:
        for computer in self._computers.values():
            if computer.is_keeper:
                computer.news.update(names)

    def _tell_all(self) -> None:
        self._tell(self._machine.state.files.rows(GROUP))

    def _tell_after(self, ticks: int, names: Iterable[str]) -> None:
        self._plans[self._now + ticks].append(partial(self._tell, list(names)))

    def _claim(self, keeper: Computer, claims: dict[str, int], releases: list[str]) -> Any:
        silence_ms = self._silence * TICK_MS
        return self._apply(
            c.ChangeClaims(
                GROUP, keeper.peer_id, (*claims.items(),), (*releases,), False, silence_ms, USER, self._ms
            )
        )

    # --- people and their computers -------------------------------------------------------------

    def _plan_year(self, chance: random.Random) -> None:
        """What people do, and which computer dies, does not depend on what the keepers do."""
        for seat in range(COMPUTERS):
            self._buy(seat)
            for begin, end in (self._team.habit if seat < self._team.keepers else laptop)(chance):
                if begin < self._end:
                    self._plans[begin].append(partial(self._change_absences, seat, 1))
                    self._plans[min(end, self._end)].append(partial(self._change_absences, seat, -1))
            bought = 0
            while (death := bought + 1 + int(chance.expovariate(1 / LIFE))) < self._end:
                bought = min(death + chance.randrange(DAY, 14 * DAY), self._end)
                self._plans[death].append(partial(self._die, seat, bought))
        for at in range(0, self._end, LOOK_AT_ALL):
            self._plans[at].append(self._tell_all)
        sizes = {f"file-{number}": 10 ** chance.uniform(8, 10) for number in range(FILES)}
        edits = [(chance.choice([*sizes]), chance.randrange(YEAR)) for _ in range(VERSIONS_PER_YEAR)]
        for name, at in [(name, chance.randrange(7 * DAY)) for name in sizes] + edits:
            size_bytes = int(sizes[name] * chance.uniform(0.8, 1.2))
            self._plans[at].append(partial(self._share, chance.randrange(COMPUTERS), name, size_bytes))

    def _buy(self, seat: int, instead_of: Computer | None = None) -> None:
        if instead_of is not None and instead_of.is_keeper:
            self._apply(c.RemoveKeeper(GROUP, instead_of.peer_id, USER, self._ms))
        peer_id = base64.b32encode(self._chance.randbytes(32)).decode().rstrip("=").lower()
        computer = self._computers[seat] = Computer(seat, peer_id, seat < self._team.keepers)
        self._apply(c.PutPeer(peer_id, USER, self._ms))
        self._switch_on(computer)
        if computer.is_keeper:
            self._apply(c.PutKeeper(GROUP, peer_id, USER, self._ms))
            self._tell_all()
        self._change_absences(seat, 0)

    def _change_absences(self, seat: int, step: int) -> None:
        self._absences[seat] += step
        computer = self._computers.get(seat)
        if computer is not None and computer.is_on == bool(self._absences[seat]):
            (self._switch_off if computer.is_on else self._switch_on)(computer)

    def _switch_on(self, computer: Computer) -> None:
        computer.is_on = True
        computer.news.update(name for name, file in computer.kept.items() if file.released_at is not None)
        kept = [version for file in computer.kept.values() for version in file.whole.values()]
        self._announce(computer, [*kept, *computer.working.values()], whole=True)

    def _switch_off(self, computer: Computer) -> None:
        computer.is_on = False
        computer.fetching.clear()
        computer.surplus_since.clear()
        counter = self._machine.state.leases.get(computer.peer_id)
        assert counter is not None
        self._apply(c.ExpirePeers(((computer.peer_id, counter),), self._ms))
        if computer.kept:
            self._tell(self._unsettled(computer.kept))
            self._plans[self._now + self._silence].append(partial(self._tell_if_silent, computer))

    def _tell_if_silent(self, computer: Computer) -> None:
        if self._census().is_silent(computer.peer_id):
            self._tell(computer.kept)

    def _die(self, seat: int, replaced_at: int) -> None:
        computer = self._computers.pop(seat)
        if computer.is_on:
            self._switch_off(computer)
        self._figures.deaths += 1
        for file in computer.kept.values():
            self._figures.dead_bytes += sum(each.size_bytes for each in file.whole.values())
        self._waits = {version: each for version, each in self._waits.items() if each is not computer}
        self._plans[replaced_at].append(partial(self._buy, seat, computer))

    def _share(self, seat: int, name: str, size_bytes: int) -> None:
        """The new version overwrites the person's working copy. A wait does not keep the computer on."""
        if self._now >= self._end:
            return
        if (computer := self._computers.get(seat)) is None or not computer.is_on:
            later = self._now + self._chance.randrange(1, 8 * HOUR)
            self._plans[later].append(partial(self._share, seat, name, size_bytes))
            return
        manifest_id, pieces = self._chance.randbytes(32).hex(), -(-size_bytes // (1 << 20))
        file = self._apply(
            c.PublishVersion(
                GROUP, name, "file", size_bytes, pieces, 1 << 20, manifest_id, True, USER, self._ms, 0
            )
        )  # fmt: skip
        version = self._versions[manifest_id] = Version(name, file["version"], manifest_id, size_bytes)
        before = [computer.working[name]] if name in computer.working else []
        computer.working[name], self._waits[version] = version, computer
        self._announce(computer, [*before, version])
        self._tell_after(self._census().patience_ms // TICK_MS, [name])

    def _end_waits(self) -> None:
        """As `_is_kept` of `peer/verbs/copies.py`."""
        for version, sharer in list(self._waits.items()):
            if not sharer.is_on or not version.placements:
                continue
            census, row = self._census(), self._machine.state.version(GROUP, version.name, version.number)
            assert row is not None
            if census.kept(version.name, row) >= census.wanted:
                others = census.keepers.keys() - {sharer.peer_id}
                version.is_waited = any(census.keeps(each, version.name, row) for each in others)
                del self._waits[version]

    # --- keepers --------------------------------------------------------------------------------

    def _round(self, keepers: list[Computer]) -> None:
        """All ask before any acts, so they race for claims and releases."""
        state, census, asked = self._machine.state, self._census(), []
        for keeper in self._chance.sample(keepers, len(keepers)):
            duties = [
                queries.duty(state, census, GROUP, keeper.peer_id, each) for each in sorted(keeper.news)
            ]
            asked.append((keeper, msgspec.convert(duties, list[t.Duty], from_attributes=True)))
            keeper.news.clear()
        for keeper, answer in asked:
            self._look(keeper, answer)

    def _look(self, keeper: Computer, duties: list[t.Duty]) -> None:
        claims, releases, downloads = {}, [], {}
        for duty in duties:
            name, file = duty.name, keeper.kept.get(duty.name)
            if file is not None and duty.first is not None:
                file.released_at = None
            held = _held(file, duty)
            decision = decide(duty, held, lambda version: version.seeders > 0)
            if decision is Leave.DELETE:
                self._leave(keeper, name)
            else:
                keeper.surplus_since.pop(name, None)
            if decision is Leave.RELEASE:
                releases.append(name)
            if not isinstance(decision, Take) or name in keeper.fetching:
                continue
            if decision.fetch is not None:
                downloads[name] = self._versions[decision.fetch.manifest_id], decision.first
            if decision.fetch or (duty.first is None and held.whole):
                claims[name] = decision.first
        granted = self._claim(keeper, claims, releases) if claims or releases else defaultdict(list)
        self._tell([*claims, *releases])
        for name in granted["released"]:
            self._release(keeper, name)
        for name, download in downloads.items():
            if name not in claims or name in granted["claimed"]:
                keeper.kept.setdefault(name, KeptFile())
                keeper.fetching[name] = download

    def _release(self, keeper: Computer, name: str) -> None:
        if (file := keeper.kept.get(name)) is not None and file.released_at is None:
            file.released_at = self._now
            keeper.fetching.pop(name, None)
            self._tell_after(self._silence, [name])

    def _leave(self, keeper: Computer, name: str) -> None:
        """As `Holder.leave`."""
        self._release(keeper, name)
        file, patience = keeper.kept[name], self._census().patience_ms // TICK_MS
        assert file.released_at is not None
        if name not in keeper.surplus_since:
            keeper.surplus_since[name] = self._now
            self._tell_after(patience, [name])
        if self._now - file.released_at < self._silence or self._now - keeper.surplus_since[name] < patience:
            return
        del keeper.kept[name], keeper.surplus_since[name]
        for version in file.whole.values():
            if (left := self._keepers_of(version)) < COPIES:
                deleted = f"{name}@{version.number}"
                raise Violation(
                    f"day {self._now // DAY}: a keeper deleted {deleted}, which {left} others have"
                )
        self._announce(keeper, file.whole.values())

    def _keepers_of(self, version: Version) -> int:
        return sum(each.keeps(version) for each in self._computers.values())

    def _transfer(self, running: list[Computer]) -> None:
        """Move the bytes of one tick, the smallest files first. Claims are renewed while bytes arrive."""
        upload = dict.fromkeys(running, LINK_BYTES)
        for keeper in (each for each in running if each.fetching):
            download = LINK_BYTES
            for version, _ in sorted(keeper.fetching.values(), key=lambda each: each[0].size_bytes):
                file, sources = keeper.kept[version.name], [each for each in running if each.has(version)]
                done = file.parts.pop(version.manifest_id, 0)
                for source in sources:
                    sent = min(download, upload[source], version.size_bytes - done)
                    download, upload[source], done = download - sent, upload[source] - sent, done + sent
                    self._figures.repair_bytes += sent
                if done < version.size_bytes:
                    file.parts[version.manifest_id] = done
                else:
                    self._complete(keeper, version)
                if done == version.size_bytes or not sources:
                    del keeper.fetching[version.name]
                    self._tell_after(self._census().patience_ms // TICK_MS, [version.name])
            if keeper.fetching:
                self._claim(keeper, {name: first for name, (_, first) in keeper.fetching.items()}, [])

    def _complete(self, keeper: Computer, version: Version) -> None:
        keeper.kept[version.name].whole[version.manifest_id] = version
        version.placements += 1
        if version.placements <= COPIES:
            self._figures.repair_bytes -= version.size_bytes
        self._announce(keeper, [version])

    def _count(self) -> Figures:
        figures = self._figures
        for version in self._versions.values():
            is_lost = not any(each.has(version) for each in self._computers.values())
            if not is_lost and (keepers := self._keepers_of(version)) < COPIES:
                raise Violation(f"in the end, {keepers} keepers have {version.name}@{version.number}")
            figures.versions += 1
            figures.waited += version.is_waited
            figures.lost += is_lost
            figures.lost_waited += is_lost and version.is_waited
        return figures


def _held(file: KeptFile | None, duty: t.Duty) -> Held:
    if file is None:
        return Held()
    is_placed = duty.versions[-1].manifest_id in file.whole
    return Held(exists=True, whole=file.whole, is_placed=is_placed, is_released=file.released_at is not None)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--team", choices=TEAMS)
    parser.add_argument("--days", type=int, default=365)
    parser.add_argument("--silence-days", type=int, default=1, help="the trackers' `silence_seconds`")
    options = parser.parse_args()
    for name in [options.team] if options.team else TEAMS:
        total = Figures()
        for seed in range(options.seeds) if options.seed is None else [options.seed]:
            try:
                total += Year(TEAMS[name], seed, options.days, options.silence_days).run()
            except Violation as violation:
                print(f"{name}, seed {seed}: {violation}")
                return 1
        print(f"{name}: {total}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
