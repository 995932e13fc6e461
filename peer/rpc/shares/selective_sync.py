"""Selective sync: chooses which paths of a synced folder this device stores. See docs/decisions/selective-sync.md."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from msgspec.structs import replace

from cluster.api import types as t
from peer.home.records import FolderConfig, Selection
from peer.paths import base_name
from peer.rpc.host import Host, handles
from peer.rpc.shares.sync import find_folders
from peer.storage.plan import Selector
from peer.sync.state.live_copy import LiveCopy
from trimaran.errors import ConflictError, usage_error
from trimaran.rpc.sync import Sync
from trimaran.values import exact_pattern


@handles(Sync.select)
async def select(
    host: Host, shared: str, path: Path, add: tuple[str, ...], remove: tuple[str, ...]
) -> list[str]:
    engine = await host.engine()
    (folder,) = await find_folders(engine, shared, path)
    if not folder.receives or folder.check:
        raise usage_error(
            "A folder that is send-only or has a check needs all of its files. Nothing was changed."
        )
    deselected, superseded = tuple(map(exact_pattern, remove)), set(map(exact_pattern, add + remove))
    others = tuple(pattern for pattern in folder.exclude if pattern not in superseded)
    changed = replace(folder, exclude=others + deselected)
    await engine.sync.folders.check(changed)

    # The rows decide, because a path that the user has already deleted still has snapshots and a pending deletion.
    paths = [f"{base_name(folder.path)}/{name}" for name in remove] if folder.is_single_share else remove
    affected = {
        live
        for live in engine.sync.copies.in_folder(folder)
        for name in paths
        if name.partition("/")[0] == live.copy.top
        and await asyncio.to_thread(engine.store.index.content_at, live.copy, name) is not None
    }
    for live in affected:
        await _require_other_copy(host, live, "Nothing was changed.")
    await engine.sync.folders.change(folder, changed)
    for live in affected:
        await _free_space(host, live, changed, deselected)
    await asyncio.to_thread(engine.history.collect)
    return [name for name in remove if await asyncio.to_thread(os.path.lexists, f"{folder.path}/{name}")]


async def _free_space(host: Host, live: LiveCopy, folder: FolderConfig, patterns: tuple[str, ...]) -> None:
    """Delete the unchanged files of a working copy that match the patterns.

    The files go to the trash first, and stay there unless another device still has a copy.
    """
    engine = await host.engine()
    copy, selector = live.copy, Selector(Selection(patterns, has_name=folder.is_group_folder))
    async with engine.sync.copies.suspended(live):
        rows = engine.store.index.iter_rows(copy)
        contents = await asyncio.to_thread(
            lambda: {row.content for path, row in rows if selector.selects(path)}
        )
        trashed = await engine.sync.deselection.trash_unchanged(live, folder, selector, "deselected them")
        if not await asyncio.to_thread(copy.exists):
            await engine.sync.copies.discard_download(live)
            await engine.sync.copies.forget(live, keeps_offers=True)
    # With snapshots of these files, the device would still count as a copy, although it may evict them at any time.
    snapshots = await asyncio.to_thread(engine.store.index.trash_with_content, copy.group, contents)
    await asyncio.to_thread(engine.trash.evict, snapshots)
    # Two devices may deselect the same files at once. Each one withdraws its copy before it checks again, so they
    # cannot both rely on the other.
    await engine.offers.refresh(copy.group, copy.share_id)
    await engine.agent.announcer.flush()
    await _require_other_copy(host, live, "The deselected files are in the trash.")
    # A program that has a file open can still write to it in the trash, so each file is verified first.
    await asyncio.to_thread(engine.trash.evict, [row for row in trashed if row.content])


async def _require_other_copy(host: Host, live: LiveCopy, outcome: str) -> None:
    """Raise `ConflictError` unless another device has all of a version that includes the working copy's base."""
    engine = await host.engine()
    head, base = live.head, live.copy.base
    if head and base and head.includes(base):
        copies = await host.read(t.ListCopies(head.group, head.name))
        if any(holder.counts and holder.peer_id != engine.peer_id for holder in copies.holders):
            return
    raise ConflictError(
        f"No other device has all of {live.copy.name}, so the group could lose files. {outcome}",
        code="last-copy",
        hint="Let another device download all of it first.",
    )
