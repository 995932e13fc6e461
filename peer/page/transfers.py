"""The documents of the page about this peer: its downloads and shares, its speeds and its limits.

    transfer/GROUP/NAME/VERSION   a row of `ps`
    speed                         the sums of all transfers
    limits                        the answer of `peer limits`

`server.py` runs `keep_reading` while a tab is open. It reads the rows from memory once a second, and writes the
documents only of rows that have changed.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

import msgspec

from peer.page.board import Board
from peer.verbs import files
from peer.verbs.host import Host
from trimaran.reports import PsRow

READ_SECONDS: Final = 1.0
LOAD_MAX: Final = 0.02  # the part of the process's time that reading may take


class TransferDocuments:
    def __init__(self, board: Board, host: Host) -> None:
        self._board = board
        self._host = host
        self._rows: dict[str, PsRow] = {}

    async def keep_reading(self) -> None:
        while True:
            begun = time.monotonic()
            await self._read()
            seconds = time.monotonic() - begun
            await asyncio.sleep(max(READ_SECONDS - seconds, seconds / LOAD_MAX))

    async def _read(self) -> None:
        rows = {
            f"transfer/{row.group}/{row.name}/{row.manifest_id}": row for row in await files.ps(self._host)
        }
        for key, row in rows.items():
            if row != self._rows.get(key):
                self._board.put(key, msgspec.to_builtins(row))
        for key in self._rows.keys() - rows.keys():
            self._board.remove(key)
        self._rows = rows
        # By version, because several groups may share the same one.
        up = {row.manifest_id: row.upload_bytes_per_second for row in rows.values()}
        down = sum(row.rate_bytes_per_second for row in rows.values())
        self._board.put("speed", {"down": round(down), "up": sum(up.values())})
        self._board.put("limits", msgspec.to_builtins(await files.limits(self._host, None, None)))
