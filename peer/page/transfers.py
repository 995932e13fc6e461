"""The documents of the page about this peer: its downloads and shares, its speeds, its limits, and what it follows.

    transfer/GROUP/NAME/VERSION   a row of `ps`
    speed                         the sums of all transfers
    limits                        the answer of `peer limits`
    followed/GROUP                a row of the answer of `follow`

`server.py` runs the two functions while a tab is open.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Final

from peer.page.board import Board
from peer.verbs import files
from peer.verbs.host import Host

TRANSFERS_SECONDS: Final = 1.0
FOLLOWED_SECONDS: Final = 2.0
LOAD_MAX: Final = 0.02  # the part of the process's time that each reading may take


async def keep_reading_transfers(board: Board, host: Host) -> None:
    async for _ in _rounds(TRANSFERS_SECONDS):
        rows = await files.ps(host)
        board.replace_all(
            "transfer/", {f"transfer/{row.group}/{row.name}/{row.manifest_id}": row for row in rows}
        )
        # By version, because several groups may share the same one.
        up = {row.manifest_id: row.upload_bytes_per_second for row in rows}
        down = sum(row.rate_bytes_per_second for row in rows)
        board.put("speed", {"down": round(down), "up": sum(up.values())})
        board.put("limits", await files.limits(host, None, None))


async def keep_reading_followed(board: Board, host: Host) -> None:
    async for _ in _rounds(FOLLOWED_SECONDS):
        board.replace_all(
            "followed/", {f"followed/{each.group}": each for each in await files.followed(host)}
        )


async def _rounds(seconds_min: float) -> AsyncIterator[None]:
    while True:
        begun = time.monotonic()
        yield
        seconds = time.monotonic() - begun
        await asyncio.sleep(max(seconds_min - seconds, seconds / LOAD_MAX))
