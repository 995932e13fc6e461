"""Moves a send-only folder that was added through a symbolic link, such as `current`, when the link changes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from peer.errors import path_as_utf8
from peer.home.records import FolderConfig
from peer.sync.commands.folders import Folders
from peer.sync.state.copies import WorkingCopies
from trimaran.errors import DeniedError, TrimaranError
from trimaran.ownership import resolve_trusted_links

POLL_SECONDS: Final = 2.0


async def follow_link(folders: Folders, copies: WorkingCopies, folder: FolderConfig) -> None:
    """Move a folder to where its link leads now, if that exists. Raises `TrimaranError` and `OSError`."""
    links: list[Path] = []
    target = await asyncio.to_thread(resolve_trusted_links, Path(folder.link), links.append)
    if str(target) == folder.path or not await asyncio.to_thread(target.exists):
        return
    if any(copies.at(str(parent)) for path in (*links, target) for parent in path.parents):
        raise DeniedError(
            f"{folder.link} leads into another share, which its editors can change. Nothing was published.",
            code="unsafe-link",
            hint="Check where it leads, and sync that path instead.",
        )
    await folders.move(folder, replace(folder, path=path_as_utf8(target)))


async def follow_links(folders: Folders, copies: WorkingCopies) -> None:
    """Poll the links of all folders until cancelled."""
    while True:
        linked = [folder for folder in copies.all_folders() if folder.link]
        for folder in linked:
            with suppress(OSError, TrimaranError):  # The folder's status reports it.
                await follow_link(folders, copies, folder)
        if not linked:
            await copies.folders_changed.wait()
        await asyncio.sleep(POLL_SECONDS)
