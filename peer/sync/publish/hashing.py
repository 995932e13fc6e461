"""Hashes local files, and builds manifests from the results."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from peer.home.records import FolderConfig, WorkingCopy
from peer.manifest import BusyPath, Kind, Manifest, ManifestError
from peer.paths import outermost_paths
from peer.storage.hasher import Hasher
from peer.storage.plan import FOLDER_ROW
from peer.storage.rows import ContentScope, FileStatus, Row, RowChanges
from peer.storage.store import Store
from peer.storage.threads import FileThreads
from peer.storage.tree_walk import Scan, ScannedFile, ScanOptions, raise_for_issues
from peer.sync.planning import next_version
from peer.sync.planning.next_version import Tree
from peer.sync.privacy.guard import GetManifest, PrivacyGuard
from peer.sync.privacy.scan_options import saved_scan_options
from peer.sync.publish.capture import Capturer
from peer.sync.publish.progress import ByteCount, with_progress
from peer.sync.state.live_copy import LiveCopy
from trimaran.errors import ConflictError, DeniedError, UsageError
from trimaran.reports import Progress

_CORES: Final = os.cpu_count() or 1


@dataclass(eq=False)
class Hashing:
    _store: Store
    _capturer: Capturer
    _file_threads: FileThreads
    guard: PrivacyGuard

    async def hash_whole_copy(
        self, live: LiveCopy, found: Scan, options: ScanOptions, head: GetManifest
    ) -> tuple[Tree, RowChanges, dict[str, Row]]:
        """Hash every file of a scan, reporting progress, and return the tree, its rows, and `Verdict.readmitted`.

        Raises `TrimaranError` if a file cannot be read, changes meanwhile, or must stay on this device.
        """
        copy = live.copy
        hasher = await asyncio.to_thread(Hasher, found, found.files, copy.group, self._store.index)

        def describe(seconds: float) -> Progress:
            return ByteCount(hasher.size_bytes, hasher.done_bytes).progress(
                copy.group.name, copy.name, seconds
            )

        def notify(progress: Progress) -> None:
            for listener in live.listeners:
                listener(progress)

        await with_progress(hasher.run(self._file_threads, _CORES), describe, notify)
        found.issues = hasher.issues
        raise_for_issues(found)
        if hasher.changed:
            raise ConflictError(
                f"{copy.parent / hasher.changed[0]} changed while it was being read; nothing was shared.",
                code="source-changed",
                hint="Share it again while nothing writes to it, or skip it with --exclude.",
            )
        found.issues, readmitted = await self.guard.check(live, hasher.rows, options, head)
        raise_for_issues(found)
        found.files.clear()  # A large share needs this memory for its manifest.
        hasher.rows |= dict.fromkeys(found.folders, FOLDER_ROW)
        tree, rows = await asyncio.to_thread(next_version.apply_changes, {}, {}, hasher.rows)
        return tree, rows, readmitted

    async def hash_files(self, live: LiveCopy, files: dict[str, ScannedFile]) -> dict[str, Row]:
        """Return the rows of these files, except for those that are unreadable or have changed since their scan."""
        hasher = Hasher(
            Scan(Path(live.copy.path), "folder", files), files, live.copy.group, self._store.index
        )
        await hasher.run(self._file_threads, _CORES)
        return hasher.rows

    async def hash_changes(self, live: LiveCopy, folder: FolderConfig) -> RowChanges:
        """Return the new rows of the settled changes. Held files, and those that change while they are read, are left out."""
        copy, local, observation = live.copy, live.local, live.local.observation
        settled = {path: observation.changes[path] for path in local.disk.changes}
        files = {path: change for path, change in settled.items() if isinstance(change, ScannedFile)}
        # A ctime of -1 means that the file was too young for its timestamps to prove that it is unchanged.
        hashes = {
            path: (seen, row)
            for path, (seen, row) in local.hashes.items()
            if files.get(path) == seen and row.ctime_ns > 0
        }
        deleted = [path for path, change in settled.items() if change is None]
        old_rows = await asyncio.to_thread(self._store.index.rows_around, copy, outermost_paths(deleted))
        deleted_rows = [old_rows[path] for path in deleted if path in old_rows]
        hashes |= _moved_files(files, deleted_rows)
        found = Scan(Path(copy.path), "folder", files)
        hasher = Hasher(found, files.keys() - hashes.keys(), copy.group, self._store.index)
        await hasher.run(self._file_threads, _CORES)

        async def base() -> Manifest | None:
            return await asyncio.to_thread(self._store.manifest, copy.base.manifest_id) if copy.base else None

        options = await asyncio.to_thread(saved_scan_options, self._store, copy, folder)
        rows = {path: row for path, (_, row) in hashes.items()} | hasher.rows
        verdict = await self.guard.check(live, rows, options, base)
        await self.guard.readmit(live, verdict.readmitted)
        for path in verdict.held:
            hashes.pop(path, None)
            hasher.rows.pop(path, None)

        # A file that never settles is overwritten before any peer can fetch it, so it is published only from a
        # snapshot.
        unsettled = local.unsettled & hasher.rows.keys()
        moved = {row.content for row in deleted_rows}
        edited: RowChanges = {
            path: row for path, row in hasher.rows.items() if row.content not in moved or path in unsettled
        }
        preserved = await self._capturer.capture_now(copy, edited, urgent=unsettled)
        local.restart_timeouts((unsettled - preserved).union(hasher.changed), time.monotonic())
        hashes |= {
            path: (files[path], row)
            for path, row in hasher.rows.items()
            if path in preserved or path not in unsettled
        }
        local.hashes = hashes

        waiting = observation.sources_of(files.keys() - hashes.keys())
        changes: RowChanges = {
            path: change
            for path, change in settled.items()
            if not isinstance(change, ScannedFile) and path not in waiting
        }
        if hasher.issues and not hashes and not changes:
            path, issue = min(hasher.issues.items())
            raise DeniedError(f"{path}: {issue.message}", code=issue.code)
        changes |= {path: row for path, (_, row) in hashes.items()}
        # The guards look these paths up in manifests, which is far faster in this order.
        return await asyncio.to_thread(lambda: {path: changes[path] for path in sorted(changes)})


def _moved_files(
    files: Mapping[str, ScannedFile], deleted: Iterable[Row]
) -> dict[str, tuple[ScannedFile, Row]]:
    """Return the files that have moved with their directory, each with its new row.

    Such a move keeps a file's ctime, which proves that neither an edit nor a reused inode hides behind its signature.
    """
    known = {
        (row.signature, row.ctime_ns): row
        for row in deleted
        if row.ctime_ns > 0 and row.scope is ContentScope.GROUP
    }
    return {
        path: (
            seen,
            replace(
                row,
                status=FileStatus.UNCHANGED,
                executable=seen.executable,
                is_dereferenced=seen.is_dereferenced,
            ),
        )
        for path, seen in files.items()
        if (row := known.get((seen.signature, seen.ctime_ns)))
    }


def build_manifest(copy: WorkingCopy, tree: Tree, busy: Iterable[BusyPath] = ()) -> Manifest:
    """Build the manifest of a tree. Raises `UsageError` if receivers would reject it."""
    kind: Kind = "folder" if tree[copy.top].is_folder else "file"
    return shareable(copy, lambda: next_version.manifest_from_tree(kind, tree, busy))


def shareable(copy: WorkingCopy, build: Callable[[], Manifest]) -> Manifest:
    """Return the result of `build`. Raises `UsageError` if receivers would reject it."""
    try:
        manifest = build()
        manifest.expanded_bytes(copy.name)
    except ManifestError as error:
        raise UsageError(
            f"{str(Path(copy.path, error.path or ''))!r} cannot be shared: {error.reason}.",
            code="not-shareable",
            hint="Share it in parts, or skip some files with --exclude. Nothing was shared.",
        ) from error
    return manifest
