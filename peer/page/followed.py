"""The documents of the page about followed groups: `followed/GROUP` has a row of the answer of `trimaran follow`.

`server.py` runs `keep_reading` while a tab is open.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

import msgspec

from peer.page.board import Board
from peer.verbs import files
from peer.verbs.host import Host

READ_SECONDS: Final = 2.0
LOAD_MAX: Final = 0.02  # the part of the process's time that reading may take, because it looks at many files


class FollowedDocuments:
    def __init__(self, board: Board, host: Host) -> None:
        self._board = board
        self._host = host

    async def keep_reading(self) -> None:
        while True:
            begun = time.monotonic()
            reports = await files.followed(self._host)
            self._board.replace_all(
                "followed/", {f"followed/{report.group}": msgspec.to_builtins(report) for report in reports}
            )
            await asyncio.sleep(max(READ_SECONDS, (time.monotonic() - begun) / LOAD_MAX))
