"""A discrete-time simulation of replication over a year, in which 20 devices go offline, fail and are replaced.

    python -m chaos_tests.replication.year [--seeds 10 | --seed N] [--team NAME] [--days 365] [--silence-days 1]

The state machine, its assignment query and the replicas' `next_replica_action` function are the real ones. Disks, links, time
and the replica's main loop are simulated. A seed determines the run.

A run fails if a replica deletes a version that too few others store, or if a version is under-replicated at the
end. *Repair* traffic is every byte that replicas download beyond the first two copies of each version.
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

from chaos_tests.replication.downtime import DAY, DEVICES, HOUR, TEAMS, TICK_MS, YEAR, Team, laptop
from cluster.api import types as t
from peer.replica.rules import EvictionStep, LocalShareState, StoreVersions, next_replica_action
from state_machine import codec, queries
from state_machine import commands as c
from state_machine.copies import CopyCounter
from state_machine.machine import StateMachine
from state_machine.outcomes import Applied
from state_machine.state.rows import replica_key

GROUP, USER = "crew", "ana"
REPLICATION_FACTOR: Final = 2  # A group's default.
FILES: Final = 30
VERSIONS_PER_YEAR: Final = 120  # Not counting the first version of each file.
LINK_BYTES: Final = 10_000 * TICK_MS  # Per tick and direction: 10 MB/s.
MEAN_LIFETIME: Final = 3 * YEAR  # Of a device.
FULL_SCAN_INTERVAL: Final = 10 * DAY + 7 * HOUR
BEGIN_MS: Final = 1_798_416_000_000
SETTLE_TIME: Final = 2 * DAY  # Extra time at the end, in which all devices are online and none fails.


class Violation(AssertionError):
    pass


@dataclass
class YearStats:
    versions: int = 0
    waited: int = 0  # Versions whose `share --wait` returned.
    lost: int = 0
    lost_waited: int = 0  # Lost versions among those.
    deaths: int = 0
    dead_bytes: int = 0  # Bytes stored on replicas when their devices failed.
    repair_bytes: int = 0

    def __add__(self, other: YearStats) -> YearStats:
        return YearStats(**{name: value + getattr(other, name) for name, value in vars(self).items()})

    def __str__(self) -> str:
        ratio = f"{self.repair_bytes / self.dead_bytes:.2f} times" if self.dead_bytes else "no ratio"
        return (
            f"lost {self.lost} of {self.versions} versions, and {self.lost_waited} of {self.waited} after `share --wait`; "
            f"{self.deaths} devices failed with {self.dead_bytes / 1e9:.0f} GB; "
            f"repair {self.repair_bytes / 1e9:.0f} GB ({ratio})"
        )


@dataclass(eq=False)
class Version:
    """One version of a share. Versions have no chunks in common."""

    name: str
    number: int
    manifest_id: str
    size_bytes: int
    placements: int = 0  # How often a replica has finished downloading it.
    is_durable: bool = False  # `share --wait` returned, and another device's replica stores it.


@dataclass
class StoredShare:
    whole: dict[str, Version] = field(default_factory=dict)  # Complete versions, by manifest id.
    parts: dict[str, int] = field(default_factory=dict)  # Bytes of partial downloads, by manifest id.
    released_at: int | None = None  # The tick at which the replica gave up its assignment.


@dataclass(eq=False)
class Device:
    slot: int  # A replacement device takes over its predecessor's slot and downtime.
    peer_id: str
    is_replica: bool
    is_on: bool = False
    # The working copy of each share that its user published.
    working: dict[str, Version] = field(default_factory=dict)
    stored: dict[str, StoredShare] = field(default_factory=dict)  # By share name.
    # By share name: the version, and the assignment's first version number.
    fetching: dict[str, tuple[Version, int]] = field(default_factory=dict)
    over_replicated_since: dict[str, int] = field(default_factory=dict)  # A tick, by share name.
    dirty: set[str] = field(default_factory=set)  # Shares to reconcile in the next tick.

    def keeps(self, version: Version) -> bool:
        return version.name in self.stored and version.manifest_id in self.stored[version.name].whole

    def has(self, version: Version) -> bool:
        return self.keeps(version) or self.working.get(version.name) is version


class Year:
    """One simulated run.

    A real replica checks every share each minute; for speed, this one checks only dirty shares.
    """

    def __init__(self, team: Team, seed: int, days: int = 365, silence_days: int = 1) -> None:
        self._team, self._end, self._stale_ticks = team, days * DAY, silence_days * DAY
        self._rng = random.Random(seed)
        self._machine = StateMachine()
        self._now = 0
        self._scheduled: dict[int, list[Callable[[], None]]] = defaultdict(list)  # Scheduled events, by tick.
        self._devices: dict[int, Device] = {}  # Devices that have not failed, by slot.
        self._absences = [0] * DEVICES  # The number of active offline intervals, by slot.
        self._versions: dict[str, Version] = {}  # By manifest id.
        self._waits: dict[Version, Device] = {}  # The publisher of each pending `share --wait`.
        self._stats = YearStats()
        self._apply(c.RegisterUser(USER, "$argon2id$simulated", self._ms))
        self._apply(c.CreateGroup(GROUP, USER, self._ms))
        self._plan_year(random.Random(f"plan {seed}"))

    def run(self) -> YearStats:
        """Simulate the year, and return its statistics. Raises `Violation`."""
        for self._now in range(self._end + self._stale_ticks + SETTLE_TIME):  # noqa: B020
            for event in self._scheduled.pop(self._now, ()):
                event()
            running = [device for device in self._devices.values() if device.is_on]
            reconciling = [device for device in running if device.dirty]
            if reconciling:
                self._round(reconciling)
            if any(device.fetching for device in running):
                self._transfer(running)
            if self._waits:
                self._end_waits()
        return self._final_stats()

    # --- the trackers ---------------------------------------------------------------------------

    @property
    def _ms(self) -> int:
        return BEGIN_MS + self._now * TICK_MS

    def _apply(self, command: c.Command) -> Any:
        (outcome,) = self._machine.apply([codec.encode(command)])
        if not isinstance(outcome, Applied):
            raise Violation(f"day {self._now // DAY}: {command} was rejected: {outcome}")
        return outcome.value

    def _replica_counts(self) -> CopyCounter:
        return CopyCounter(self._machine.state, GROUP, self._ms, self._stale_ticks * TICK_MS)

    def _announce(self, device: Device, versions: Iterable[Version], *, whole: bool = False) -> None:
        facts = tuple(
            c.SwarmUpdate(
                GROUP,
                version.name,
                version.manifest_id,
                True,
                not device.has(version),
                device.keeps(version),
            )
            for version in versions
        )
        machine = device.peer_id.encode().hex()[:32]
        announcement = c.Announcement(device.peer_id, USER, ("host:1",), facts, whole, machine=machine)
        self._apply(c.AnnouncePeers((announcement,), self._ms))
        names = {fact.name for fact in facts}
        self._mark_dirty(self._unsettled(names) if whole else names)

    def _unsettled(self, names: Iterable[str]) -> list[str]:
        """Return the shares among `names` that are not assigned to, and fully stored by, exactly enough replicas."""
        state, counts, found = self._machine.state, self._replica_counts(), []
        for name in names:
            claiming = [
                peer_id for peer_id in counts.replicas if state.claims.get(replica_key(GROUP, peer_id), name)
            ]
            history = state.history(GROUP, name)
            is_settled = len(claiming) == REPLICATION_FACTOR and all(
                counts.is_in_replica(peer_id, name, version) for peer_id in claiming for version in history
            )
            if not is_settled:
                found.append(name)
        return found

    def _mark_dirty(self, names: Iterable[str]) -> None:
        for device in self._devices.values():
            if device.is_replica:
                device.dirty.update(names)

    def _mark_all_dirty(self) -> None:
        self._mark_dirty(self._machine.state.files.rows(GROUP))

    def _mark_dirty_after(self, ticks: int, names: Iterable[str]) -> None:
        self._scheduled[self._now + ticks].append(partial(self._mark_dirty, list(names)))

    def _change_assignments(self, replica: Device, claims: dict[str, int], releases: list[str]) -> Any:
        stale_after_ms = self._stale_ticks * TICK_MS
        return self._apply(
            c.ChangeClaims(
                GROUP,
                replica.peer_id,
                (*claims.items(),),
                (*releases,),
                False,
                stale_after_ms,
                USER,
                self._ms,
            )
        )

    # --- users and their devices ------------------------------------------------------------------

    def _plan_year(self, rng: random.Random) -> None:
        """Schedule all downtime, failures and publications up front, so that they do not depend on the replicas."""
        for slot in range(DEVICES):
            self._add_device(slot)
            pattern = self._team.downtime if slot < self._team.replicas else laptop
            for begin, end in pattern(rng):
                if begin < self._end:
                    self._scheduled[begin].append(partial(self._change_absences, slot, 1))
                    self._scheduled[min(end, self._end)].append(partial(self._change_absences, slot, -1))
            replaced_at = 0
            while (fails_at := replaced_at + 1 + int(rng.expovariate(1 / MEAN_LIFETIME))) < self._end:
                replaced_at = min(fails_at + rng.randrange(DAY, 14 * DAY), self._end)
                self._scheduled[fails_at].append(partial(self._fail_device, slot, replaced_at))
        for at in range(0, self._end, FULL_SCAN_INTERVAL):
            self._scheduled[at].append(self._mark_all_dirty)
        sizes = {f"file-{number}": 10 ** rng.uniform(8, 10) for number in range(FILES)}
        edits = [(rng.choice([*sizes]), rng.randrange(YEAR)) for _ in range(VERSIONS_PER_YEAR)]
        for name, at in [(name, rng.randrange(7 * DAY)) for name in sizes] + edits:
            size_bytes = int(sizes[name] * rng.uniform(0.8, 1.2))
            self._scheduled[at].append(partial(self._share, rng.randrange(DEVICES), name, size_bytes))

    def _add_device(self, slot: int, instead_of: Device | None = None) -> None:
        if instead_of is not None and instead_of.is_replica:
            self._apply(c.RemoveReplica(GROUP, instead_of.peer_id, USER, self._ms))
        peer_id = base64.b32encode(self._rng.randbytes(32)).decode().rstrip("=").lower()
        device = self._devices[slot] = Device(slot, peer_id, slot < self._team.replicas)
        self._apply(c.PutPeer(peer_id, USER, self._ms))
        self._switch_on(device)
        if device.is_replica:
            self._apply(c.PutReplica(GROUP, peer_id, USER, self._ms))
            self._mark_all_dirty()
        self._change_absences(slot, 0)

    def _change_absences(self, slot: int, step: int) -> None:
        self._absences[slot] += step
        device = self._devices.get(slot)
        if device is None:
            return
        should_be_on = not self._absences[slot]
        if should_be_on and not device.is_on:
            self._switch_on(device)
        elif device.is_on and not should_be_on:
            self._switch_off(device)

    def _switch_on(self, device: Device) -> None:
        device.is_on = True
        device.dirty.update(name for name, file in device.stored.items() if file.released_at is not None)
        stored = [version for file in device.stored.values() for version in file.whole.values()]
        self._announce(device, [*stored, *device.working.values()], whole=True)

    def _switch_off(self, device: Device) -> None:
        device.is_on = False
        device.fetching.clear()
        device.over_replicated_since.clear()
        counter = self._machine.state.leases.get(device.peer_id)
        assert counter is not None
        self._apply(c.ExpirePeers(((device.peer_id, counter),), self._ms))
        if device.stored:
            self._mark_dirty(self._unsettled(device.stored))
            self._scheduled[self._now + self._stale_ticks].append(partial(self._mark_dirty_if_stale, device))

    def _mark_dirty_if_stale(self, device: Device) -> None:
        if self._replica_counts().is_stale(device.peer_id):
            self._mark_dirty(device.stored)

    def _fail_device(self, slot: int, replaced_at: int) -> None:
        device = self._devices.pop(slot)
        if device.is_on:
            self._switch_off(device)
        self._stats.deaths += 1
        for file in device.stored.values():
            self._stats.dead_bytes += sum(version.size_bytes for version in file.whole.values())
        self._waits = {
            version: publisher for version, publisher in self._waits.items() if publisher is not device
        }
        self._scheduled[replaced_at].append(partial(self._add_device, slot, device))

    def _share(self, slot: int, name: str, size_bytes: int) -> None:
        """Publish a version, replacing the user's working copy. If the device is offline, try again later."""
        if self._now >= self._end:
            return
        device = self._devices.get(slot)
        if device is None or not device.is_on:
            later = self._now + self._rng.randrange(1, 8 * HOUR)
            self._scheduled[later].append(partial(self._share, slot, name, size_bytes))
            return
        manifest_id, pieces = self._rng.randbytes(32).hex(), -(-size_bytes // (1 << 20))
        file = self._apply(
            c.PublishVersion(
                GROUP, name, "file", size_bytes, pieces, 1 << 20, manifest_id, True, USER, self._ms, 0
            )
        )  # fmt: skip
        version = self._versions[manifest_id] = Version(
            name, file["file"]["version"], manifest_id, size_bytes
        )
        before = [device.working[name]] if name in device.working else []
        device.working[name], self._waits[version] = version, device
        self._announce(device, [*before, version])
        self._mark_dirty_after(self._replica_counts().claim_timeout_ms // TICK_MS, [name])

    def _end_waits(self) -> None:
        """Finish each `share --wait` whose version has enough replicas, by the same rule as the daemon."""
        for version, sharer in list(self._waits.items()):
            if not sharer.is_on or not version.placements:
                continue
            counts, row = (
                self._replica_counts(),
                self._machine.state.version(GROUP, version.name, version.number),
            )
            assert row is not None
            if counts.replica_count(version.name, row) >= counts.target_count:
                others = counts.replicas.keys() - {sharer.peer_id}
                version.is_durable = any(
                    counts.is_retained_by(peer_id, version.name, row) for peer_id in others
                )
                del self._waits[version]

    # --- replicas ---------------------------------------------------------------------------------

    def _round(self, replicas: list[Device]) -> None:
        """Reconcile these replicas. All query before any acts, so that they race for assignments and releases."""
        state, counts, responses = self._machine.state, self._replica_counts(), []
        for replica in self._rng.sample(replicas, len(replicas)):
            assignments = [
                queries.assignment(state, counts, GROUP, replica.peer_id, name)
                for name in sorted(replica.dirty)
            ]
            responses.append(
                (replica, msgspec.convert(assignments, list[t.AssignmentView], from_attributes=True))
            )
            replica.dirty.clear()
        for replica, response in responses:
            self._reconcile(replica, response)

    def _reconcile(self, replica: Device, assignments: list[t.AssignmentView]) -> None:
        """Simulate one pass of a replica's main loop: decide for each share, update assignments, and start
        downloads.
        """
        claims, releases, downloads = {}, [], {}
        for assignment in assignments:
            name, file = assignment.name, replica.stored.get(assignment.name)
            if file is not None and assignment.first is not None:
                file.released_at = None
            held = _held(file)
            decision = next_replica_action(assignment, held)
            if decision is EvictionStep.DELETE:
                self._leave(replica, name)
            else:
                replica.over_replicated_since.pop(name, None)
            if decision is EvictionStep.RELEASE:
                releases.append(name)
            if not isinstance(decision, StoreVersions) or name in replica.fetching:
                continue
            available = [version for version in decision.missing if version.seeders > 0]
            if available:
                downloads[name] = self._versions[available[0].manifest_id], decision.first
            if available or (assignment.first is None and held.whole):
                claims[name] = decision.first
        granted = (
            self._change_assignments(replica, claims, releases) if claims or releases else defaultdict(list)
        )
        self._mark_dirty([*claims, *releases])
        for name in granted["released"]:
            self._release(replica, name)
        for name, download in downloads.items():
            if name not in claims or name in granted["claimed"]:
                replica.stored.setdefault(name, StoredShare())
                replica.fetching[name] = download

    def _release(self, replica: Device, name: str) -> None:
        if (file := replica.stored.get(name)) is not None and file.released_at is None:
            file.released_at = self._now
            replica.fetching.pop(name, None)
            self._mark_dirty_after(self._stale_ticks, [name])

    def _leave(self, replica: Device, name: str) -> None:
        """Release a share, and delete it once both grace periods have passed, as the real replica does."""
        self._release(replica, name)
        file, patience = replica.stored[name], self._replica_counts().claim_timeout_ms // TICK_MS
        assert file.released_at is not None
        if name not in replica.over_replicated_since:
            replica.over_replicated_since[name] = self._now
            self._mark_dirty_after(patience, [name])
        if (
            self._now - file.released_at < self._stale_ticks
            or self._now - replica.over_replicated_since[name] < patience
        ):
            return
        del replica.stored[name], replica.over_replicated_since[name]
        for version in file.whole.values():
            if (remaining := self._replicas_of(version)) < REPLICATION_FACTOR:
                deleted = f"{name}@{version.number}"
                raise Violation(
                    f"day {self._now // DAY}: a replica deleted {deleted}, which {remaining} others have"
                )
        self._announce(replica, file.whole.values())

    def _replicas_of(self, version: Version) -> int:
        return sum(device.keeps(version) for device in self._devices.values())

    def _transfer(self, running: list[Device]) -> None:
        """Transfer one tick's worth of bytes, smallest files first, and renew the assignments of unfinished
        downloads.
        """
        upload = dict.fromkeys(running, LINK_BYTES)
        for replica in (device for device in running if device.fetching):
            download = LINK_BYTES
            for version, _ in sorted(replica.fetching.values(), key=lambda entry: entry[0].size_bytes):
                file = replica.stored[version.name]
                sources = [device for device in running if device.has(version)]
                done = file.parts.pop(version.manifest_id, 0)
                for source in sources:
                    sent = min(download, upload[source], version.size_bytes - done)
                    download -= sent
                    upload[source] -= sent
                    done += sent
                    self._stats.repair_bytes += sent
                if done < version.size_bytes:
                    file.parts[version.manifest_id] = done
                else:
                    self._complete(replica, version)
                if done == version.size_bytes or not sources:
                    del replica.fetching[version.name]
                    self._mark_dirty_after(self._replica_counts().claim_timeout_ms // TICK_MS, [version.name])
            if replica.fetching:
                self._change_assignments(
                    replica, {name: first for name, (_, first) in replica.fetching.items()}, []
                )

    def _complete(self, replica: Device, version: Version) -> None:
        replica.stored[version.name].whole[version.manifest_id] = version
        version.placements += 1
        if version.placements <= REPLICATION_FACTOR:
            self._stats.repair_bytes -= version.size_bytes
        self._announce(replica, [version])

    def _final_stats(self) -> YearStats:
        stats = self._stats
        for version in self._versions.values():
            is_lost = not any(device.has(version) for device in self._devices.values())
            if not is_lost and (replicas := self._replicas_of(version)) < REPLICATION_FACTOR:
                raise Violation(f"in the end, {replicas} replicas have {version.name}@{version.number}")
            stats.versions += 1
            stats.waited += version.is_durable
            stats.lost += is_lost
            stats.lost_waited += is_lost and version.is_durable
        return stats


def _held(file: StoredShare | None) -> LocalShareState:
    if file is None:
        return LocalShareState()
    return LocalShareState(exists=True, whole=file.whole, is_released=file.released_at is not None)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--team", choices=TEAMS)
    parser.add_argument("--days", type=int, default=365)
    parser.add_argument("--silence-days", type=int, default=1, help="the trackers' `silence_seconds`")
    options = parser.parse_args()
    for name in [options.team] if options.team else TEAMS:
        total = YearStats()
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
