"""Queries about this device's working copies, which the web UI uses for status badges and to plan downloads.

The answers come from the database, not from the disk, so they can lag behind local edits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Literal

from peer.home.records import GetRequest, WorkingCopy
from peer.paths import with_ancestors
from peer.rpc.host import Host
from peer.storage.index import Index
from peer.storage.rows import FileStatus
from peer.storage.unsafe_paths import first_unsafe_path
from peer.sync.planning.situation import Get, Presence
from peer.sync.state.live_copy import LiveCopy
from trimaran.reports import Entry, Transfer

# The local state of an entry: absent, up to date, partly downloaded, outdated, or modified locally.
Mark = Literal["", "here", "part", "old", "changed"]
# With several working copies, the first of these marks wins.
_BEST_FIRST: Final[tuple[Mark, ...]] = ("here", "changed", "old", "part")


def partial_copies(host: Host) -> dict[str, dict[str, object]]:
    """Return `{"GROUP/NAME": {"is_part": True}}` for each working copy that has only part of its share."""
    found: dict[str, dict[str, object]] = {}
    engine = host.running_engine
    for live in engine.sync.copies if engine else ():
        copy = live.copy
        is_part = not copy.is_complete or (copy.selection.only and not copy.selection.has_name)
        if is_part and _is_current_share(live):
            found[copy.label] = {"is_part": True}
    return found


def _is_current_share(live: LiveCopy) -> bool:
    """Return whether a working copy has or is receiving files of a share that still exists, and follows no tag."""
    copy, follows_tag = live.copy, live.synced_folder is not None and live.synced_folder.tag
    return live.is_saved and bool(copy.base or copy.staging) and not (copy.is_removed or follows_tag)


def without_replica_rows(host: Host, rows: Sequence[Transfer]) -> list[Transfer]:
    engine = host.running_engine
    return [row for row in rows if engine is None or not engine.replicas.contains(Path(row.path))]


async def local_states(host: Host, entries: Sequence[Entry]) -> list[Mark]:
    """Return the local state of each entry, according to the index. All entries must belong to one share."""
    engine = await host.engine()
    found = engine.sync.copies.by_name(entries[0].group, entries[0].name) if entries else []
    copies = [
        live.copy
        for live in found
        if _is_current_share(live) and live.local.disk.presence is not Presence.DELETED
    ]

    def find() -> list[Mark]:
        unfinished = [(copy, set(with_ancestors(copy.outstanding or ()))) for copy in copies]
        marks: list[Mark] = []
        for entry in entries:
            of_copies = {_mark(engine.store.index, copy, paths, entry) for copy, paths in unfinished}
            marks.append(next((mark for mark in _BEST_FIRST if mark in of_copies), ""))
        return marks

    return await asyncio.to_thread(find)


def _mark(index: Index, copy: WorkingCopy, unfinished: set[str], entry: Entry) -> Mark:
    """Return the state of an entry in one working copy. Blocks on the database.

    `unfinished` has the copy's outstanding paths and the directories above them.
    """
    path = f"{copy.top}/{entry.path}"
    if (found := index.content_at(copy, path)) is None:
        return ""
    content, status = found
    if entry.kind == "folder":
        if copy.base and copy.base.manifest_id != entry.manifest_id and copy.is_whole:
            return "old"
        has_arrived = copy.outstanding is not None and path not in unfinished
        is_current = copy.base and copy.base.manifest_id == entry.manifest_id and has_arrived
        return "here" if is_current and index.file_bytes_below(copy, path) >= entry.size_bytes else "part"
    if status is not FileStatus.UNCHANGED:
        return "changed" if status is FileStatus.CHANGED else ""
    return "here" if entry.kind == "link" or content.hex() == entry.file_hash else "old"


async def existing_copy_path(host: Host, group: str, name: str) -> Path | None:
    """Return the output path with which `get` updates the user's working copy of a share, or None if there is none.

    After a share is renamed, `get` renames a downloaded copy too. Such a copy is ignored if the new name is unsafe.
    """
    registry = (await host.engine()).sync.copies
    copies = [
        live
        for live in registry.by_name(group, name)
        if _is_current_share(live)
        if live.copy.top == name or live.copy.is_source or first_unsafe_path(name) is None
    ]
    # Prefer a working copy in a folder that publishes, because it cannot publish until it is up to date.
    copies.sort(key=lambda live: (folder := live.synced_folder) is not None and folder.publishes)
    return copies[-1].copy.output if copies else None


async def selects_other_files(host: Host, group: str, name: str, only: tuple[str, ...]) -> bool:
    """Return whether an unfinished `get` of the share, which has not failed, selects other files than `only`."""
    return any(
        isinstance(live.copy.request, GetRequest) and live.copy.request.selection.only != only
        for live in (await host.engine()).sync.gets.unfinished(group, name)
        if Get not in live.failures
    )


async def resume_paused(host: Host, group: str, name: str) -> None:
    gets = (await host.engine()).sync.gets
    if any(live.copy.is_paused for live in gets.unfinished(group, name)):
        await gets.resume(group, name)
