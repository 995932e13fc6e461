"""The answer "free": the files of a mass deletion stay in the group, and this device deselects them."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from functools import cache

from peer.home.records import FolderConfig, WorkingCopy
from peer.paths import path_in_share, with_ancestors
from peer.rpc.host import Host
from peer.rpc.shares.freeing import changing_selection
from peer.rpc.shares.published_losses import undo_published_losses
from peer.sync.change_log import log_paths, subject_of
from peer.sync.state import transitions
from peer.sync.state.live_copy import LiveCopy
from trimaran.reports import OnProgress
from trimaran.system.entries import is_link


async def free_deleted(host: Host, folder: FolderConfig, on_progress: OnProgress) -> FolderConfig:
    """Deselect what the user has deleted, and return the folder's new settings. Raises `TrimaranError` and `OSError`.

    The deletions that this device had published before it asked are undone for the group. Only a two-way folder has
    this answer, so there is one share.
    """
    engine = await host.engine()
    await engine.sync.folders.scan(folder)  # The user may have deleted more since the last scan.
    deleted: dict[LiveCopy, list[str]] = {}
    for live in engine.sync.copies.held_paths(folder):
        published = [f"{live.copy.top}/{path}" for path in _published_deletions(live.copy)]
        paths = [*_unpublished_deletions(live), *published]
        deleted[live] = await asyncio.to_thread(_outermost_deleted, live.copy, paths)
    remove = [path_in_share(path) for paths in deleted.values() for path in paths]
    async with changing_selection(engine, folder, (), remove, on_progress) as changed:
        for live, paths in deleted.items():
            outcome = (
                "Nothing was deselected, because not all that the group has already lost can be brought back."
            )
            await undo_published_losses(host, live, _published_deletions(live.copy), outcome)
            event = "the user has answered 'free' to the question about {}"
            await asyncio.to_thread(log_paths, subject_of(live.copy), event, paths)
            live.apply(transitions.end_accident)
    return changed


def _published_deletions(copy: WorkingCopy) -> set[str]:
    return {path for path, loss in copy.published_losses.items() if not loss.after}


def _unpublished_deletions(live: LiveCopy) -> list[str]:
    """Return the deleted paths that the guard holds or has yet to judge, except those that the user has confirmed."""
    held = live.copy.held
    asked = [
        path
        for path, change in held.items()
        if change.kind == "deleted" and change.awaits_answer and not change.is_earlier
    ]
    changes = live.local.observation.changes
    return asked + [path for path, change in changes.items() if change is None and path not in held]


def _outermost_deleted(copy: WorkingCopy, paths: Iterable[str]) -> list[str]:
    """Return the paths, with a directory that is gone as a whole in place of its entries. Blocks."""

    @cache
    def is_directory(path: str) -> bool:
        return path == copy.top or ((copy.parent / path).is_dir() and not is_link(copy.parent / path))

    outermost = set()
    for path in paths:
        gone = [ancestor for ancestor in with_ancestors([path]) if not is_directory(ancestor)]
        if gone and not os.path.lexists(copy.parent / path):
            outermost.add(min(gone, key=len))
    return sorted(outermost)
