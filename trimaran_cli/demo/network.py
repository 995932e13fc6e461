"""The demo's trackers and peers, which are real local processes with all their files in one directory."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from cluster.node.local_cluster import RAFT_PORT_OFFSET, LocalCluster, prepare
from trimaran.client import Client
from trimaran.daemon.lifecycle import start_daemon, stop_daemon, wait_for_exit
from trimaran.errors import TrimaranError, UnavailableError
from trimaran.network.ports import free_port
from trimaran.reports import DownloadResult, OnProgress, Progress, StartResult, Trackers
from trimaran.settings import HomeOptions
from trimaran.system import processes
from trimaran_cli.client import CommandClient

USERS = ("ana", "ben", "cho", "dan")
ELECTION_SECONDS_MAX = 60.0
FIRST_PORT = 17_000
# The three trackers listen at these offsets from the base port, for HTTP and for Raft.
PORT_OFFSETS = (0, 1, 2, RAFT_PORT_OFFSET, RAFT_PORT_OFFSET + 1, RAFT_PORT_OFFSET + 2)


def preferred_base_port(pid: int) -> int:
    """Return the base port that the demo with this process id tries first.

    Probing does not reserve a port, so demos that start together must not probe the same ones. Any 1,000 consecutive
    pids get disjoint ports: each block has a range of HTTP ports followed by the matching range of Raft ports.
    """
    block, slot = divmod(pid % 1000, RAFT_PORT_OFFSET // 3)
    return FIRST_PORT + block * 2 * RAFT_PORT_OFFSET + slot * 3


class Network:
    """Starts, drives and kills the demo's processes.

    `start` and `stop` run on the event loop, which monitors the trackers. The other methods block, and must run in
    `threads`, so that `stop` can wait for them.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.cluster = LocalCluster([])  # `start` replaces it.
        self.threads = ThreadPoolExecutor(8)  # The scenario, and all that it does at the same time.
        # Both are keyed by user name, which is also the name of the user's home.
        self.clients: dict[str, Client] = {}
        self.peers: dict[str, StartResult] = {}
        self._is_stopping = threading.Event()

    async def start(self) -> None:
        base_port = free_port(preferred_base_port(os.getpid()), also_above=PORT_OFFSETS)
        self.cluster = LocalCluster(prepare(self.folder / "trackers", 3, base_port))
        await self.cluster.start()
        self.clients = {user: CommandClient(self._options(user)) for user in (*USERS, "visitor")}

    async def stop(self) -> None:
        """Cancel the calls of all threads, wait for the threads, and stop all processes."""
        self._is_stopping.set()
        for client in self.clients.values():
            client.close()
        await asyncio.to_thread(self.threads.shutdown)
        await asyncio.gather(*(asyncio.to_thread(stop_daemon, self.folder / user) for user in self.clients))
        await self.cluster.stop()

    def start_peer(self, user: str) -> StartResult:
        # TRIMARAN_MACHINE makes each home count as a separate device.
        start_daemon(self._options(user), {"TRIMARAN_MACHINE": user})
        self.clients[user].account.register(user, os.urandom(12).hex())
        self.peers[user] = self.clients[user].start(listen="127.0.0.1:0")
        return self.peers[user]

    def kill_peer(self, user: str) -> None:
        """Kill the user's daemon with SIGKILL, and wait until it has exited."""
        processes.kill(self.peers[user].pid)
        wait_for_exit(self.peers[user].pid)

    def create_group(self, group: str, owner: str, members: Iterable[str]) -> None:
        self.clients[owner].groups.create(group)
        for user in members:
            self.clients[user].groups.join(group)
            self.clients[owner].members.accept(group, user)

    def get(
        self, user: str, shared: str, bytes_per_second: int = 0, on_progress: OnProgress | None = None
    ) -> DownloadResult:
        """Download GROUP/NAME as the user. A rate of 0 is unlimited."""
        to = self.folder / f"downloads-of-{user}"
        return self.clients[user].get(
            shared, to, down_bytes_per_second=bytes_per_second, on_progress=on_progress
        )

    def status(self) -> Trackers:
        """Return the cluster's status. The call needs no account, so it uses a home that is never killed."""
        return self.clients["visitor"].trackers()

    def kill_leader(self) -> str:
        """Kill the Raft leader with SIGKILL, and return its node id."""
        leader = self.status().leader
        node = next(node for node in self.cluster.nodes if node.id == leader)
        processes.kill(node.pid)
        return node.id

    def wait_for_election(self, old_leader: str) -> Trackers:
        """Wait until the other nodes have elected a leader, and return the cluster's status.

        Raises `UnavailableError` after `ELECTION_SECONDS_MAX`.
        """
        deadline = time.monotonic() + ELECTION_SECONDS_MAX
        while time.monotonic() < deadline and not self._is_stopping.wait(0.1):
            with suppress(TrimaranError):
                status = self.status()
                if status.quorum and status.leader not in (None, old_leader):
                    return status
        raise UnavailableError(
            f"The trackers elected no new leader within {ELECTION_SECONDS_MAX:.0f} s.",
            code="no-leader",
            hint="Run the demo again with --keep, and report its folder.",
        )

    def _options(self, user: str) -> HomeOptions:
        trackers = ",".join(node.http for node in self.cluster.nodes)
        return HomeOptions(home=str(self.folder / user), trackers=trackers, ca=str(self.cluster.ca))


class BackgroundDownload:
    """A download in another thread. The constructor returns once `until_bytes` have arrived, or the download has ended."""

    def __init__(
        self, network: Network, user: str, shared: str, until_bytes: float, bytes_per_second: int = 0
    ) -> None:
        self.received_bytes = 0
        self.last_byte_at = 0.0  # On the monotonic clock.
        has_begun = threading.Event()

        def on_progress(progress: Progress) -> None:
            if progress.done_bytes > self.received_bytes:
                self.received_bytes, self.last_byte_at = progress.done_bytes, time.monotonic()
            if progress.done_bytes >= until_bytes:
                has_begun.set()

        self.future = network.threads.submit(network.get, user, shared, bytes_per_second, on_progress)
        self.future.add_done_callback(lambda _: has_begun.set())
        has_begun.wait()
