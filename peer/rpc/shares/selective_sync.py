"""Selective sync: chooses which paths of a synced folder this device stores. See docs/design/sync.md."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from peer.rpc.host import Host, handles
from peer.rpc.shares.freeing import changing_selection
from peer.rpc.shares.sync import find_folders
from trimaran.reports import OnProgress
from trimaran.rpc.sync import Sync


@handles(Sync.select)
async def select(
    host: Host,
    shared: str,
    path: Path,
    add: tuple[str, ...],
    remove: tuple[str, ...],
    on_progress: OnProgress,
) -> list[str]:
    engine = await host.engine()
    (folder,) = await find_folders(engine, shared, path)
    async with changing_selection(engine, folder, add, remove, on_progress):
        pass
    return [name for name in remove if await asyncio.to_thread(os.path.lexists, f"{folder.path}/{name}")]
