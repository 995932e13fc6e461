"""The documents of the page about this peer: its downloads and shares, its speeds, its limits, and what it follows.

    transfer/GROUP/NAME/VERSION   a row of `ps`, unless it is of a keeper's copy
    copy/GROUP/NAME               what `ps` does not say: that a folder `is_part`ly here
    speed                         the sums of all transfers
    limits                        the bandwidth limits
    followed/GROUP                a row of the answer of `follow`, with its first `obstacles` and their count

`server.py` runs the two functions while a tab is open.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Final

import msgspec

from peer.page.board import Board
from peer.verbs import conflicts, files, own_copies
from peer.verbs.host import Host
from peer.verbs.reading import read_bytes_per_second

TRANSFERS_SECONDS: Final = 1.0
FOLLOWED_SECONDS: Final = 2.0
OBSTACLES_MAX: Final = 200
LOAD_MAX: Final = 0.02  # the part of the process's time that each reading may take


async def keep_reading_transfers(board: Board, host: Host) -> None:
    async for _ in _rounds(TRANSFERS_SECONDS):
        rows = await files.ps(host)
        board.replace_all(
            "transfer/",
            {
                f"transfer/{row.group}/{row.name}/{row.manifest_id}": row
                for row in own_copies.own_rows(host, rows)
            },
        )
        board.replace_all(
            "copy/", {f"copy/{shared}": each for shared, each in own_copies.unusual(host).items()}
        )
        # By version, because several groups may share the same one.
        up = {row.manifest_id: row.upload_bytes_per_second for row in rows}
        down = sum(row.rate_bytes_per_second for row in rows) + read_bytes_per_second(host)
        board.put("speed", {"down": round(down), "up": sum(up.values())})
        board.put("limits", host.settings.limits)


async def keep_reading_followed(board: Board, host: Host) -> None:
    async for _ in _rounds(FOLLOWED_SECONDS):
        documents = {}
        for report in await (await host.session()).followed():
            found = sorted(await conflicts.obstacles(host, report), key=lambda each: not each.remedy)
            more = {"obstacles": found[:OBSTACLES_MAX], "obstacle_count": len(found)}
            documents[f"followed/{report.group}"] = msgspec.to_builtins(report) | more
        board.replace_all("followed/", documents)


async def _rounds(seconds_min: float) -> AsyncIterator[None]:
    while True:
        begun = time.monotonic()
        yield
        seconds = time.monotonic() - begun
        await asyncio.sleep(max(seconds_min - seconds, seconds / LOAD_MAX))
