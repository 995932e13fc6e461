"""Measures revocation latency: the time from an acknowledged revocation to the last byte that a seeder serves.

    python -m chaos_tests.revocation [--trials 21] [--others 8] [--seed N] [--out DIR] [--no-blackout]

A hostile member keeps requesting pieces from a real, rate-limited seeder. Access is revoked by a kick, by leaving,
by deleting the file or the group, or by disabling the seeder's user. After a kick or a leave, a second member must
be unaffected. In every third trial, the tracker that the seeder watches is killed, paused or partitioned just
before.

A trial passes if the last byte arrives within 1 s, within 2 s for a disabled seeder, or within 3 s with a fault. A
final blackout test kills all trackers, and checks that serving stops when the token expires.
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
from cluster.api.logins import Login
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from state_machine import commands as c
from testkit.logins import log_in, make_login
from testkit.peers.piece_requester import Member, PieceRequester
from testkit.peers.processes import PASSWORD, Peer

HEALTHY_LIMIT_SECONDS = 1.0
DISABLED_LIMIT_SECONDS = 2.0
FAULTY_LIMIT_SECONDS = 3.0
OBSERVE_SECONDS = 1.0  # Time beyond the limit, to confirm that nothing more arrives.
DELIVERY_MS = 250  # Bytes sent in time may be read this much later.
UPLOAD = "6M"
FILE_BYTES = 48 << 20
FAULTS = ("killed", "paused", "cut off")
GROUP, SOURCE = "boats", "hull.bin"
OTHERS = ("leave", "remove file", "delete group", "disable seeder")


class Trial(Struct, kw_only=True):
    number: int
    method: str  # How access was revoked.
    fault: str
    led: bool  # Whether the faulty tracker was the leader.
    acknowledged_seconds: float  # The latency of the revocation request itself.
    seconds: float  # From the acknowledgement to the last byte. Negative if the last byte came first.
    bar_seconds: float  # The limit for `seconds`.
    served_bytes: int
    cut: int  # Responses that were cut off midway.
    rejected: int
    bystander_bytes: int  # Bytes that the second member received after the revocation.
    held: bool  # The trial passed.


class Setup:
    """The fixture of the trials: the trackers, a seeder whose user owns the group, and the members."""

    def __init__(self, cluster: TrackerCluster, seeder: Peer, source: Path, rng: random.Random) -> None:
        self.cluster, self.seeder, self.source, self.rng = cluster, seeder, source, rng
        self.ca = cluster.ca
        self._count = 0
        self._clients: list[TrackerClient] = []
        self.owner_login: Login | None = None
        self._members: list[Member] = []

    async def member(self, group: str) -> Member:
        """Register a new user, and add the user to a group."""
        self._count += 1
        member = Member(
            f"member-{self._count}", self.cluster.folder / "members", self.ca, self.cluster.direct_urls()
        )
        self._members.append(member)
        await member.sign_up()
        await member.join(group, await self.owner())
        return member

    async def owner(self, *without: str) -> TrackerClient:
        """Return a client for the group's owner. It bypasses the proxies, and avoids the nodes in `without`."""
        client = TrackerClient(self.cluster.direct_urls(*without), ca=self.ca)
        self._clients.append(client)
        if self.owner_login is None:
            self.owner_login = make_login()
            await log_in(client, self.seeder.name, PASSWORD, self.owner_login)
        return client.with_login(self.owner_login)

    async def share(self, group: str) -> tuple[str, int]:
        """Share the source file in a group, and return its manifest id and number of pieces."""
        report = await self.seeder.run("share", str(self.source), "--group", group, seconds=180)
        return str(report["manifest_id"]), int(report["pieces"])

    def request_pieces(
        self, member: Member, manifest_id: str, pieces: int, connections: int = 1
    ) -> PieceRequester:
        """Start requesting pieces from the seeder as this member."""
        return PieceRequester(
            self.seeder.address,
            manifest_id,
            pieces,
            lambda: member.token,
            member.tls(),
            connections=connections,
        )

    async def watched_tracker(self, seconds: float = 20.0) -> str:
        """Return the tracker that the seeder watches, recognized by the heartbeats that pass its proxy."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            before = {
                node_id: self.cluster.links.users[node_id].backward.passed_bytes
                for node_id in self.cluster.node_ids
            }
            await asyncio.sleep(0.7)
            grown = [
                node_id
                for node_id in before
                if self.cluster.links.users[node_id].backward.passed_bytes > before[node_id]
            ]
            if len(grown) == 1:
                return grown[0]
        raise TimeoutError("the seeder watches no tracker")

    async def move_leader_away(self, number: int) -> str:
        """Return the tracker that the seeder watches, after moving the leadership off it in three of four trials.

        With another leader, a revocation can be acknowledged before the seeder learns of it.
        """
        watched_tracker = await self.watched_tracker()
        if number % 4 and await self.cluster.leader() == watched_tracker:
            to = self.rng.choice([node_id for node_id in self.cluster.node_ids if node_id != watched_tracker])
            await operator.transfer_leadership(self.cluster, to)
            await asyncio.sleep(0.5)  # Wait until the new leader is recorded.
        return watched_tracker

    async def inject_fault(self, node_id: str, fault: str) -> None:
        """Inject one of `FAULTS` into a tracker."""
        if fault == "killed":
            await self.cluster.kill(node_id)
        elif fault == "paused":
            self.cluster.pause(node_id)
        elif fault == "cut off":
            self.cluster.links.users[node_id].cut()
            for other in self.cluster.node_ids:
                if other != node_id:
                    self.cluster.directed_link(node_id, other).set(held=True)
                    self.cluster.directed_link(other, node_id).set(held=True)

    async def enable_seeder(self) -> None:
        async with operator.client(self.cluster) as client:
            await client.enable_user(self.seeder.name)
        self.owner_login = None  # Disabling the user has ended this login too.
        await self.seeder.stop()  # Signing in would move a running daemon to another port.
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
    setup: Setup | None = None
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
        setup = Setup(cluster, seeder, source, random.Random(seed))
        yield setup
    finally:
        if setup:
            await setup.close()
        if seeder:
            seeder.kill()
        await cluster.tear_down()
        recorder.close()
        cluster.save_logs(out)
        cluster.small_disks.unmount()
        shutil.rmtree(cluster.folder, ignore_errors=True)


async def trial(setup: Setup, number: int, method: str, fault: str) -> Trial:
    """Revoke access by the given method, with an optional tracker fault, and measure when serving stops."""
    group, name = GROUP, SOURCE
    if method == "delete group":
        group = f"group-{number}"
        await (await setup.owner()).create_group(group)
    manifest_id, pieces = await setup.share(group)
    target = await setup.member(group)
    # A kick or a leave must not affect other members. The other methods revoke everyone's access.
    affects_only_target = method in ("kick", "leave")
    other = await setup.member(group) if affects_only_target else None
    faulty_node = await setup.move_leader_away(number) if fault else ""
    led = bool(faulty_node) and await setup.cluster.leader() == faulty_node
    owner = await setup.owner(*filter(None, [faulty_node]))
    leaving_client = target.trackers
    if method == "leave" and faulty_node:
        leaving_client = TrackerClient(setup.cluster.direct_urls(faulty_node), ca=setup.ca)
        setup._clients.append(leaving_client)
        leaving_client = await log_in(leaving_client, target.user, PASSWORD)
    requester = setup.request_pieces(target, manifest_id, pieces, connections=3)
    bystander = setup.request_pieces(other, manifest_id, pieces) if other else None
    try:
        until = time.monotonic() + 15
        while requester.bytes < 2 << 20 or (bystander and not bystander.bytes):
            if time.monotonic() > until:
                raise TimeoutError(f"trial {number}: nothing is served: {requester.answers}")
            await asyncio.sleep(0.01)
        if fault:
            await setup.inject_fault(faulty_node, fault)
            await asyncio.sleep(setup.rng.uniform(0.0, 0.15))
        before, requested_at = requester.bytes, time.monotonic()
        if method == "kick":
            await owner.send(c.RemoveMember(group, target.user))
        elif method == "leave":
            await leaving_client.leave_group(group)
        elif method == "remove file":
            await owner.remove_file(group, name)
        elif method == "disable seeder":
            async with operator.client(setup.cluster, faulty_node) as client:
                await client.disable_user(setup.seeder.name)
        else:
            await owner.send(c.DeleteGroup(group))
        acknowledged = time.monotonic()
        rejected_before = requester.rejected
        bystander_bytes_before = bystander.bytes if bystander else 0
        if fault:
            limit_seconds = FAULTY_LIMIT_SECONDS
        elif method == "disable seeder":
            limit_seconds = DISABLED_LIMIT_SECONDS
        else:
            limit_seconds = HEALTHY_LIMIT_SECONDS
        await asyncio.sleep(limit_seconds + OBSERVE_SECONDS)
        seconds = requester.last_byte_at - acknowledged
        bystander_bytes = bystander.bytes - bystander_bytes_before if bystander else 0
        is_bystander_unaffected = bystander is None or (
            bystander_bytes > 0 and not bystander.rejected and not bystander.cut
        )
        rejected = requester.rejected - rejected_before
        return Trial(
            number=number, method=method, fault=fault, led=led, acknowledged_seconds=round(acknowledged - requested_at, 3),
            seconds=round(seconds, 3), bar_seconds=limit_seconds,
            served_bytes=requester.bytes - before, cut=requester.cut, rejected=rejected, bystander_bytes=bystander_bytes,
            held=seconds < limit_seconds and rejected > 0 and is_bystander_unaffected,
        )  # fmt: skip
    finally:
        await requester.stop()
        if bystander:
            await bystander.stop()
        await target.close()
        if fault:
            await setup.heal()
        if method == "disable seeder":
            await setup.enable_seeder()


def plan(trials: int, others: int) -> list[tuple[str, str]]:
    """Return the (method, fault) of each trial. Every third trial has a fault."""
    methods = ["kick"] * trials + [OTHERS[index % len(OTHERS)] for index in range(others)]
    faults = iter(FAULTS * (len(methods) // len(FAULTS) + 1))
    return [(method, next(faults) if number % 3 == 1 else "") for number, method in enumerate(methods)]


async def run_trials(trials: list[tuple[str, str]], seed: int, out: Path) -> list[Trial]:
    done: list[Trial] = []
    async with running_setup(seed, out) as setup:
        for number, (method, fault) in enumerate(trials):
            done.append(await trial(setup, number, method, fault))
            last = done[-1]
            mark = "" if last.held else "   <-- MISSED"
            print(
                f"{number:3}  {method:14}  {fault or '-':8} {'led' if last.led else '':4}"
                f"acknowledged in {last.acknowledged_seconds:6.3f} s, last byte {last.seconds:+7.3f} s  limit {last.bar_seconds:.0f} s"
                f"  cut {last.cut}  rejected {last.rejected}{mark}",
                flush=True,
            )
    return done


async def blackout(token_seconds: float, seed: int, out: Path) -> dict[str, Any]:
    """Kill all trackers during a download, and measure when serving stops relative to the token's expiry."""
    environment = {"TRIMARAN_SERVICE_TOKEN_SECONDS": str(token_seconds)}
    with _environment(environment):
        async with running_setup(seed, out) as setup:
            manifest_id, pieces = await setup.share(GROUP)
            member = await setup.member(GROUP)
            requester = setup.request_pieces(member, manifest_id, pieces, connections=3)
            try:
                until = time.monotonic() + 10
                while requester.bytes < 1 << 20 and time.monotonic() < until:
                    await asyncio.sleep(0.01)
                await member.renew(GROUP)
                for node_id in setup.cluster.node_ids:
                    await setup.cluster.kill(node_id)
                now_ms, bytes_before = time.time_ns() // 1_000_000, requester.bytes
                remaining_seconds = (member.expires_at_ms - now_ms) / 1000
                await asyncio.sleep(max(0.0, remaining_seconds) + 3.0)
                late_ms = requester.last_byte_wall_ms - member.expires_at_ms
                return {
                    "token_seconds": token_seconds, "served_dark_bytes": requester.bytes - bytes_before, "late_ms": late_ms,
                    "rejected": requester.rejected,
                    "held": requester.bytes > bytes_before and -2000 < late_ms < DELIVERY_MS and requester.rejected > 0,
                }  # fmt: skip
            finally:
                await requester.stop()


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
    """Return one row of statistics for each combination of method and fault."""
    rows = []
    for method, fault in sorted({(result.method, result.fault) for result in trials}):
        matching = [result for result in trials if (result.method, result.fault) == (method, fault)]
        seconds = [result.seconds for result in matching]
        rows.append(
            {
                "method": method, "tracker": fault or "healthy", "trials": len(matching),
                "median_seconds": round(statistics.median(seconds), 3), "worst_seconds": max(seconds),
                "bar_seconds": matching[0].bar_seconds, "held": sum(result.held for result in matching),
            }
        )  # fmt: skip
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos_tests.revocation", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--trials", type=int, default=21, help="number of trials that kick a member")
    parser.add_argument(
        "--others",
        type=int,
        default=8,
        help="number of trials of other revocations: leaving, removing the file, deleting the group, disabling the seeder",
    )
    parser.add_argument(
        "--token-seconds", type=float, default=8.0, help="token lifetime in the blackout test"
    )
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--out", type=Path, default=Path("chaos-report/revocation"))
    parser.add_argument("--keep", default="", help="save the summary under this name in benchmarks/results")
    parser.add_argument("--no-blackout", action="store_true")
    options = parser.parse_args()
    shutdown.prepare()
    try:
        done = shutdown.run(
            run_trials(plan(options.trials, options.others), options.seed, options.out / "withdrawn")
        )
        blackout_result = None
        if not options.no_blackout:
            blackout_result = shutdown.run(
                blackout(options.token_seconds, options.seed, options.out / "blackout")
            )
    except (TrackerError, RuntimeError, TimeoutError) as error:
        print(f"the run aborted: {error}", file=sys.stderr)
        return 1
    rows = summary(done)
    note = f"seconds from the acknowledgement to the last byte served; blackout: {blackout_result}"
    if options.keep:
        results.keep(options.keep, rows, note)
    else:
        print(results.table(rows))
    print(note)
    report = {"seed": options.seed, "trials": to_builtins(done), "blackout": blackout_result}
    path = options.out / "results.json"
    path.write_bytes(orjson.dumps(report, option=orjson.OPT_INDENT_2))
    print(f"results: {path}")
    return int(
        not all(result.held for result in done)
        or (blackout_result is not None and not blackout_result["held"])
    )


if __name__ == "__main__":
    raise SystemExit(main())
