"""The Trimaran contender: three trackers and one daemon per host, with access checks and verification enabled.

The seeders share the source, and then all leechers download it at once through their control sockets.
"""

from __future__ import annotations

import asyncio
import time
from itertools import starmap
from pathlib import Path

from benchmarks.contenders.contender import Contender, Run
from peer.rpc.host import call_daemon
from testkit.network.ports import free_ports
from testkit.network_namespaces import Host
from testkit.peers.processes import Peer
from testkit.processes import wait_until
from testkit.trackers.processes import Trackers
from trimaran.settings import HomeOptions

GROUP, NAME = "bench", "it"


class Trimaran(Contender):
    name = "trimaran"
    shared_as = NAME

    @staticmethod
    def missing() -> str | None:
        return None

    def start(self) -> None:
        work = self.work
        trackers = Trackers(
            work.folder / "trackers",
            host=work.tracker.address,
            prefix=work.tracker.prefix,
        )
        self._urls, self._ca = trackers.urls, trackers.ca
        for tracker in trackers.nodes.values():
            tracker.start()
            assert tracker.process is not None
            self.processes.append(tracker.process)
        # Watch the logs, because the trackers may be in a network namespace that this process cannot reach.
        wait_until(
            lambda: all(tracker.is_serving for tracker in trackers.nodes.values()), 40, "the trackers serve",
            self.processes,
        )  # fmt: skip
        asyncio.run(self._start_peers())
        asyncio.run(self.share_all())

    async def _start_peers(self) -> None:
        """Start a daemon on each host, all signed in as the same user."""
        hosts = [*self.work.seeders, *self.work.leechers]
        peers = [
            Peer("bench", self.work.folder / f"home-{number}", self._urls, self._ca, prefix=host.prefix)
            for number, host in enumerate(hosts)
        ]
        self.peers, self.homes = peers, [peer.home for peer in peers]
        await peers[0].run("register", peers[0].name)
        await peers[0].run("group", "create", GROUP)
        for peer in peers[1:]:
            await peer.run("login", peer.name)
        try:
            await asyncio.gather(
                *(self._start_peer(peer, host) for peer, host in zip(peers, hosts, strict=True))
            )
        finally:
            self._peer_processes = [peer.process for peer in peers if peer.process is not None]
            self.processes += self._peer_processes

    async def _start_peer(self, peer: Peer, host: Host) -> None:
        if self.work.distance and peer.home == self.homes[0]:
            (port,) = free_ports(1)
            advertised = f"https://{host.address}:{self.start_wan_emulator(host, port)}"
            await peer.start("--listen", f"{host.address}:{port}", "--advertise", advertised)
        else:
            await peer.start("--listen", f"{host.address}:0")

    async def share(self, home: Path, path: Path, name: str) -> None:
        options = HomeOptions(home=str(home))
        await call_daemon(options, lambda peer: peer.share(path, GROUP, name=name))

    async def get(self, home: Path, name: str, folder: Path) -> None:
        await call_daemon(HomeOptions(home=str(home)), lambda peer: peer.get(f"{GROUP}/{name}", folder))

    async def share_all(self) -> None:
        for home in self.homes[: len(self.work.seeders)]:
            await self.share(home, self.work.source, self.shared_as)

    def go(self) -> Run:
        before = self.cpu_seconds()
        times = asyncio.run(self.get_all())
        cpu = self.cpu_seconds() - before
        peak = max(process.peak_bytes() for process in self._peer_processes)
        return Run(max(times), min(times), cpu, peak)

    async def get_all(self) -> list[float]:
        work = self.work
        started_at = time.monotonic()

        async def get(number: int, home: Path) -> float:
            await self.get(home, self.shared_as, work.folder / f"leecher-{number}")
            return time.monotonic() - started_at

        async with asyncio.timeout(work.seconds_max):
            return await asyncio.gather(*starmap(get, enumerate(self.homes[len(work.seeders) :])))

    def share_next(self, source: Path) -> None:
        """Share another file, so that `go` can run again with the same peers."""
        self.work.source, self.shared_as = source, source.name
        asyncio.run(self.share_all())

    def targets(self) -> list[Path]:
        return [self.work.folder / f"leecher-{i}" / self.shared_as for i in range(len(self.work.leechers))]


class TrimaranCommands(Trimaran):
    """Runs `share` and `get` as commands, as a user does. The note `share_seconds` is the duration of `share`."""

    async def share(self, home: Path, path: Path, name: str) -> None:
        started_at = time.monotonic()
        await self._run(home, "share", str(path), "--group", GROUP, "--name", name)
        self._share_seconds = time.monotonic() - started_at

    async def get(self, home: Path, name: str, folder: Path) -> None:
        await self._run(home, "get", f"{GROUP}/{name}", "--output", str(folder))

    async def _run(self, home: Path, *words: str) -> None:
        await self.peers[self.homes.index(home)].run(*words, seconds=self.work.seconds_max)

    def go(self) -> Run:
        run = super().go()
        run.notes["share_seconds"] = self._share_seconds
        return run
