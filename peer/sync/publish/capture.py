"""Decides when the history store takes snapshots of the files that this device publishes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from peer.home.records import WorkingCopy
from peer.home.saved_setting import SavedSetting
from peer.manifest import Manifest
from peer.storage.eviction import ENTRIES_MAX
from peer.storage.history import BATCH_FILES, History
from peer.storage.index import Row, RowChanges, disk_bytes
from peer.storage.store import Store
from peer.storage.threads import Author, FileThreads, OnRead
from trimaran.formatting import format_size
from trimaran.tasks import TaskSet

FOREGROUND_BYTES_MAX: Final = 64 << 20  # A publish waits for this much, and for one batch of files at most.
SMALL_SHARE_BYTES_MAX: Final = FOREGROUND_BYTES_MAX
FILES_MAX: Final = ENTRIES_MAX // 2  # One version may take half of the store's entries.
BATCH_BYTES_MAX: Final = 2 << 20
# The pause after each new chunk in the background, which limits it to about 30 MB/s.
PAUSE_SECONDS: Final = 0.002
# The pause while the store has served a transfer within this time. Capturing then almost stops.
BUSY_PAUSE_SECONDS: Final = 0.5
SETTING: Final = "unfinished captures"
_AUTHOR: Final = Author("", "capture")


@dataclass(eq=False)
class Capturer:
    """Captures small changes before they are published, and the rest afterwards. This is a best effort."""

    _store: Store
    _history: History
    _file_threads: FileThreads
    _tasks: TaskSet

    def __post_init__(self) -> None:
        # The version that `capture_share` has yet to finish, by the id of its working copy. It outlasts a restart.
        self._setting = SavedSetting(
            self._store.database, SETTING, lambda: msgspec.msgpack.encode(self._unfinished)
        )
        self._unfinished: dict[int, int] = self._setting.load(dict[int, int]) or {}

    def resume(self, copies: Mapping[int, WorkingCopy]) -> None:
        """Continue the captures of `capture_share` that a restart has interrupted. `copies` are by id."""
        self._unfinished = {
            copy_id: version for copy_id, version in self._unfinished.items() if copy_id in copies
        }
        for copy_id, version in self._unfinished.items():
            self._tasks.start(self._capture_large_share(copies[copy_id], version))

    async def capture_now(self, copy: WorkingCopy, rows: RowChanges, urgent: Container[str]) -> set[str]:
        """Capture the `urgent` and the smallest files before they are published. Return the paths that have a snapshot."""
        # Without a share id, no withdrawal could find the snapshots.
        if not copy.share_id:
            return set()
        files = await asyncio.to_thread(_smallest, rows, FOREGROUND_BYTES_MAX, urgent)
        if not files:
            return set()
        return await asyncio.to_thread(self._history.capture, copy, dict(files[:BATCH_FILES]), 0)

    async def capture_share(self, copy: WorkingCopy, manifest: Manifest, version: int) -> str:
        """Capture all files of a version that `share` has just published, in the background unless it is small.

        Returns a line for the user about what is kept, which is empty for a small share.
        """

        def capture() -> None:
            self._capture_new(copy, dict(_with_content(self._rows(copy))), version, lambda _: None)

        if manifest.size_bytes <= SMALL_SHARE_BYTES_MAX and len(manifest.files) <= BATCH_FILES:
            await asyncio.to_thread(capture)
            return ""
        note = await asyncio.to_thread(self._describe_capture, manifest)
        self._unfinished[copy.id] = version
        await self._save_unfinished()
        self._tasks.start(self._capture_large_share(copy, version))
        return note

    async def _capture_large_share(self, copy: WorkingCopy, version: int) -> None:
        def capture(on_read: OnRead) -> None:
            self._capture_slowly(copy, self._rows(copy), version, on_read)

        await self._file_threads.run(capture, author=_AUTHOR)
        if self._unfinished.get(copy.id) == version:
            del self._unfinished[copy.id]
            await self._save_unfinished()

    async def _save_unfinished(self) -> None:
        self._setting.mark_changed()
        await self._setting.save()

    def _rows(self, copy: WorkingCopy) -> RowChanges:
        return dict(self._store.index.iter_rows(copy))

    def _describe_capture(self, manifest: Manifest) -> str:
        """Say whether `_capture_slowly` will take all files of a version. Blocks."""
        if len(manifest.files) > FILES_MAX:
            reason = f"has more than the {FILES_MAX:,} files that this device's history keeps"
        else:
            size_bytes = sum(disk_bytes(file.size_bytes) for file in manifest.files)
            if size_bytes <= (bytes_max := self._history.file_bytes_max()):
                return (
                    "For rollbacks, this device now copies this version into its history in the background, "
                    f"which takes up to {format_size(size_bytes)}."
                )
            reason = f"exceeds the {format_size(bytes_max)} that `history_size` and the free disk space allow for one version"
        return f"This version {reason}, so it can become unavailable when its files are overwritten. A replica prevents that."

    def capture_later(self, copy: WorkingCopy, rows: RowChanges, version: int) -> None:
        """Capture the published files that have no snapshot yet, in the background."""
        work = partial(self._capture_slowly, copy, rows, version)
        self._tasks.start(self._file_threads.run(work, author=_AUTHOR))

    def _capture_slowly(self, copy: WorkingCopy, rows: RowChanges, version: int, on_read: OnRead) -> None:
        def pause(written_bytes: int) -> None:
            on_read(written_bytes)
            if written_bytes:
                is_busy = time.monotonic() - self._store.last_read_at < BUSY_PAUSE_SECONDS
                time.sleep(BUSY_PAUSE_SECONDS if is_busy else PAUSE_SECONDS)

        smallest = _smallest(rows, self._history.file_bytes_max())
        for batch in _batches(smallest[:FILES_MAX]):
            self._capture_new(copy, batch, version, pause)

    def _capture_new(self, copy: WorkingCopy, files: dict[str, Row], version: int, on_read: OnRead) -> None:
        """Capture those of the files that have no snapshot yet. Blocks."""
        known = self._store.index.trash_with_content(copy.group, (row.content for row in files.values()))
        taken = {(row.share_id, row.content) for row in known if row.is_snapshot}
        if new := {path: row for path, row in files.items() if (copy.share_id, row.content) not in taken}:
            self._history.capture(copy, new, version, on_read)


def _batches(files: Iterable[tuple[str, Row]]) -> Iterator[dict[str, Row]]:
    """Group files into short batches, because a batch loses the files that are replaced before it ends."""
    batch: dict[str, Row] = {}
    size_bytes = 0
    for path, row in files:
        size_bytes += row.signature.size_bytes
        if batch and (len(batch) == BATCH_FILES or size_bytes > BATCH_BYTES_MAX):
            yield batch
            batch, size_bytes = {}, row.signature.size_bytes
        batch[path] = row
    if batch:
        yield batch


def _with_content(rows: RowChanges) -> list[tuple[str, Row]]:
    return [(path, row) for path, row in rows.items() if row and row.is_file and row.signature.size_bytes]


def _smallest(rows: RowChanges, total_bytes: int, urgent: Container[str] = ()) -> list[tuple[str, Row]]:
    """Return the `urgent` files and then the smallest ones, as far as they fit into `total_bytes`."""
    files = _with_content(rows)
    chosen = []
    for path, row in sorted(files, key=lambda item: (item[0] not in urgent, item[1].signature.size_bytes)):
        if (size_bytes := disk_bytes(row.signature.size_bytes)) <= total_bytes:
            chosen.append((path, row))
            total_bytes -= size_bytes
    return chosen
