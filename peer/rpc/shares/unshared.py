"""Finds the user's work that nothing will publish, so that the web UI can name it.

That is a change to a working copy which does not publish, such as a download, and an entry that the user has saved
beside the shares in a group's directory. Mirrors and folders with a command are left out, because nobody works there.
"""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec import Struct

from peer.paths import is_housekeeping, is_utf8, outermost_paths, storable_name
from peer.patterns import DEFAULT_IGNORES, Patterns
from peer.rpc.folders import default_parent
from peer.rpc.host import Host
from peer.session.engine import Engine
from peer.storage.rows import FileStatus
from peer.sync.planning.situation import Presence
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.local_state import Observation
from trimaran.reports import Kind
from trimaran.system.entries import ListedEntry, scan_folder
from trimaran.system.paths import real_path

LISTED_MAX: Final = 100  # The entries of one directory, and the changed paths of one working copy.
READ_MAX: Final = 50_000  # The entries of one directory that are examined.
_IGNORED: Final = Patterns(DEFAULT_IGNORES)


class Unshared(Struct, frozen=True):
    """A working copy with unpublished changes, or a file or directory that belongs to no share."""

    name: str  # The name of the share, or else of the entry.
    path: str  # Absolute.
    kind: Kind
    # The edited and added paths of a working copy, which start with its name on disk. Empty for any other entry.
    changes: list[str] = []


async def rescan(host: Host) -> None:
    """Scan the working copies that can have unshared changes, because no file watcher runs for them."""
    sync = (await host.engine()).sync
    await sync.scanner.scan_all(filter(_keeps_changes, sync.copies), skips_locked=True)


async def find_unshared(host: Host, group: str) -> list[Unshared]:
    """Return the changed working copies of a group according to their last scans, and then the stray entries."""
    engine = await host.engine()
    found = []
    for live in engine.sync.copies:
        observation, base = live.local.observation, live.copy.base
        if live.copy.group.name != group or base is None or not _keeps_changes(live):
            continue
        if not (observation.modified or observation.added or observation.extras):
            continue
        if changes := await asyncio.to_thread(_changed_paths, observation):
            found.append(Unshared(live.name, live.copy.path, base.kind, changes))

    moved = await _moved_folders(engine)  # Adding one of them would create a second share.
    for directory in await _group_directories(host, engine, group):
        # Each working copy in the directory takes the place of one entry.
        entries_max = LISTED_MAX + len(engine.sync.copies.within(directory))
        entries = await asyncio.to_thread(_list_entries, directory, entries_max)
        strays = (entry for entry in entries if not _is_in_use(engine, entry.path, moved))
        found += itertools.islice(strays, LISTED_MAX)
    return found


def _keeps_changes(live: LiveCopy) -> bool:
    """Whether a working copy is at rest, and neither publishes nor undoes its local changes."""
    copy, folder = live.copy, live.synced_folder
    if folder is not None and (folder.publishes or folder.is_deployment):
        return False
    return not (copy.is_removed or copy.request or copy.pending or live.has_unfinished_download)


def _changed_paths(observation: Observation) -> list[str]:
    """Return the edited and added paths. A deletion is no work that could be lost."""
    edited = [path for path, row in observation.modified.items() if row.status is FileStatus.CHANGED]
    untracked = outermost_paths(observation.added | observation.extras)
    added = [path for path in untracked if not _IGNORED.match(path)]
    return sorted(edited + added)[:LISTED_MAX]


async def _group_directories(host: Host, engine: Engine, group: str) -> list[str]:
    """Return the real paths of a group's default directory and of its group folder, unless they publish or deploy."""
    home, copies = host.options.home_folder, engine.sync.copies
    default = await asyncio.to_thread(
        lambda: real_path(os.path.expanduser(default_parent(home) / storable_name(group)))  # noqa: PTH111 - tolerates a missing home directory
    )
    directories = {default, *(folder.path for folder in engine.sync.folders.matching(group, ""))}
    directories -= {folder.path for folder in copies.all_folders() if folder.is_deployment}
    return [
        directory
        for directory in sorted(directories)
        if not any(copies.at(str(outer)) for outer in (directory, *Path(directory).parents))
    ]


async def _moved_folders(engine: Engine) -> list[Path]:
    """Return the new paths of the synced folders that the user has moved."""
    sync = engine.sync
    missing = {live.synced_folder for live in sync.copies if live.local.disk.presence is not Presence.PRESENT}
    reports = await asyncio.gather(*map(sync.reports.folder_report, filter(None, missing)))
    return [Path(report.moved_to) for report in reports if report.moved_to]


def _is_in_use(engine: Engine, path: str, moved: list[Path]) -> bool:
    """Whether a path is or contains a working copy or a `moved` folder, or belongs to a replica."""
    if any(folder.is_relative_to(path) for folder in moved):
        return True
    return bool(engine.sync.copies.within(path)) or engine.replicas.contains(Path(path))


def _list_entries(directory: str, entries_max: int) -> list[Unshared]:
    """Return the first visible files and non-empty directories in a directory, by name. Blocks."""
    try:
        with scan_folder(directory) as entries:
            scanned = sorted(itertools.islice(entries, READ_MAX), key=lambda entry: entry.name)
    except OSError:  # Usually nothing has been downloaded yet.
        return []
    return list(itertools.islice(_describe(scanned), entries_max))


def _describe(entries: list[ListedEntry]) -> Iterator[Unshared]:
    for entry in entries:
        if entry.name.startswith(".") or is_housekeeping(entry.name) or not is_utf8(entry.name):
            continue
        with suppress(OSError):
            is_folder = entry.is_dir(follow_symlinks=False)
            if _IGNORED.match(entry.name, is_folder=is_folder):
                continue
            if entry.is_file(follow_symlinks=False):
                yield Unshared(entry.name, entry.path, "file")
            elif is_folder and _has_entries(entry.path):
                yield Unshared(entry.name, entry.path, "folder")


def _has_entries(directory: str) -> bool:
    with scan_folder(directory) as entries:
        return any(not is_housekeeping(entry.name) for entry in entries)
