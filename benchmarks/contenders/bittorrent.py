"""The libtorrent contender: one tuned libtorrent process per host, with all peers connected directly."""

from __future__ import annotations

import time
from pathlib import Path

from benchmarks.contenders.contender import Contender, Run
from testkit.network.libtorrent_python import libtorrent_command, missing_libtorrent
from testkit.network.ports import free_ports
from testkit.processes import Process, wait_until
from testkit.torrents import create_torrent

NODE = Path(__file__).with_name("libtorrent_node.py")


def piece_bytes(size_bytes: int) -> int:
    """Return the piece size that was fastest in trials: 1 MiB for CPU-bound transfers, and 256 KiB for small ones."""
    return 1 << 20 if size_bytes >= 200 << 20 else 1 << 18


class Libtorrent(Contender):
    name = "libtorrent"

    @staticmethod
    def missing() -> str | None:
        return missing_libtorrent() or None

    def start(self) -> None:
        work = self.work
        torrent = work.folder / "it.torrent"
        create_torrent(work.source, torrent, piece_bytes(work.size_bytes))
        hosts = [*work.seeders, *work.leechers]
        ports = free_ports(len(hosts))
        addresses = [f"{host.address}:{port}" for host, port in zip(hosts, ports, strict=True)]
        proxied_seeder = (
            f"{hosts[0].address}:{self.start_wan_emulator(hosts[0], ports[0])}" if work.distance else ""
        )
        self._go = work.folder / "go"
        self._done = []
        for number, host in enumerate(hosts):
            seeding = number < len(work.seeders)
            folder = work.source.parent if seeding else work.folder / f"leecher-{number - len(work.seeders)}"
            folder.mkdir(exist_ok=True)
            done = work.folder / f"done-{number}"
            reachable = [proxied_seeder, *addresses[1:]] if proxied_seeder else addresses
            others = ",".join(address for index, address in enumerate(reachable) if index != number)
            command = [
                *libtorrent_command(str(NODE)), "seed" if seeding else "leech", str(torrent), str(folder),
                addresses[number], others, str(self._go), str(done),
            ]  # fmt: skip
            self.processes.append(Process(command, work.folder / f"node-{number}.log", prefix=host.prefix))
            if not seeding:
                self._done.append(done)
        for number in range(len(hosts)):
            wait_until(
                (work.folder / f"done-{number}.ready").exists, 30, "libtorrent is ready", self.processes
            )

    def go(self) -> Run:
        before = self.cpu_seconds()
        started_at = time.monotonic()
        self._go.touch()
        times: dict[Path, float] = {}
        while len(times) < len(self._done):
            for path in self._done:
                if path not in times and path.exists():
                    times[path] = time.monotonic() - started_at
            if time.monotonic() - started_at > self.work.seconds_max:
                raise TimeoutError(f"libtorrent: {len(times)} of {len(self._done)} done")
            time.sleep(0.002)
        return Run(max(times.values()), min(times.values()), self.cpu_seconds() - before, self.peak_bytes())
