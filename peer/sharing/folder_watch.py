"""The watch: publishes what changes in a send-only folder.

The system tells of changes (watchfiles), and a slow scan finds those that it misses, as on network disks. Only files that
look different are hashed. A file is published when it has been quiet for a while; a busy one keeps its last content in
the version, and does not hold back the others. A missing disk, or the loss of most of the content, waits for the user.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Final

from msgspec import Struct
from watchfiles import awatch

from cluster.api.tasks import cancel_and_wait, finish_even_if_cancelled
from peer.home.records import Copy
from peer.paths import with_folders
from peer.sharing.catalog import SharingContext
from peer.sharing.choices import SavedChoices
from peer.sharing.publisher import Publisher, got_all_files, other_version
from peer.storage.hasher import with_folder_rows
from peer.storage.index import FOLDER, Row, is_file
from peer.storage.scanner import Scan, ScannedFile
from trimaran.errors import ConflictError, TrimaranError
from trimaran.formatting import format_count, format_names, format_time
from trimaran.hints import command_line

log = logging.getLogger("trimaran.peer.sharing")
logging.getLogger("watchfiles").setLevel(logging.WARNING)

TOLD_PAUSE_SECONDS: Final = 60.0  # between scans of a copy with change notifications
PAUSE_FACTOR: Final = 50  # a pause is at least so many times as long as the scan before it
_STEP_SECONDS: Final = 0.2


class _Watched(Struct):
    """What is known of a watched copy. Times are those of the event loop."""

    scan_at: float
    first_news_at: float = math.inf  # since the last scan
    last_news_at: float = math.inf
    changes: dict[str, tuple[ScannedFile | None, float]] = {}  # by path: how it looks, and since when
    hashed: dict[str, Row] = {}  # of those changes, while the trackers or the user are waited for
    since: float | None = None  # Unix time of the oldest change that is not published
    warning: str = ""
    task: asyncio.Task[None] | None = None

    def due_at(self, settle_seconds: float) -> float:
        """Return the time of the next scan. Files that keep changing delay the others by two settle times at most."""
        if self.first_news_at == math.inf:
            return self.scan_at
        return min(self.last_news_at + settle_seconds, self.first_news_at + 2 * settle_seconds)


class FolderWatch:
    def __init__(self, context: SharingContext, publisher: Publisher) -> None:
        self._context = context
        self._catalog = context.catalog
        self._publisher = publisher
        self._settle_seconds = context.timings.settle_seconds
        self._poll_seconds = self._settle_seconds / 2  # between scans without change notifications
        self._loop = asyncio.get_running_loop()
        self._watched: dict[int, _Watched] = {}  # by the id of the copy
        self._listeners: list[asyncio.Task[None]] = []
        self._listened: dict[str, tuple[int, bool]] = {}  # by path: its inode, and whether it is a folder
        self._turns = asyncio.Semaphore(2)

    async def run(self) -> None:
        """Watch until cancelled."""
        try:
            while True:
                copies = [copy for copy in self._catalog.copies.values() if _is_watched(copy)]
                first_at = self._loop.time() + self._poll_seconds
                self._watched = {copy.id: self._watched.get(copy.id) or _Watched(first_at) for copy in copies}
                await self._listen(copies)
                for _ in range(max(5, len(copies) // 100)):
                    for copy in copies:
                        state = self._watched[copy.id]
                        if state.due_at(self._settle_seconds) <= self._loop.time() and (
                            state.task is None or state.task.done()
                        ):
                            state.task = self._context.run_in_background(self._look(copy, state))
                    await asyncio.sleep(_STEP_SECONDS)
        finally:
            await cancel_and_wait(*self._listeners)

    # --- news from the system -------------------------------------------------------------------

    async def _listen(self, copies: Sequence[Copy]) -> None:
        """Listen for exactly these copies. One that was deleted and made again is another one to the system."""
        paths = await asyncio.to_thread(_identify, copies) if copies else {}
        if paths != self._listened:
            await cancel_and_wait(*self._listeners)
            for copy in copies:
                if paths.get(copy.path) != self._listened.get(copy.path):  # it may have changed before
                    self._watched[copy.id].scan_at = self._loop.time() + 1
            self._listened = paths
            folders = [path for path, (_, is_folder) in paths.items() if is_folder]
            # Editors save a file by replacing it, which only its folder hears of.
            parents = list(
                {str(Path(path).parent) for path, (_, is_folder) in paths.items() if not is_folder}
            )
            self._listeners = [
                asyncio.create_task(self._hear(roots, recursive=roots is folders))
                for roots in (folders, parents)
                if roots
            ]

    async def _hear(self, roots: list[str], *, recursive: bool) -> None:
        try:
            async for changes in awatch(
                *roots, watch_filter=None, recursive=recursive, debounce=200, ignore_permission_denied=True
            ):
                touched: set[str] = set()
                for _, path in changes:
                    while path and path not in touched:
                        touched.add(path)
                        path = path.rpartition("/")[0]
                for copy_id, state in self._watched.items():
                    copy = self._catalog.copies.get(copy_id)
                    if copy is not None and copy.path in touched:
                        state.last_news_at = self._loop.time()
                        state.first_news_at = min(state.first_news_at, state.last_news_at)
        except (
            OSError,
            RuntimeError,
        ) as error:  # too many folders for the system, or a name that is not UTF-8
            log.warning("file system notifications are unavailable, so watched folders are polled: %s", error)

    # --- looking --------------------------------------------------------------------------------

    async def _look(self, copy: Copy, state: _Watched) -> None:
        async with self._turns:
            started_at = self._loop.time()
            news_at, state.first_news_at, state.last_news_at = (
                min(started_at, state.last_news_at),
                math.inf,
                math.inf,
            )
            code, note, state.scan_at = "unpublished", "", math.inf
            try:
                if copy.update is None:
                    note = await self._compare(copy, state, news_at)
            except TrimaranError as error:
                code = error.code
                named = f" ({format_names(error.details)})" if error.details else ""
                note = f"{error.message}{named} {error.hint}".strip()
                if error.code in ("not-shareable", "secrets"):
                    again = command_line("share", copy.path, group=copy.group.name, replace=True)
                    note += f" To pass that option, run: {again}"
                state.scan_at = self._loop.time() + self._settle_seconds
            except OSError as error:
                note = f"cannot write to the home: {error.strerror}"
            except Exception as error:  # a defect, which must not end the watch in silence
                log.exception("the file watcher of %s failed", copy.path)
                note = f"unexpected error: {error!r}"
            if note:
                ages = (self._loop.time() - since for _, since in state.changes.values())
                state.since = state.since or time.time() - max(ages, default=0.0)
                note = f"unpublished since {format_time(datetime.fromtimestamp(state.since, UTC))}: {note}"
            else:
                state.since = None
            if copy.is_watched:  # The user may have ended the watch during the scan.
                self._catalog.notes[copy.id] = (code, note) if note else ("", state.warning)
            is_told = copy.path in self._listened and not any(task.done() for task in self._listeners)
            now, pause_seconds = self._loop.time(), TOLD_PAUSE_SECONDS if is_told else self._poll_seconds
            state.scan_at = min(
                state.scan_at, now + max(pause_seconds, PAUSE_FACTOR * min(now - started_at, 10))
            )

    async def _compare(self, copy: Copy, state: _Watched, news_at: float) -> str:
        """Compare a copy with its rows, and publish what is quiet. Return what the user should know."""
        context, version = self._context, copy.version
        if not await asyncio.to_thread(os.path.exists, copy.path):
            return f"{copy.path} is gone, or its disk is not connected"
        rows = await asyncio.to_thread(context.store.index.rows, copy)
        choices = await asyncio.to_thread(SavedChoices(context.database, copy.group.name).of, copy)
        found = await self._publisher.scan(Path(copy.path), choices, rows)
        if str(found.path) != copy.path:
            return f"{copy.path} now resolves to {found.path}; to publish that, share it again"
        state.warning = " ".join(found.warnings[:1])
        changes, now = await asyncio.to_thread(_changes, found, rows), self._loop.time()
        before, state.changes = state.changes, {}
        for path, (seen, ctime_ns) in changes.items():
            is_same = path in before and before[path][0] == seen
            state.changes[path] = before[path] if is_same else (seen, _since(ctime_ns, now, news_at))
        state.hashed = {
            path: row
            for path, row in state.hashed.items()
            if state.changes.get(path) is before[path] and row.ctime_ns > 0
        }
        # After a pause of which the system has told, all is quiet, whatever the disk's clock says.
        busy = {
            path
            for path, (_, since) in state.changes.items()
            if now - min(since, news_at) < self._settle_seconds
        }
        if len(busy) < len(changes):
            quiet = [
                path
                for path, (seen, _) in changes.items()
                if seen and path not in busy and path not in state.hashed
            ]
            hasher = await self._publisher.hash(found, quiet, copy.group, copy.name, _ignore)
            busy.update(hasher.changed)
            state.hashed |= hasher.rows
            new = await asyncio.to_thread(_new_rows, found, rows, state.hashed, busy)
            if loss := await asyncio.to_thread(_loss, rows, new, found):
                again = command_line("share", copy.path, group=copy.group.name, replace=True)
                raise ConflictError(f"{loss}.", code="mass-deletion", hint=f"If this is intended: {again}")
            found.files.clear()  # its memory is needed for the manifest
            await self._publish(copy, found, new, version)
        if busy:
            state.scan_at = now + self._settle_seconds
            names = sorted(path.partition("/")[2] or path for path in busy)
            return f"{format_names(names)} {'is' if len(busy) == 1 else 'are'} still changing"
        return ""

    async def _publish(self, copy: Copy, found: Scan, rows: Mapping[str, Row], version: object) -> None:
        """`version` is the one that the copy had before it was scanned."""
        context, publisher = self._context, self._publisher
        manifest = await publisher.make_manifest(found, rows, copy.name)
        async with publisher.lock(copy.group.name, copy.name):
            is_watched = copy.id in self._catalog.copies and _is_watched(copy)
            if copy.version is not version or copy.update or not is_watched:
                return  # a command has changed the copy meanwhile
            assert copy.version is not None
            before = await asyncio.to_thread(context.store.manifest, copy.version.manifest_id)
            current = await publisher.file_in_group(copy.group.name, copy.name)
            is_same_file = current is not None and not copy.is_before(current.file_id)
            if current is None or not is_same_file or context.agent.credentials.is_former_group(*copy.group):
                raise ConflictError("The group no longer has this file.", code="conflict")
            is_same = before is not None and await asyncio.to_thread(before.has_content_of, manifest)
            has_current = current.manifest_id == copy.version.manifest_id and (got_all_files(copy) or is_same)
            if not has_current and current.manifest_id != copy.publishing:
                if is_same:  # nothing has changed here, so nothing is unpublished
                    return
                raise other_version(copy, current)
            if is_same and before is not None and current.manifest_id == before.id:
                manifest = before
            else:
                current = await publisher.publish(copy, manifest, replaces=current, is_watch=True)
                log.info("published %s/%s@%d", copy.group.name, copy.name, current.version)
            await finish_even_if_cancelled(publisher.record(copy, current, manifest, rows))


def _is_watched(copy: Copy) -> bool:
    return copy.is_watched and copy.is_source and not copy.is_removed and copy.version is not None


def _ignore(_: object) -> None:
    """Nobody waits for the watch."""


def _identify(copies: Sequence[Copy]) -> dict[str, tuple[int, bool]]:
    found = {}
    for copy in copies:
        with contextlib.suppress(OSError):
            is_folder = Path(copy.path).is_dir()
            found[copy.path] = (Path(copy.path) if is_folder else copy.folder).stat().st_ino, is_folder
    return found


def _since(ctime_ns: int, now: float, news_at: float) -> float:
    """Return when a change was made. A disk on the network may have another clock."""
    age_seconds = time.time() - ctime_ns / 1e9
    return news_at if age_seconds < 0 else now - age_seconds


def _changes(found: Scan, rows: Mapping[str, Row]) -> dict[str, tuple[ScannedFile | None, int]]:
    """Return the paths that look different: how they look, and when they changed, in nanoseconds. What is gone looks like
    None, and so does a new empty folder."""

    @cache
    def changed_ns(folder: str) -> int:
        try:
            return (found.path.parent / folder).stat().st_ctime_ns
        except OSError:
            return changed_ns(folder.rpartition("/")[0]) if folder else time.time_ns()

    changes: dict[str, tuple[ScannedFile | None, int]] = {}
    for path, seen in found.files.items():
        row = rows.get(path)
        if (
            row is None
            or row.signature != seen.signature
            or (row.ctime_ns != seen.ctime_ns and not seen.target)
        ):
            changes[path] = seen, seen.ctime_ns
    new_folders = (path for path in found.empty_folders if path not in rows or rows[path].content != FOLDER)
    for path in (*(rows.keys() - _present(found)), *new_folders):
        changes[path] = None, changed_ns(path.rpartition("/")[0])
    return changes


def _present(found: Scan) -> set[str]:
    return {
        found.path.name,
        *found.files,
        *with_folders({*(path.rpartition("/")[0] for path in found.files), *found.empty_folders}),
    }


def _new_rows(
    found: Scan, rows: Mapping[str, Row], hashed: Mapping[str, Row], busy: set[str]
) -> dict[str, Row]:
    """Return the rows of the next version. A busy path keeps its last content, unless that cannot exist beside the rest."""
    files = {path: row for path, row in rows.items() if path in found.files and row.content != FOLDER} | dict(
        hashed
    )
    present = _present(found)
    for path in busy & rows.keys() - present:
        if rows[path].content != FOLDER and not any(each in found.files for each in with_folders([path])):
            files[path] = rows[path]
    return with_folder_rows(
        files, [*found.empty_folders, *([found.path.name] if found.kind == "folder" else [])]
    )


def _loss(before: Mapping[str, Row], after: Mapping[str, Row], found: Scan) -> str:
    """Say what a new version would lose, if that is most of the files or of their bytes; else "".

    A file counts as lost if it is gone or has less than half of its size, and no other file has its content.
    """
    contents = {row.content for path, row in after.items() if path in found.files}
    files = {path: row.signature.size_bytes for path, row in before.items() if is_file(row.content)}
    lost = [
        path
        for path, size_bytes in files.items()
        if before[path].content not in contents
        and (path not in found.files or 2 * found.files[path].signature.size_bytes < size_bytes)
    ]
    if 2 * len(lost) <= len(files) and 2 * sum(files[path] for path in lost) <= sum(files.values()):
        return ""
    names = format_names(sorted(path.partition("/")[2] or path for path in lost))
    return f"most of its content is gone: {len(lost)} of {format_count(len(files), 'file')} ({names})"
