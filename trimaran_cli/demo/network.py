"""The demo's trackers and peers, which are real local processes with all their files in one directory."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from cluster.api.network.ports import free_port
from cluster.node.local_cluster import RAFT_PORT_OFFSET, LocalCluster, prepare
from trimaran.client import Client
from trimaran.daemon.lifecycle import start_daemon, stop_daemon, wait_for_exit
from trimaran.errors import TrimaranError, UnavailableError
from trimaran.reports import DownloadResult, OnProgress, Progress, StartResult, Trackers
from trimaran.settings import HomeOptions
from trimaran_cli.client import CommandClient

ELECTION_SECONDS_MAX = 60.0
FIRST_PORT = 17_000
# The three trackers listen at these offsets from the base port, for HTTP and for Raft.
PORT_OFFSETS = (0, 1, 2, RAFT_PORT_OFFSET, RAFT_PORT_OFFSET + 1, RAFT_PORT_OFFSET + 2)
R = TypeVar("R")


def preferred_base_port(pid: int) -> int:
    """Return the base port that the demo with this process id tries first.

    Probing does not reserve a port, so demos that start together must not probe the same ones. Any 1,000 consecutive
    pids get disjoint ports: each block has a range of HTTP ports followed by the matching range of Raft ports.
    """
    block, slot = divmod(pid % 1000, RAFT_PORT_OFFSET // 3)
    return FIRST_PORT + block * 2 * RAFT_PORT_OFFSET + slot * 3


class Network:
    """Starts, drives and kills the demo's processes. Blocking library calls run in worker threads."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.cluster = LocalCluster([])  # `start_trackers` replaces it.
        self.peers: dict[str, StartResult] = {}  # The keys are user names.
        self._homes: set[Path] = set()  # The homes whose daemons `stop` must stop.

    async def start_trackers(self) -> None:
        base_port = free_port(preferred_base_port(os.getpid()), also_above=PORT_OFFSETS)
        self.cluster = LocalCluster(prepare(self.folder / "trackers", 3, base_port, insecure=False))
        await self.cluster.start()

    async def start_peer(self, user: str) -> None:
        password = os.urandom(12).hex()
        # TRIMARAN_MACHINE makes each home count as a separate device.
        await asyncio.to_thread(start_daemon, self._options(user), {"TRIMARAN_MACHINE": user})
        await self.call(user, lambda client: client.account.register(user, password))
        self.peers[user] = await self.call(user, lambda client: client.start(listen="127.0.0.1:0"))

    def kill_peer(self, user: str) -> None:
        """Kill the user's daemon with SIGKILL, and wait until it has exited."""
        os.kill(self.peers[user].pid, signal.SIGKILL)
        wait_for_exit(self.peers[user].pid)

    async def create_group(self, group: str, owner: str, members: Iterable[str]) -> None:
        await self.call(owner, lambda client: client.groups.create(group))
        for user in members:
            await self.call(user, lambda client: client.groups.join(group))
            await self.call(owner, partial(_accept, group=group, user=user))

    async def share(self, user: str, group: str, file: Path, on_progress: OnProgress) -> int:
        """Share a file from the user's peer. Returns its size in bytes."""
        report = _on_this_loop(on_progress)
        return (
            await self.call(user, lambda client: client.share(file, group, on_progress=report))
        ).size_bytes

    async def get(
        self,
        user: str,
        group: str,
        name: str,
        on_progress: OnProgress,
        *,
        bytes_per_second: int,
    ) -> DownloadResult:
        to, report = self.folder / f"downloads-of-{user}", _on_this_loop(on_progress)
        return await self.call(
            user,
            lambda client: client.get(
                f"{group}/{name}", to, down_bytes_per_second=bytes_per_second, on_progress=report
            ),
        )

    async def call(self, user: str, call: Callable[[Client], R]) -> R:
        """Run `call` in a worker thread, with a client for the user's home."""
        with CommandClient(self._options(user)) as client:
            return await asyncio.to_thread(call, client)

    async def status(self) -> Trackers:
        """Return the cluster's status. The call needs no account, so it uses a home that is never killed."""
        return await self.call("visitor", Client.trackers)

    async def kill_leader(self) -> str:
        """Kill the Raft leader with SIGKILL, and return its node id."""
        leader = (await self.status()).leader
        node = next(node for node in self.cluster.nodes if node.id == leader)
        os.kill(node.pid, signal.SIGKILL)
        return node.id

    async def wait_for_election(self, old_leader: str) -> Trackers:
        """Wait until the other nodes have elected a leader, and return the cluster's status."""
        with suppress(TimeoutError):
            async with asyncio.timeout(ELECTION_SECONDS_MAX):
                while True:
                    with suppress(TrimaranError):
                        status = await self.status()
                        if status.quorum and status.leader not in (None, old_leader):
                            return status
                    await asyncio.sleep(0.1)
        raise UnavailableError(
            f"The trackers elected no new leader within {ELECTION_SECONDS_MAX:.0f} s.",
            code="no-leader",
            hint="Run the demo again with --keep, and report its folder.",
        )

    async def stop(self) -> None:
        await asyncio.gather(*(asyncio.to_thread(stop_daemon, home) for home in self._homes))
        await self.cluster.stop()

    def _options(self, user: str) -> HomeOptions:
        """Return the options for the user's home, and record the home for cleanup."""
        self._homes.add(self.folder / user)
        trackers = ",".join(node.http for node in self.cluster.nodes)
        return HomeOptions(home=str(self.folder / user), trackers=trackers, ca=str(self.cluster.ca))


def _accept(admin: Client, group: str, user: str) -> None:
    admin.members.accept(group, user)


def _on_this_loop(on_progress: OnProgress) -> OnProgress:
    """Wrap a callback so that any thread can schedule it on the running event loop."""
    loop = asyncio.get_running_loop()

    def schedule(progress: Progress) -> None:
        loop.call_soon_threadsafe(on_progress, progress)

    return schedule
