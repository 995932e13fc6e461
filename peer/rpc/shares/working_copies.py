"""Queries about this device's working copies, which the web UI uses for status badges and to plan downloads.

A *working copy* (`Copy`) holds the files of one share, a named file or folder in a group. `kept` is set if it
belongs to a replica rather than to the user, `is_source` if the user shared it from here, and `is_mixed` if
it has files of several versions. `top` is its name on disk. The answers come from the database, not from the
disk, so they can lag behind local edits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Literal

from peer.download.download import Download
from peer.home.records import Copy, GroupKey
from peer.rpc.host import Host
from peer.sharing.choices import Given
from peer.storage.index import Index, Status
from peer.storage.unsafe_paths import first_unsafe_path
from trimaran.reports import Entry, State, Transfer

# The local state of an entry: absent, up to date, partly downloaded, outdated, or modified locally.
Mark = Literal["", "here", "part", "old", "changed"]
# With several working copies, the first of these marks wins.
_BEST_FIRST: Final[tuple[Mark, ...]] = ("here", "changed", "old", "part")


def unusual(host: Host) -> dict[str, dict[str, object]]:
    """Return `{"GROUP/NAME": {"is_part": True}}` for each working copy that has only part of its share."""
    found: dict[str, dict[str, object]] = {}
    engine = host.running_engine
    for copy in engine.catalog.copies.values() if engine else ():
        is_part = (
            copy.version is None or copy.is_mixed or (copy.selection.only and not copy.selection.has_name)
        )
        if is_part and _is_own(copy):
            found[f"{copy.group.name}/{copy.name}"] = {"is_part": True}
    return found


def _is_own(copy: Copy) -> bool:
    """Return whether this is a user's working copy of an existing share, as opposed to a replica's copy."""
    return copy.kept is None and not copy.is_removed


def own_rows(host: Host, rows: Sequence[Transfer]) -> list[Transfer]:
    """Return the transfer rows without the downloads of replicas."""
    engine = host.running_engine
    downloads = engine.downloads.unfinished.values() if engine else ()
    replica_paths = {download.copy.path for download in downloads if download.copy.kept}
    return [row for row in rows if row.path not in replica_paths]


async def name_for(host: Host, group: str, path: Path) -> str:
    """Return the name under which `share` would publish a path. For a working copy, it is the share's current name."""
    engine = await host.engine()
    key = GroupKey(group, engine.agent.credentials.group_id(group) or 0)
    return (await engine.publisher.choose(path, key, None, Given()))[0].name


async def marks(host: Host, entries: Sequence[Entry]) -> list[Mark]:
    """Return the local state of each entry, according to the index. All entries must belong to one share."""
    engine = await host.engine()
    found = engine.catalog.find(entries[0].group, entries[0].name) if entries else []
    copies = [copy for copy in found if _is_own(copy) and copy.state is not State.MISSING]

    def best(entry: Entry) -> Mark:
        of_copies = {_mark(engine.store.index, copy, entry) for copy in copies}
        return next((mark for mark in _BEST_FIRST if mark in of_copies), "")

    return await asyncio.to_thread(lambda: [best(entry) for entry in entries])


def _mark(index: Index, copy: Copy, entry: Entry) -> Mark:
    """Return the state of an entry in one working copy. Blocks on the database."""
    path = f"{copy.top}/{entry.path}"
    if (held := index.held_at(copy, path)) is None:
        return ""
    content, status = held
    if entry.kind == "folder":
        if copy.version and copy.version.manifest_id != entry.manifest_id and copy.is_whole:
            return "old"
        is_current = copy.version and copy.version.manifest_id == entry.manifest_id and not copy.is_mixed
        return "here" if is_current and index.held_bytes_below(copy, path) >= entry.size_bytes else "part"
    if status is not Status.HELD:
        return "changed" if status is Status.CHANGED else ""
    return "here" if entry.kind == "link" or content.hex() == entry.file_hash else "old"


async def earlier_copy(host: Host, group: str, name: str) -> Path | None:
    """Return the output path with which `get` updates the user's working copy of a share, or None if there is none.

    After a share is renamed, `get` renames a downloaded copy too. Such a copy is ignored if the new name is unsafe.
    """
    catalog = (await host.engine()).catalog
    copies = [
        copy
        for copy in catalog.find(group, name)
        if _is_own(copy) and (copy.top == name or copy.is_source or first_unsafe_path(name) is None)
    ]
    # Prefer a watched copy, whose file watcher is waiting for the update.
    copies.sort(key=lambda copy: copy.is_watched)
    return copies[-1].output if copies else None


async def selects_other_files(host: Host, group: str, name: str, only: tuple[str, ...]) -> bool:
    """Return whether an unfinished download of the share selects different files than `only`."""
    return any(download.update.selection.only != only for download in await _unfinished(host, group, name))


async def resume_paused(host: Host, group: str, name: str) -> None:
    for download in await _unfinished(host, group, name):
        if download.state is State.PAUSED:
            await download.start()


async def _unfinished(host: Host, group: str, name: str) -> list[Download]:
    found = (await host.engine()).downloads.find(group, name)
    return [
        download for download in found if download.copy.kept is None and download.state is not State.FAILED
    ]
