"""Takes *spare* snapshots: those of the files that a two-way folder has received.

A save destroys the old bytes, and without them the first edit of a file could not be sent as a delta. Spare snapshots
use only what is left of the history store's budget, and are the first to be evicted.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from msgspec.structs import replace

from peer.compression import may_shrink
from peer.home.records import WorkingCopy
from peer.manifest import FileEntry
from peer.storage.eviction import ENTRIES_MAX
from peer.storage.history import History
from peer.storage.rows import RowChanges, disk_bytes
from peer.storage.store import Store
from peer.storage.threads import Author, FileThreads, OnRead
from peer.sync.publish.capture import Capturer, as_entries
from peer.sync.publish.progress import ByteCount
from peer.sync.state.copies import WorkingCopies
from trimaran.chunks import ChunkListError
from trimaran.tasks import wait_for_event

FILE_BYTES_MIN: Final = 16 << 10  # A smaller file costs little more to send than its request.
# Nothing records which files do not compress, so a start looks only at this many. It prefers recently modified ones.
FILES_AT_START_MAX: Final = 2_000
_AUTHOR: Final = Author("", "spare snapshots")


@dataclass(eq=False)
class SpareSnapshots:
    """Use only from the event loop."""

    _store: Store
    _history: History
    _copies: WorkingCopies
    _capturer: Capturer
    _file_threads: FileThreads

    def __post_init__(self) -> None:
        # The id of a working copy with some of its paths, or None for all of them.
        self._due: deque[tuple[int, list[str] | None]] = deque()
        self._has_work = asyncio.Event()

    def take_later(self, copy: WorkingCopy, rows: RowChanges) -> None:
        """Have `run` look at the files that have just arrived."""
        if paths := [
            path for path, row in rows.items() if row and row.signature.size_bytes >= FILE_BYTES_MIN
        ]:
            self._due.append((copy.id, paths))
            self._has_work.set()

    async def run(self) -> None:
        self._due.extend((live.copy.id, None) for live in self._copies)
        while True:
            if not self._due:
                self._has_work.clear()
                await wait_for_event(self._has_work)
            copy_id, paths = self._due.popleft()
            live = self._copies.by_id.get(copy_id)
            if live and live.synced_folder and live.synced_folder.is_two_way and not live.copy.is_removed:
                await self._file_threads.run(partial(self._take, live.copy, paths), author=_AUTHOR)

    def _take(self, copy: WorkingCopy, paths: list[str] | None, on_read: OnRead) -> None:
        index, spare_bytes = self._store.index, self._history.spare_bytes()
        if copy.base is None or spare_bytes < FILE_BYTES_MIN:
            return
        rows = index.received_files(copy, FILE_BYTES_MIN) if paths is None else index.rows_at(copy, paths)
        large = (file for file in as_entries(rows) if file.size_bytes >= FILE_BYTES_MIN)
        lacking = self._history.lacking(copy.group, copy.share_id, large)
        count = FILES_AT_START_MAX if paths is None else ENTRIES_MAX // 2
        chosen, file_bytes_max = [], self._history.file_bytes_max()
        for file in heapq.nlargest(count, lacking, key=lambda file: file.mtime_ns):
            on_read(0)
            size_bytes = disk_bytes(file.size_bytes)
            if size_bytes <= min(spare_bytes, file_bytes_max) and self._compresses(copy, file):
                chosen.append(file)
                spare_bytes -= size_bytes
        snapshots = self._capturer.snapshots(copy, copy.base.version, chosen)
        spare = [replace(row, is_spare=True) for row in snapshots]
        self._capturer.capture_yielding(spare, ByteCount(), on_read, math.inf)

    def _compresses(self, copy: WorkingCopy, file: FileEntry) -> bool:
        start = (file.size_bytes - FILE_BYTES_MIN) // 2
        with suppress(ChunkListError):
            if sample := self._store.read_range(copy.group, file, start, start + FILE_BYTES_MIN):
                return may_shrink(sample)
        return False
