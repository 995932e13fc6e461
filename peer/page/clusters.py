"""The documents of the page about the home's other clusters: `elsewhere/HOME` has the names of the user's groups there.

Each cluster has a peer and a page of its own. The page lists the groups of all, and goes to the page of the chosen one.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

from peer.page.board import Board
from peer.verbs.host import Host, call_peer
from trimaran.client import Client
from trimaran.connection import has_background_peer
from trimaran.errors import TrimaranError, usage_error
from trimaran.home import first_home, groups_of, other_homes
from trimaran.settings import options_of_home

READ_SECONDS: Final = 5.0


class ClusterDocuments:
    def __init__(self, board: Board, host: Host) -> None:
        self._board = board
        self._home = host.options.home_folder

    def _homes(self) -> list[Path]:
        first = first_home(self._home)
        return [home for home in (first, *other_homes(first)) if home != self._home]

    async def keep_reading(self) -> None:
        while True:
            await self.read()
            await asyncio.sleep(READ_SECONDS)

    async def read(self) -> None:
        await asyncio.gather(*map(self._read_groups, self._homes()))

    async def _read_groups(self, home: Path) -> None:
        key = f"elsewhere/{home}"
        # The names that are known count until its trackers answer.
        self._board.put(key, sorted({*groups_of(home), *(self._board[key] or ())}))
        if not has_background_peer(home):  # Looking starts no daemon.
            return
        with suppress(TrimaranError):
            groups = await call_peer(options_of_home(home), lambda peer: peer.groups.list(own=True))
            self._board.put(key, [group.name for group in groups])

    async def open_page(self, home: str) -> str:
        """Return the address of another cluster's page, with a code. Raises TrimaranError."""
        if Path(home) not in self._homes():
            raise usage_error("This home has no such cluster.", "Reload the page.")
        return await call_peer(options_of_home(Path(home)), Client.ui)
