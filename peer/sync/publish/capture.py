"""Decides when the history store takes snapshots of the files that this device publishes.

A synced folder captures small changes before it publishes them, and `share` captures its version before it returns. A
background task captures the rest: the published files in the index that have no snapshot. It saves no list of its own,
so a restart continues it.
"""

from __future__ import annotations

import asyncio
import heapq
import math
import time
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from msgspec.structs import replace

from cluster.api import types as t
from peer.home.records import GroupKey, WorkingCopy
from peer.manifest import FileEntry, Manifest
from peer.sharing.offer_table import OfferState, load_offered
from peer.storage.eviction import ENTRIES_MAX
from peer.storage.history import BATCH_FILES, History, Missed, VersionToKeep
from peer.storage.rows import ContentLocation, FileStatus, Row, RowChanges, Signature, TrashRow, disk_bytes
from peer.storage.store import Store
from peer.storage.threads import Author, FileThreads, OnRead
from peer.storage.trash import Origin, as_snapshot
from peer.sync.publish.progress import ByteCount, with_progress
from trimaran.formatting import format_count, format_size
from trimaran.reports import OnProgress
from trimaran.tasks import wait_for_event

# An automatic publish waits for this much, and for one batch of files at most.
FOREGROUND_BYTES_MAX: Final = 64 << 20
FILES_MAX: Final = ENTRIES_MAX // 2  # An automatic version may take half of the store's entries.
# While the store has served a transfer within `BUSY_SECONDS`, copying pauses after each step. It goes on at 8 MB/s.
BUSY_SECONDS: Final = 2.0
PAUSE_SECONDS: Final = 0.25
STEP_BYTES: Final = 2 << 20
COMMAND_PAUSE_SECONDS_MAX: Final = 10.0  # A command then copies at full speed, because its user is waiting.
# Files that did not fit are tried again after this many times the duration of the attempt, within these limits.
RETRY_FACTOR: Final = 1000
RETRY_SECONDS_MAX: Final = 6 * 3600.0
_FILE_COST_BYTES: Final = 64 << 10  # Copying a file takes as long as copying this many bytes more.
_AUTHOR: Final = Author("", "capture")
_REMEDY: Final = "Free some disk space, raise `history_size`, or add a replica."


def versions_to_keep(store: Store, user: str) -> list[VersionToKeep]:
    """Return the offered versions that are pinned for a tag, or that `user` shared by hand, newest first. Blocks."""
    found = []
    # All users of a home share its history store.
    owners = store.database.read("SELECT DISTINCT user FROM held", ())
    for offer in (offer for (owner,) in owners for offer in load_offered(store.database, owner)):
        by_hand = [one.version_id for one in offer.versions if one.shared_by == user and not one.is_automatic]
        if offer.is_pinned or (by_hand and offer.state is not OfferState.REMOVED):
            version = VersionToKeep(offer.group, offer.share_id, offer.manifest_id, offer.is_pinned)
            found.append((max(by_hand, default=0), version))
    return [version for _, version in sorted(found, reverse=True)]


@dataclass(eq=False)
class Capturer:
    """Use only from the event loop."""

    _store: Store
    _history: History
    _file_threads: FileThreads
    _retry_seconds_min: float

    def __post_init__(self) -> None:
        # The work of `run`, by the id of a working copy: some of its paths, or None for all of them.
        self._due: dict[int, set[str] | None] = {}
        self._has_work = asyncio.Event()
        self._retry_at: dict[int, float] = {}  # Monotonic times, by the id of a working copy.
        self._no_room_bytes: dict[int, int] = {}  # By the id of a working copy.
        self._running: set[ByteCount] = set()

    @property
    def pending_bytes(self) -> int:
        """How much the running captures have yet to copy."""
        return sum(max(0, count.size_bytes - count.done_bytes) for count in self._running)

    @property
    def no_room_bytes(self) -> int:
        """The size of the published files that have no snapshot, because the store had no room for them."""
        return sum(size for copy_id, size in self._no_room_bytes.items() if copy_id in self._store.copies)

    # --- Before an automatic publish ---

    async def capture_now(self, copy: WorkingCopy, rows: RowChanges, urgent: Container[str]) -> set[str]:
        """Capture the `urgent` and the smallest files before they are published. Return the paths that have a snapshot."""

        def capture() -> set[str]:
            files = dict(_smallest(_with_content(rows.items()), FOREGROUND_BYTES_MAX, urgent)[:BATCH_FILES])
            places = {
                row.content: [ContentLocation(copy.id, path, FileStatus.CHANGED, None, row.is_dereferenced)]
                for path, row in files.items()
            }
            missed = self._history.capture(self.snapshots(copy, 0, as_entries(files.items())), places=places)
            lost = {row.content for row in (*missed.no_room, *missed.unreadable)}
            return {path for path, row in files.items() if row.content not in lost}

        # Without a share id, no withdrawal could find the snapshots.
        return await asyncio.to_thread(capture) if copy.share_id and rows else set()

    def snapshots(self, of: WorkingCopy, version: int, files: Iterable[FileEntry]) -> list[TrashRow]:
        return _snapshots(Origin(of.group, of.share_id, of.name, self._store.home.folder, version), files)

    # --- For a command ---

    async def capture_version(
        self,
        group: GroupKey,
        version: t.FileView,
        manifest: Manifest,
        top: str,
        on_progress: OnProgress,
        only: Container[bytes] | None = None,
    ) -> Missed:
        """Capture the files of a version, or `only` those with these hashes. `top` is its name on the disk."""
        origin = Origin(group, version.share_id, version.name, self._store.home.folder, version.version)
        count = ByteCount()

        def capture(on_read: OnRead) -> Missed:
            blocked = self._store.withdrawn_from(group, version.share_id).blocked_hashes(manifest)
            wanted = (
                file
                for file in manifest.files
                if file.file_hash not in blocked and (only is None or file.file_hash in only)
            )
            lacking = self._history.lacking(group, version.share_id, wanted)
            rows = _snapshots(
                origin, (replace(file, path=f"{top}/{file.path}".rstrip("/")) for file in lacking)
            )
            return self.capture_yielding(rows, count, on_read, COMMAND_PAUSE_SECONDS_MAX)

        work = self._run_counted(capture, count, author=None)
        describe = partial(count.progress, group.name, version.name, message="copying into the history")
        return await with_progress(work, describe, on_progress)

    async def capture_share(self, copy: WorkingCopy, on_progress: OnProgress) -> str:
        """Capture the version that `share` has just published. Return a warning unless all of it is kept."""
        # A send link has no group, and no other version.
        if copy.base is None or not copy.group.name:
            return ""
        if (manifest := await asyncio.to_thread(self._store.manifest, copy.base.manifest_id)) is None:
            return ""
        missed = await self.capture_version(copy.group, copy.base, manifest, copy.top, on_progress)
        self._note_no_room(copy.id, _size_of(missed.no_room), self._retry_seconds_min)
        if missed.unreadable:
            others = len(missed.unreadable) - 1
            return (
                f"{missed.unreadable[0].path}{f' and {format_count(others, "other file")}' if others else ''} changed "
                "before it was copied into the history, so this version is incomplete on this device. Share it again."
            )
        if missed.no_room:
            return (
                f"This device's history has no room for {format_size(_size_of(missed.no_room))} of this version, so it "
                f"can become unavailable when its files are overwritten. {_REMEDY}"
            )
        return ""

    def capture_yielding(
        self, rows: list[TrashRow], count: ByteCount, on_read: OnRead, pause_seconds_max: float
    ) -> Missed:
        """Take snapshots, and pause for transfers, which compete for the processor and the disk. Blocks."""
        count.size_bytes, unpaused_bytes = _size_of(rows), 0
        is_large = count.size_bytes + len(rows) * _FILE_COST_BYTES > FOREGROUND_BYTES_MAX

        def is_busy() -> bool:
            return time.monotonic() - self._store.last_read_at < BUSY_SECONDS

        def pause(size_bytes: int) -> None:
            nonlocal unpaused_bytes, pause_seconds_max
            on_read(size_bytes)
            unpaused_bytes += size_bytes + _FILE_COST_BYTES
            if is_busy() and unpaused_bytes >= STEP_BYTES and pause_seconds_max > 0:
                unpaused_bytes, pause_seconds_max = 0, pause_seconds_max - PAUSE_SECONDS
                time.sleep(PAUSE_SECONDS)

        # Even preparing a large copy would delay the receivers, whose first requests arrive within one pause.
        for _ in range(int(COMMAND_PAUSE_SECONDS_MAX / PAUSE_SECONDS)) if is_large else ():
            on_read(0)
            pause_seconds_max -= PAUSE_SECONDS
            time.sleep(PAUSE_SECONDS)
            if not is_busy():
                break
        return self._history.capture(rows, pause) if rows else Missed([], [])

    async def _run_counted[T](
        self, work: Callable[[OnRead], T], count: ByteCount, *, author: Author | None
    ) -> T:
        self._running.add(count)
        try:
            return await self._file_threads.run(work, count.add, author=author)
        finally:
            self._running.remove(count)

    # --- In the background ---

    def capture_later(self, copy: WorkingCopy, paths: Iterable[str] | None = None) -> None:
        """Have `run` capture the published files of a working copy, or only those at these paths."""
        if paths is None:
            self._due[copy.id] = None
        elif (due := self._due.setdefault(copy.id, set())) is not None:
            due.update(paths)
        self._has_work.set()

    async def run(self) -> None:
        """Capture the published files that have no snapshot, until cancelled."""
        self._due = dict.fromkeys(self._store.copies)
        while True:
            self._has_work.clear()
            for copy_id, retry_at in list(self._retry_at.items()):
                if retry_at <= time.monotonic():
                    self._due[copy_id] = None
                    del self._retry_at[copy_id]
            while self._due:
                copy_id = next(iter(self._due))
                paths = self._due.pop(copy_id)
                if (copy := self._store.copies.get(copy_id)) and copy.group.name and not copy.is_removed:
                    await self._catch_up(copy, paths)
            next_at = min(self._retry_at.values(), default=math.inf)
            await wait_for_event(self._has_work, min(next_at - time.monotonic(), RETRY_SECONDS_MAX))

    async def _catch_up(self, copy: WorkingCopy, paths: set[str] | None) -> None:
        count, started_at = ByteCount(), time.monotonic()
        work = partial(self._capture_published, copy, paths, count)
        no_room_bytes = await self._run_counted(work, count, author=_AUTHOR)
        if paths is not None:
            no_room_bytes += self._no_room_bytes.get(copy.id, 0)
        self._note_no_room(copy.id, no_room_bytes, RETRY_FACTOR * (time.monotonic() - started_at))

    def _note_no_room(self, copy_id: int, size_bytes: int, retry_seconds: float) -> None:
        self._no_room_bytes[copy_id] = size_bytes
        if size_bytes:
            seconds = min(max(retry_seconds, self._retry_seconds_min), RETRY_SECONDS_MAX)
            self._retry_at.setdefault(copy_id, time.monotonic() + seconds)
            self._has_work.set()

    def _capture_published(
        self, copy: WorkingCopy, paths: set[str] | None, count: ByteCount, on_read: OnRead
    ) -> int:
        """Capture published files that have no snapshot, and return the size of those that do not fit. Blocks."""
        if (base := copy.base) is None:
            return 0
        index, lacking_bytes = self._store.index, 0

        def lacking() -> Iterator[FileEntry]:
            nonlocal lacking_bytes
            found = index.published_files(copy) if paths is None else index.rows_at(copy, paths)
            for file in self._history.lacking(copy.group, copy.share_id, as_entries(found)):
                on_read(0)
                lacking_bytes += file.size_bytes
                yield file

        files = lacking()
        chosen = (
            heapq.nsmallest(FILES_MAX, files, key=lambda file: file.size_bytes)
            if base.is_automatic
            else files
        )
        rows = self.snapshots(copy, base.version, chosen)
        missed = self.capture_yielding(rows, count, on_read, math.inf)
        return lacking_bytes - _size_of(rows) + _size_of(missed.no_room)


def _snapshots(origin: Origin, files: Iterable[FileEntry]) -> list[TrashRow]:
    """Return new entries for files whose paths start with the working copy's name."""
    return [
        as_snapshot(origin.entry(file.path, Signature(file.size_bytes, file.mtime_ns, 0)), file.file_hash)
        for file in files
    ]


def as_entries(rows: Iterable[tuple[str, Row]]) -> Iterator[FileEntry]:
    for path, row in _with_content(rows):
        yield FileEntry(path, row.signature.size_bytes, row.content, mtime_ns=row.signature.mtime_ns)


def _size_of(rows: Iterable[TrashRow]) -> int:
    return sum(row.size_bytes for row in rows)


def _with_content(rows: Iterable[tuple[str, Row | None]]) -> Iterator[tuple[str, Row]]:
    return ((path, row) for path, row in rows if row and row.is_file and row.signature.size_bytes)


def _smallest(
    files: Iterable[tuple[str, Row]], total_bytes: int, urgent: Container[str]
) -> list[tuple[str, Row]]:
    """Return the `urgent` files and then the smallest ones, as far as they fit into `total_bytes`."""
    chosen = []
    for path, row in sorted(files, key=lambda item: (item[0] not in urgent, item[1].signature.size_bytes)):
        if (size_bytes := disk_bytes(row.signature.size_bytes)) <= total_bytes:
            chosen.append((path, row))
            total_bytes -= size_bytes
    return chosen
