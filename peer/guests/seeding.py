"""The seeding of guest links by BitTorrent's own protocol: one process of libtorrent for each link made with `--seed`.

The server for guests (`server.py`) calls `update` whenever a right may have changed. A link that ends loses its process,
and with it all connections. `announces.py` adds each guest that announces itself, and `descriptions.py` writes the
torrents.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

import msgspec

from cluster.api.tasks import cancel_and_wait
from peer.guests.links import GuestContext, GuestLink, GuestLinks
from peer.torrent.compact import Address
from peer.torrent.messages import Seed
from peer.torrent.process import require_libtorrent, start_program
from trimaran.errors import ConflictError, TrimaranError
from trimaran.hints import command_line

log = logging.getLogger("trimaran.peer.guests")

SEEDED_MAX: Final = 16
GUESTS_MAX: Final = 200  # remembered for each link; the oldest announce is forgotten first
RESTART_SECONDS: Final = 10.0
_UNREAD_BYTES_MAX: Final = 64 << 10  # of addresses that libtorrent's process has not taken yet


class SeededLink:
    """The process that seeds one link, and the guests that have announced themselves for it."""

    def __init__(self, request: Seed) -> None:
        self.request = request
        self.port: int | None = None  # of the process, while it listens
        self.guests: dict[Address, None] = {}
        self._stdin: asyncio.StreamWriter | None = None
        self.task = asyncio.create_task(self._keep_running())

    def add_guest(self, guest: Address) -> None:
        self.guests.pop(guest, None)
        self.guests[guest] = None
        if len(self.guests) > GUESTS_MAX:
            del self.guests[next(iter(self.guests))]
        self._send(guest)

    def _send(self, message: Seed | Address) -> None:
        if self._stdin is not None and self._stdin.transport.get_write_buffer_size() < _UNREAD_BYTES_MAX:
            self._stdin.write(msgspec.json.encode(message) + b"\n")

    async def _keep_running(self) -> None:
        while True:
            try:
                await self._run()
            except (OSError, ValueError, TrimaranError) as error:
                log.warning("%s is not seeded by BitTorrent: %s", self.request.path, error)
            await asyncio.sleep(RESTART_SECONDS)

    async def _run(self) -> None:
        process = await start_program("peer.torrent.seeder")
        assert process.stdout is not None
        try:
            self._stdin = process.stdin
            self._send(self.request)
            for guest in self.guests:
                self._send(guest)
            if line := await process.stdout.readline():
                self.port = int(line) or None
            raise OSError(f"libtorrent ended with exit code {await process.wait()}")
        finally:
            self.port, self._stdin = None, None
            if process.returncode is None:
                process.kill()
                await process.wait()


class Seeding:
    """For the event loop only."""

    def __init__(self, context: GuestContext, links: GuestLinks) -> None:
        self._context = context
        self._links = links
        self._folder = context.home.folder / "guest-torrents"
        self.running: dict[str, SeededLink] = {}  # by info hash, in hex

    def torrent_file(self, link: GuestLink) -> Path:
        return self._folder / link.link_id

    def check_is_possible(self) -> None:
        """Raise TrimaranError unless one more link can be seeded."""
        require_libtorrent()
        if sum(link.is_seeded for link in self._links) >= SEEDED_MAX:
            raise ConflictError(
                f"This peer seeds {SEEDED_MAX} links already. No link was made.",
                code="over-limit",
                hint=f"Leave out --seed: the torrent works without it. Or end a link: {command_line('unlink', 'LINK')}",
            )

    def update(self, host: str) -> None:
        """Run a process for exactly those seeded links that may be served now. They listen at the IP address `host`."""
        rate = self._context.limits().up_bytes_per_second
        wanted = {
            link.info_hash: Seed(
                torrent=str(self.torrent_file(link)),
                path=copy.path,
                host=host,
                is_encrypted=self._links.url.startswith("https:"),
                up_bytes_per_second=rate,
            )
            for link in self._links
            if link.is_seeded and self._links.served(link) and (copy := self._links.copy_of(link)) is not None
        }
        for info_hash, seeded in list(self.running.items()):
            if wanted.get(info_hash) != seeded.request:
                self.running.pop(info_hash).task.cancel()
        for info_hash in wanted.keys() - self.running.keys():
            self.running[info_hash] = SeededLink(wanted[info_hash])

    async def stop(self) -> None:
        """End all processes, and delete the torrents of links that have ended."""
        await cancel_and_wait(*(seeded.task for seeded in self.running.values()))
        for file in set(self._folder.glob("*")) - set(map(self.torrent_file, self._links)):
            file.unlink(missing_ok=True)
