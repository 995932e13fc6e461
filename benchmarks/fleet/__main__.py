"""Measures the load that a fleet of peers puts on three real trackers with TLS.

    python -m benchmarks.fleet [--peers 100,1000,3000] [--faults-at 1000] [--files 20000]

The peers sign in with one access key, and use the real tracker client, announcer and watch stream. For each fleet
size, the benchmark measures sign-in, idling and one rollout. At one size, a second rollout includes a kick and a
leader failure. Finally, a peer with many files comes back online.

The exit code is 1 if a count misses its goal. Times are only printed.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import re
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import results
from benchmarks.fleet.peer_pool import PeerPool, PeerWorker
from benchmarks.fleet.simulated_peer import GROUP, retry_until_available
from cluster.api import types as t
from cluster.api.invite_links import InviteLink, ca_pin_from_pem, new_secret
from cluster.api.logins import hash_access_key
from cluster.client.client import TrackerClient
from peer.home.records import ShareKey
from state_machine import commands as c
from state_machine.commands import PublishVersion
from state_machine.schema.invites import KeyGrant
from testkit.logins import log_in
from testkit.trackers.processes import Trackers

PASSWORD = "a long enough password"
PIECES = 256
EVENTS_MAX = 50  # Per peer and rollout.
BYTES_MAX = 50_000
WAKING_BYTES_MAX = 10_000
TRACKER_BYTES_MAX = 1_000_000_000
CPU_GROWTH_MAX = 2.0  # Of the trackers' CPU time per peer, from the smallest to the largest fleet.
DOWNLOADS_PER_SECOND = 200  # The mean completion rate, low enough that two cores can simulate all peers.
WAKING_WATCHERS = 10  # The traffic per watcher does not depend on their number.
STEP_SECONDS_MAX = 400.0
PROGRESS_SECONDS = 5.0

Row = dict[str, Any]


class Usage(NamedTuple):
    seconds: float
    trackers_seconds: float  # CPU time of all trackers together.
    peers_seconds: float  # CPU time of the simulated peers.


def version(name: str, number: int) -> ShareKey:
    return ShareKey(GROUP, name, f"{number:064x}")


async def until_all(what: str, goal: int, count: Callable[[], Awaitable[int]]) -> None:
    """Poll `count` until it reaches `goal`, printing the progress. Raises `TimeoutError`."""
    started_at = printed_at = time.monotonic()
    while (reached := await count()) < goal:
        if time.monotonic() > started_at + STEP_SECONDS_MAX:
            raise TimeoutError(f"{what}: only {reached} of {goal} within {STEP_SECONDS_MAX:g} s")
        if time.monotonic() > printed_at + PROGRESS_SECONDS:
            printed_at = time.monotonic()
            print(f"  {what}: {reached} of {goal}", flush=True)
        await asyncio.sleep(0.2)


class Fleet:
    """The trackers, the group's owner, one publishing peer, and the simulated fleet."""

    def __init__(self, trackers: Trackers, owner: TrackerClient, sharer: PeerPool, crowd: PeerPool) -> None:
        self.trackers, self.owner, self.sharer, self.crowd = trackers, owner, sharer, crowd
        self._operators = {node_id: trackers.client(node_id, operator=True) for node_id in trackers.nodes}

    async def create_key(self) -> None:
        first, *others = self.trackers.urls
        key = InviteLink(
            "key", GROUP, first, new_secret(), ca_pin_from_pem(await self.owner.show_ca()), tuple(others)
        )
        await self.owner.create_invite(KeyGrant(GROUP, "fleet"), hash_access_key(key.secret))
        self._access_key = str(key)

    async def start(self, crowd: PeerPool, download_seconds_max: float | None = None) -> None:
        """Sign in these peers. Given `download_seconds_max`, they also sync the group."""

        async def count() -> int:
            return sum(await crowd.call(PeerWorker.count_started))

        await crowd.call(PeerWorker.start_in_background, self._access_key, download_seconds_max)
        await until_all("signed in", crowd.size, count)

    async def until_all_watch(self) -> None:
        async def count() -> int:
            return sum(await self.metric("trimaran_watchers"))

        await until_all("watching", self.crowd.size + self.sharer.size, count)

    async def add_member(self, user: str) -> None:
        await self.owner.register(user, PASSWORD)
        await (await log_in(self.owner, user, PASSWORD)).send(c.RequestJoin(GROUP))
        await self.owner.send(c.AcceptRequest(GROUP, user))

    async def publish(self, key: ShareKey) -> None:
        version = PublishVersion(
            GROUP, key.name, kind="file", size_bytes=PIECES << 20, pieces=PIECES, piece_bytes=1 << 20,
            manifest_id=key.manifest_id, replace=True,
        )  # fmt: skip
        await retry_until_available(lambda: self.owner.publish_file(version))

    async def begin_rollout(self, key: ShareKey) -> None:
        await self.publish(key)
        await self.sharer.call(PeerWorker.offer, [key])

    async def acknowledged(self, key: ShareKey) -> int:
        """Return how many peers have had their announcement of the version acknowledged."""
        return sum(await self.crowd.call(PeerWorker.count_acknowledged, key.manifest_id))

    async def done(self, key: ShareKey) -> int:
        """Return how many peers have the version, according to `trimaran rollout`."""
        return (
            await retry_until_available(lambda: self.owner.send(t.ShowRollout(GROUP, key.name)))
        ).rollout.done

    async def count_seeders(self, key: ShareKey) -> int:
        """Return how many peers the trackers list as seeders of the version, not counting the publisher."""
        return (
            await retry_until_available(lambda: self.owner.show_file(GROUP, key.name))
        ).file.seeders - self.sharer.size

    async def end_rollout(self, key: ShareKey) -> None:
        await until_all("have the version", self.crowd.size, partial(self.acknowledged, key))
        await until_all("done according to the trackers", self.crowd.size, partial(self.done, key))

    async def usage(self, since: Usage | None = None) -> Usage:
        """Return the clock and the CPU times, or their increase since an earlier sample."""
        processes = [node.process for node in self.trackers.nodes.values() if node.process is not None]
        peers_seconds = sum(await self.crowd.call(PeerWorker.cpu_seconds))
        now = Usage(time.monotonic(), sum(process.cpu_seconds() for process in processes), peers_seconds)
        return (
            now
            if since is None
            else Usage(*(current - earlier for current, earlier in zip(now, since, strict=True)))
        )

    async def metric(self, name: str) -> list[int]:
        """Return, for each live tracker, the sum of the series whose name and labels start with `name`."""
        sums = []
        for node_id, node in self.trackers.nodes.items():
            if node.is_alive:
                text = await retry_until_available(self._operators[node_id].metrics)
                values = re.findall(rf"(?m)^{re.escape(name)}\S* (\S+)$", text)
                sums.append(round(sum(map(float, values))))
        return sums

    async def ended_watches(self) -> int:
        return sum(await self.metric('trimaran_http_requests_total{route="watch"'))

    def peak_megabytes(self) -> list[int]:
        nodes = self.trackers.nodes.values()
        return [node.process.peak_bytes() // 10**6 for node in nodes if node.process and node.is_alive]


@asynccontextmanager
async def new_fleet(size: int) -> AsyncIterator[Fleet]:
    """Start the trackers and the publisher, and create the group. The fleet has not signed in yet."""
    with ExitStack() as stack:
        trackers = Trackers(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fleet-"))))
        # Keep the homes in memory, so that they do not compete with the trackers' logs for the disk.
        homes = Path(
            tempfile.mkdtemp(prefix="fleet-", dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None)
        )
        stack.callback(shutil.rmtree, homes, ignore_errors=True)
        sharer = PeerPool(homes / "sharer", 1, trackers.urls, trackers.ca)
        stack.callback(sharer.close)
        crowd = PeerPool(homes / "crowd", size, trackers.urls, trackers.ca)
        stack.callback(crowd.close)
        try:
            await trackers.start()
            client = trackers.client()
            await client.register("owner", PASSWORD)
            owner = await log_in(client, "owner", PASSWORD)
            await owner.create_group(GROUP)
            fleet = Fleet(trackers, owner, sharer, crowd)
            await fleet.create_key()
            await fleet.start(sharer)
            yield fleet
        finally:
            await trackers.close()


async def measure_costs(fleet: Fleet, rest_seconds: float) -> Row:
    """Measure sign-in, an idle period of `rest_seconds`, and one rollout."""
    size = fleet.crowd.size
    before = await fleet.usage()
    await fleet.start(fleet.crowd, max(1.0, size / DOWNLOADS_PER_SECOND))
    await fleet.until_all_watch()
    await asyncio.sleep(rest_seconds / 3)  # Let the last peers finish connecting.
    signing_in = await fleet.usage(before)

    connections = sum(peer_counts["connections"] for peer_counts in await fleet.crowd.take_counts())
    before = await fleet.usage()
    await asyncio.sleep(rest_seconds)
    rest = await fleet.usage(before)
    heartbeats = sum(peer_counts["heartbeats"] for peer_counts in await fleet.crowd.take_counts())

    ended_watches, key = await fleet.ended_watches(), version("model", 1)
    before = await fleet.usage()
    await fleet.begin_rollout(key)
    await fleet.end_rollout(key)
    rollout = await fleet.usage(before)
    counts = await fleet.crowd.take_counts()
    rest_cores = rest.trackers_seconds / rest.seconds
    return {
        "peers": size,
        "sign_in_seconds": round(signing_in.seconds, 1),
        "sign_in_cpu_ms_per_peer": round(signing_in.trackers_seconds / size * 1000, 2),
        "sign_in_connections_per_peer": round(connections / size, 1),
        "rest_cores": round(rest_cores, 3),
        "rest_cores_of_peers": round(rest.peers_seconds / rest.seconds, 3),
        "heartbeats_per_peer_second": round(heartbeats / size / rest.seconds, 2),
        "rollout_seconds": round(rollout.seconds, 1),
        "events_max": max(peer_counts["events"] for peer_counts in counts),
        "bytes_max": max(peer_counts["bytes"] for peer_counts in counts),
        "cpu_ms_per_peer": round(rollout.trackers_seconds / size * 1000, 2),
        "cpu_ms_per_peer_above_rest": round(
            (rollout.trackers_seconds - rest_cores * rollout.seconds) / size * 1000, 2
        ),
        "ended_watches": await fleet.ended_watches() - ended_watches,
        "watchers": await fleet.metric("trimaran_watchers"),
        "open_files": await fleet.metric("process_open_fds"),
        "peak_mb": fleet.peak_megabytes(),
    }


async def measure_faults(fleet: Fleet) -> Row:
    """Kick a member once a tenth of the peers have the next version, and then kill the leader."""
    size, key = fleet.crowd.size, version("model", 2)
    await fleet.add_member("leaver")
    await fleet.crowd.call(PeerWorker.follow, max(3.0, 2 * size / DOWNLOADS_PER_SECOND))
    await fleet.begin_rollout(key)
    await until_all("have the version", max(1, size // 10), partial(fleet.acknowledged, key))

    async def count_aware() -> int:
        return int(max(await fleet.crowd.call(PeerWorker.revoked_at)) < math.inf)

    kicked_at = time.monotonic()
    await fleet.owner.send(c.RemoveMember(GROUP, "leaver"))
    await until_all("the kick has reached all peers", 1, count_aware)
    kick_seconds = max(await fleet.crowd.call(PeerWorker.revoked_at)) - kicked_at

    print(f"  the kick reached all peers in {kick_seconds:.2f} s; killing the leader", flush=True)
    leader, term = await fleet.trackers.leader(), max(await fleet.metric("trimaran_raft_term"))
    watchers = dict(zip(fleet.trackers.nodes, await fleet.metric("trimaran_watchers"), strict=True))
    acknowledged = await fleet.acknowledged(key)
    fleet.trackers.kill(leader)
    killed_at = time.monotonic()
    lost_facts = acknowledged - await fleet.count_seeders(key)

    await fleet.until_all_watch()
    return_seconds = time.monotonic() - killed_at
    # Peers announce only changes, so an announcement that the trackers lost would still be missing at the end.
    await fleet.end_rollout(key)
    counts = await fleet.crowd.take_counts()
    return {
        "peers": size,
        "kick_seconds": round(kick_seconds, 2),
        "watchers_of_leader": watchers[leader],
        "all_watch_again_seconds": round(return_seconds, 1),
        "acknowledged_at_kill": acknowledged,
        "lost_facts": max(lost_facts, size - await fleet.count_seeders(key)),
        "lost_leases": sum(peer_counts["lost_leases"] for peer_counts in counts),
        "new_connections": sum(peer_counts["connections"] for peer_counts in counts),
        "terms": max(await fleet.metric("trimaran_raft_term")) - term,
        "done": await fleet.done(key),
        "peak_mb": fleet.peak_megabytes(),
    }


async def measure_waking(fleet: Fleet, files: int) -> Row:
    """Measure the traffic that other peers receive when a peer with many files comes back online."""
    keys = [version(f"file-{number}", number) for number in range(files)]
    waiting = list(keys)

    async def publish() -> None:
        while waiting:
            await fleet.publish(waiting.pop())

    async def count_published() -> int:
        return files - len(waiting)

    await fleet.sharer.call(PeerWorker.stop)
    await asyncio.gather(until_all("published", files, count_published), *(publish() for _ in range(64)))
    await fleet.start(fleet.crowd)
    await fleet.sharer.call(PeerWorker.start_again)
    await fleet.sharer.call(PeerWorker.offer, keys)
    await fleet.sharer.call(PeerWorker.stop)
    await fleet.sharer.call(PeerWorker.start_again)
    await fleet.until_all_watch()
    await until_quiet(fleet)
    ended_watches, before = await fleet.ended_watches(), await fleet.usage()
    await fleet.crowd.take_counts()
    await fleet.sharer.call(PeerWorker.offer, keys)
    waking = await fleet.usage(before)
    await asyncio.sleep(1.0)  # Wait for events that a tracker has batched.
    counts = await fleet.crowd.take_counts()
    return {
        "files": files,
        "waking_seconds": round(waking.seconds, 1),
        "cpu_seconds": round(waking.trackers_seconds, 2),
        "events_max": max(peer_counts["events"] for peer_counts in counts),
        "bytes_max": max(peer_counts["bytes"] for peer_counts in counts),
        "ended_watches": await fleet.ended_watches() - ended_watches,
    }


async def until_quiet(fleet: Fleet) -> None:
    """Wait until the peers have filled their swarm caches, which they do once after starting."""

    async def count_quiet() -> int:
        await asyncio.sleep(1.1)
        return sum(peer_counts["bytes"] < 1000 for peer_counts in await fleet.crowd.take_counts())

    await until_all("are quiet", fleet.crowd.size, count_quiet)


def misses(row: Row) -> list[str]:
    """Describe each count in a row that misses its goal."""
    goals = {"events_max": EVENTS_MAX, "bytes_max": BYTES_MAX, "lost_facts": 0, "lost_leases": 0}
    if "files" in row:
        goals = {"bytes_max": WAKING_BYTES_MAX, "ended_watches": 0}
    missed = [
        f"{name} is {row[name]}, above {goal}" for name, goal in goals.items() if row.get(name, 0) > goal
    ]
    if max(row.get("peak_mb", [0])) * 10**6 >= TRACKER_BYTES_MAX:
        missed.append(f"peak_mb is {row['peak_mb']}")
    return missed


async def run(options: argparse.Namespace, rows: list[Row]) -> None:
    def record(row: Row) -> None:
        rows.append(row)
        print(row, flush=True)

    for size in options.peers:
        print(f"{size} peers", flush=True)
        async with new_fleet(size) as fleet:
            record(await measure_costs(fleet, options.rest_seconds))
            if size == options.faults_at:
                record(await measure_faults(fleet))
    if options.files:
        print(f"a peer with {options.files} files comes back online", flush=True)
        # Lift the per-user rate limit, because one user publishes all files. The trackers inherit the variable.
        os.environ["TRIMARAN_SERVICE_USER_CHANGES_PER_SECOND"] = "1000000"
        async with new_fleet(WAKING_WATCHERS) as fleet:
            record(await measure_waking(fleet, options.files))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument(
        "--peers",
        type=lambda text: [int(size) for size in text.split(",") if size],
        default=[100, 1000, 3000],
    )
    parser.add_argument(
        "--faults-at", type=int, default=1000, help="the fleet size at which to inject faults"
    )
    parser.add_argument(
        "--files", type=int, default=20_000, help="files of the returning peer; 0 skips this test"
    )
    parser.add_argument("--rest-seconds", type=float, default=10.0)
    parser.add_argument("--no-keep", action="store_true", help="do not save the results")
    options = parser.parse_args()
    rows: list[Row] = []
    try:
        asyncio.run(run(options, rows))
    finally:
        if rows and not options.no_keep:
            results.keep("fleet", rows)
    cpu_ms = [row["cpu_ms_per_peer"] for row in rows if "cpu_ms_per_peer" in row]
    if len(cpu_ms) > 1:
        growth = cpu_ms[-1] / cpu_ms[0]
        print(f"CPU per peer, last size relative to first: {growth:.2f} (goal: at most {CPU_GROWTH_MAX:g})")
    missed = [miss for row in rows for miss in misses(row)]
    for miss in missed:
        print(f"missed: {miss}")
    return 1 if missed else 0


if __name__ == "__main__":
    raise SystemExit(main())
