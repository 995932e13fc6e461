"""Measures how soon a right ends after it is withdrawn: from the acknowledgement to the last byte that a peer serves.

    python -m chaos_tests.revocation [--trials 21] [--others 8] [--seed N] [--out DIR] [--no-blackout]

Three real trackers and a real seeder with a limited upload serve two members who ask for pieces all the time
(`testkit/peers/piece_requester.py`). One of them loses the right, by a kick, by leaving, or because the file or the
group is deleted; the other one must notice nothing. Or the seeder's own user is disabled. In every third trial the
tracker that the seeder follows is killed, paused or cut off at that moment. At last all trackers are killed: nothing may
be served after the tokens expire. A trial passes when the last byte comes within 1 s, within 2 s from a disabled seeder,
or within 3 s with a fault.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import random
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import orjson
from msgspec import Struct, to_builtins

from benchmarks import results
from chaos_tests import shutdown
from chaos_tests.history import Recorder
from chaos_tests.trackers import operator
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from testkit.peers.piece_requester import Member, PieceRequester
from testkit.peers.processes import PASSWORD, Peer

WELL_SECONDS = 1.0
DISABLED_SECONDS = 2.0
HURT_SECONDS = 3.0
WATCHED_AFTER_SECONDS = 1.0  # beyond the bar, to see that nothing comes any more
DELIVERY_MS = 250  # bytes that left in time may be read so much later
UPLOAD = "6M"
FILE_BYTES = 48 << 20
FAULTS = ("killed", "paused", "cut off")
GROUP, SOURCE = "boats", "hull.bin"
OTHERS = ("leave", "remove file", "delete group", "disable seeder")


class Trial(Struct, kw_only=True):
    number: int
    way: str
    fault: str
    led: bool  # whether the tracker that was hurt led the cluster
    acknowledged_seconds: float  # how long the withdrawal itself took
    seconds: float  # from the acknowledgement to the last byte; negative when that came before
    bar_seconds: float
    served_bytes: int
    cut: int  # transfers ended in the middle
    refused: int
    witness_bytes: int  # of the other member, after it
    held: bool


class Setup:
    """The parts of a measurement: the trackers, a seeder, its owner's client, and members."""

    def __init__(self, cluster: TrackerCluster, seeder: Peer, source: Path, chance: random.Random) -> None:
        self.cluster, self.seeder, self.source, self.chance = cluster, seeder, source, chance
        self.ca = cluster.ca
        self._count = 0
        self._clients: list[TrackerClient] = []
        self._members: list[Member] = []

    async def member(self, group: str) -> Member:
        self._count += 1
        member = Member(
            f"member-{self._count}", self.cluster.folder / "members", self.ca, self.cluster.direct_urls()
        )
        self._members.append(member)
        await member.sign_up()
        await member.join(group, await self.owner())
        return member

    async def owner(self, *without: str) -> TrackerClient:
        """A client of the seeder's owner that asks the trackers directly, except the named ones."""
        client = TrackerClient(self.cluster.direct_urls(*without), ca=self.ca)
        self._clients.append(client)
        return client.as_session((await client.login(self.seeder.name, PASSWORD)).session)

    async def share(self, group: str) -> tuple[str, int]:
        """Share the source in the group; returns the manifest id and the number of pieces."""
        report = await self.seeder.run("share", str(self.source), "--group", group, seconds=180)
        return str(report["manifest_id"]), int(report["pieces"])

    def request_pieces(
        self, member: Member, manifest_id: str, pieces: int, connections: int = 1
    ) -> PieceRequester:
        """Let a member ask the seeder for pieces without end."""
        return PieceRequester(
            self.seeder.address,
            manifest_id,
            pieces,
            lambda: member.token,
            member.tls(),
            connections=connections,
        )

    async def followed(self, seconds: float = 20.0) -> str:
        """The tracker that the seeder follows: its heartbeats pass the proxy."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            before = {n: self.cluster.links.users[n].backward.passed_bytes for n in self.cluster.node_ids}
            await asyncio.sleep(0.7)
            grown = [n for n in before if self.cluster.links.users[n].backward.passed_bytes > before[n]]
            if len(grown) == 1:
                return grown[0]
        raise TimeoutError("the seeder listens to no tracker")

    async def lead_elsewhere(self, number: int) -> str:
        """Return the tracker that the seeder follows. In most trials, first let another tracker lead: then a removal is
        acknowledged before the seeder knows of it.
        """
        followed = await self.followed()
        if number % 4 and await self.cluster.leader() == followed:
            to = self.chance.choice([n for n in self.cluster.node_ids if n != followed])
            await operator.transfer_leadership(self.cluster, to)
            await asyncio.sleep(0.5)  # until the new leader is recorded
        return followed

    async def hurt(self, node_id: str, fault: str) -> None:
        if fault == "killed":
            await self.cluster.kill(node_id)
        elif fault == "paused":
            self.cluster.pause(node_id)
        elif fault == "cut off":
            self.cluster.links.users[node_id].cut()
            for other in self.cluster.node_ids:
                if other != node_id:
                    self.cluster.way(node_id, other).set(held=True)
                    self.cluster.way(other, node_id).set(held=True)

    async def enable_seeder(self) -> None:
        async with operator.client(self.cluster) as client:
            await client.enable_user(self.seeder.name)
        await self.seeder.stop()  # a sign-in would move it to another free port
        await self.seeder.run("login", self.seeder.name)
        await self.seeder.start("--limit-upload", UPLOAD)

    async def heal(self) -> None:
        self.cluster.heal()
        for node_id in self.cluster.node_ids:
            await self.cluster.start(node_id)
        await self.cluster.until_all_vote()

    async def close(self) -> None:
        for member in self._members:
            await member.close()
        for client in self._clients:
            await client.close()


@asynccontextmanager
async def running_setup(
    seed: int, out: Path, file_bytes: int = FILE_BYTES, upload: str = UPLOAD
) -> AsyncIterator[Setup]:
    out.mkdir(parents=True, exist_ok=True)
    recorder = Recorder(out / "history.jsonl", seed)
    cluster = TrackerCluster(Path(tempfile.mkdtemp(prefix="trimaran-revocation-")), recorder, 3, seed)
    seeder: Peer | None = None
    made: Setup | None = None
    try:
        await cluster.set_up()
        seeder = Peer("ada", cluster.folder / "peers" / "ada", list(cluster.urls.values()), cluster.ca)
        await seeder.run("register", seeder.name)
        await seeder.run("group", "create", GROUP)
        await seeder.start("--limit-upload", upload)
        source = cluster.folder / SOURCE
        with source.open("wb") as file:
            for _ in range(file_bytes >> 20):
                file.write(os.urandom(1 << 20))
        made = Setup(cluster, seeder, source, random.Random(seed))
        yield made
    finally:
        if made:
            await made.close()
        if seeder:
            seeder.kill()
        await cluster.tear_down()
        recorder.close()
        cluster.keep_logs(out)
        cluster.small_disks.unmount()
        shutil.rmtree(cluster.folder, ignore_errors=True)


async def trial(setup: Setup, number: int, way: str, fault: str) -> Trial:
    """Measure one withdrawal."""
    group, name = GROUP, SOURCE
    if way == "delete group":
        group = f"group-{number}"
        await (await setup.owner()).create_group(group)
    manifest_id, pieces = await setup.share(group)
    thief = await setup.member(group)
    # Kicking and leaving must not touch others; what removes the file or the group takes everyone's right.
    alone = way in ("kick", "leave")
    other = await setup.member(group) if alone else None
    hit = await setup.lead_elsewhere(number) if fault else ""
    led = bool(hit) and await setup.cluster.leader() == hit
    owner = await setup.owner(*filter(None, [hit]))
    leaver = thief.trackers
    if way == "leave" and hit:
        leaver = TrackerClient(setup.cluster.direct_urls(hit), ca=setup.ca)
        setup._clients.append(leaver)
        leaver = leaver.as_session((await leaver.login(thief.user, PASSWORD)).session)
    asker = setup.request_pieces(thief, manifest_id, pieces, connections=3)
    witness = setup.request_pieces(other, manifest_id, pieces) if other else None
    try:
        until = time.monotonic() + 15
        while asker.bytes < 2 << 20 or (witness and not witness.bytes):
            if time.monotonic() > until:
                raise TimeoutError(f"trial {number}: nothing is served: {asker.answers}")
            await asyncio.sleep(0.01)
        if fault:
            await setup.hurt(hit, fault)
            await asyncio.sleep(setup.chance.uniform(0.0, 0.15))
        before, asked = asker.bytes, time.monotonic()
        if way == "kick":
            await owner.kick_member(group, thief.user)
        elif way == "leave":
            await leaver.leave_group(group)
        elif way == "remove file":
            await owner.remove_file(group, name)
        elif way == "disable seeder":
            async with operator.client(setup.cluster, hit) as client:
                await client.disable_user(setup.seeder.name)
        else:
            await owner.delete_group(group)
        acknowledged = time.monotonic()
        refused_before = asker.refused
        witness_before = witness.bytes if witness else 0
        bar = HURT_SECONDS if fault else DISABLED_SECONDS if way == "disable seeder" else WELL_SECONDS
        await asyncio.sleep(bar + WATCHED_AFTER_SECONDS)
        seconds = asker.last_byte_at - acknowledged
        seen = witness.bytes - witness_before if witness else 0
        kept = witness is None or (seen > 0 and not witness.refused and not witness.cut)
        refused = asker.refused - refused_before
        return Trial(
            number=number, way=way, fault=fault, led=led, acknowledged_seconds=round(acknowledged - asked, 3),
            seconds=round(seconds, 3), bar_seconds=bar,
            served_bytes=asker.bytes - before, cut=asker.cut, refused=refused, witness_bytes=seen,
            held=seconds < bar and refused > 0 and kept,
        )  # fmt: skip
    finally:
        await asker.stop()
        if witness:
            await witness.stop()
        await thief.close()
        if fault:
            await setup.heal()
        if way == "disable seeder":
            await setup.enable_seeder()


def plan(trials: int, others: int) -> list[tuple[str, str]]:
    """The (way, fault) of each trial; every third one has a fault."""
    ways = ["kick"] * trials + [OTHERS[k % len(OTHERS)] for k in range(others)]
    hurt = iter(FAULTS * (len(ways) // len(FAULTS) + 1))
    return [(way, next(hurt) if number % 3 == 1 else "") for number, way in enumerate(ways)]


async def withdraw(trials: list[tuple[str, str]], seed: int, out: Path) -> list[Trial]:
    done: list[Trial] = []
    async with running_setup(seed, out) as setup:
        for number, (way, fault) in enumerate(trials):
            done.append(await trial(setup, number, way, fault))
            last = done[-1]
            mark = "" if last.held else "   <-- MISSED"
            print(
                f"{number:3}  {way:14}  {fault or '-':8} {'led' if last.led else '':4}"
                f"acknowledged in {last.acknowledged_seconds:6.3f} s, last byte {last.seconds:+7.3f} s  bar {last.bar_seconds:.0f} s"
                f"  cut {last.cut}  refused {last.refused}{mark}",
                flush=True,
            )
    return done


async def blackout(token_seconds: float, seed: int, out: Path) -> dict[str, Any]:
    """Kill all trackers while a member asks for pieces; returns how long after the token's end pieces were served."""
    environment = {"TRIMARAN_SERVICE_TOKEN_SECONDS": str(token_seconds)}
    with _environment(environment):
        async with running_setup(seed, out) as setup:
            manifest_id, pieces = await setup.share(GROUP)
            member = await setup.member(GROUP)
            asker = setup.request_pieces(member, manifest_id, pieces, connections=3)
            try:
                until = time.monotonic() + 10
                while asker.bytes < 1 << 20 and time.monotonic() < until:
                    await asyncio.sleep(0.01)
                await member.renew(GROUP)
                for node_id in setup.cluster.node_ids:
                    await setup.cluster.kill(node_id)
                begun, dark = time.time_ns() // 1_000_000, asker.bytes
                left = (member.expires_at_ms - begun) / 1000
                await asyncio.sleep(max(0.0, left) + 3.0)
                late_ms = asker.last_byte_wall_ms - member.expires_at_ms
                return {
                    "token_seconds": token_seconds, "served_dark_bytes": asker.bytes - dark, "late_ms": late_ms,
                    "refused": asker.refused,
                    "held": asker.bytes > dark and -2000 < late_ms < DELIVERY_MS and asker.refused > 0,
                }  # fmt: skip
            finally:
                await asker.stop()


@contextlib.contextmanager
def _environment(values: dict[str, str]) -> Any:
    """Set environment variables that the trackers inherit."""
    before = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def summary(trials: list[Trial]) -> list[dict[str, Any]]:
    """One row for each way of withdrawing and each fault."""
    rows = []
    for way, fault in sorted({(t.way, t.fault) for t in trials}):
        these = [t for t in trials if (t.way, t.fault) == (way, fault)]
        seconds = [t.seconds for t in these]
        rows.append(
            {
                "way": way, "tracker": fault or "well", "trials": len(these),
                "median_seconds": round(statistics.median(seconds), 3), "worst_seconds": max(seconds),
                "bar_seconds": these[0].bar_seconds, "held": sum(t.held for t in these),
            }
        )  # fmt: skip
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos_tests.revocation", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--trials", type=int, default=21, help="kicks")
    parser.add_argument(
        "--others",
        type=int,
        default=8,
        help="leaving, removing the file, deleting the group, disabling the seeder",
    )
    parser.add_argument("--token-seconds", type=float, default=8.0, help="of the blackout")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--out", type=Path, default=Path("chaos-report/revocation"))
    parser.add_argument("--keep", default="", help="keep the summary under this name in benchmarks/results")
    parser.add_argument("--no-blackout", action="store_true")
    options = parser.parse_args()
    shutdown.prepare()
    try:
        done = shutdown.run(
            withdraw(plan(options.trials, options.others), options.seed, options.out / "withdrawn")
        )
        dark = None
        if not options.no_blackout:
            dark = shutdown.run(blackout(options.token_seconds, options.seed, options.out / "blackout"))
    except (TrackerError, RuntimeError, TimeoutError) as error:
        print(f"the run broke off: {error}", file=sys.stderr)
        return 1
    rows = summary(done)
    note = f"seconds from the acknowledgement to the last byte served; blackout: {dark}"
    if options.keep:
        results.keep(options.keep, rows, note)
    else:
        print(results.table(rows))
    print(note)
    told = {"seed": options.seed, "trials": to_builtins(done), "blackout": dark}
    path = options.out / "results.json"
    path.write_bytes(orjson.dumps(told, option=orjson.OPT_INDENT_2))
    print(f"results: {path}")
    return int(not all(t.held for t in done) or (dark is not None and not dark["held"]))


if __name__ == "__main__":
    raise SystemExit(main())
