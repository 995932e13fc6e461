"""Seeds files with a standard BitTorrent client (aria2), and creates magnet links and torrent files for them.

Magnet links include the seeder's address (`x.pe`, BEP 9), so that tests need no public DHT or tracker.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from testkit.network.libtorrent_python import dht_command, libtorrent_command, missing_libtorrent
from testkit.network.ports import free_ports
from testkit.network_namespaces import Host
from testkit.processes import Process, wait_until

_DESCRIBE: Final = """
import os, sys, libtorrent
path, torrent, piece_bytes = sys.argv[1], sys.argv[2], int(sys.argv[3])
creator = libtorrent.create_torrent(libtorrent.list_files(path), piece_bytes, libtorrent.create_torrent.v1_only)
libtorrent.set_piece_hashes(creator, os.path.dirname(path))
with open(torrent, "wb") as file:
    file.write(libtorrent.bencode(creator.generate()))
print(libtorrent.make_magnet_uri(libtorrent.load_torrent_file(torrent)))
"""


def missing() -> str:
    """Return the reason why BitTorrent tests cannot run on this machine, or "" if they can."""
    return missing_libtorrent() or ("" if shutil.which("aria2c") else "aria2 is not installed")


def create_torrent(path: Path, torrent: Path, piece_bytes: int = 0) -> str:
    """Write the torrent file of a file or folder, and return its magnet link."""
    command = [*libtorrent_command("-c", _DESCRIBE), str(path), str(torrent), str(piece_bytes)]
    return subprocess.check_output(command, text=True).strip()


@dataclass(frozen=True)
class Seeded:
    """A file that aria2 seeds. The magnet link includes the seeder's address, but the torrent file does not."""

    magnet: str
    torrent: Path


class Aria2:
    """An aria2 process that seeds the named files of one directory.

    With `size_bytes_max`, each file is truncated once its torrent exists, so that no download can finish.
    """

    def __init__(self, folder: Path, *names: str, size_bytes_max: int = 0) -> None:
        self.folder = folder
        (self.port,) = free_ports(1)
        self.seeded = {name: self._describe(folder / name) for name in names}
        for name in names if size_bytes_max else ():
            os.truncate(folder / name, size_bytes_max)
        self._process = Process(
            [
                *("aria2c", "--no-conf", f"--dir={folder}", f"--listen-port={self.port}", "--seed-ratio=0"),
                *("--enable-dht=false", "--enable-dht6=false", "--bt-enable-lpd=false", "--check-integrity=true"),
                *(str(seeded.torrent) for seeded in self.seeded.values()),
            ],
            folder.with_suffix(".aria2.log"),
        )  # fmt: skip
        wait_until(self._is_listening, 30, "aria2 seeds", [self._process])

    def stop(self) -> None:
        self._process.kill()

    def _is_listening(self) -> bool:
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port), 1):
            return True
        return False

    def _describe(self, path: Path) -> Seeded:
        torrent = path.parent.with_suffix(".torrents") / f"{path.name}.torrent"
        torrent.parent.mkdir(exist_ok=True)
        magnet = create_torrent(path, torrent)
        return Seeded(f"{magnet}&x.pe=127.0.0.1:{self.port}", torrent)


@contextmanager
def private_dht(host: Host, log: Path, count: int = 20) -> Iterator[tuple[Process, int]]:
    """Run a private DHT of `count` nodes. Yields its process and the port of one node."""
    ports = free_ports(count)
    nodes = Process(dht_command(host.address, ports), log, prefix=host.prefix)
    try:
        wait_until(lambda: "ready" in nodes.output(), 60, "the nodes know each other", [nodes])
        yield nodes, ports[0]
    finally:
        nodes.kill()
