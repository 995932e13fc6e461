"""The write side of the journal: a write-ahead log with group commit.

`Journal` passes every change to `JournalWriter`, which encodes it into a buffer and assigns it the next
LSN. `flush` hands the buffer to the sync thread as one batch. When the batch has been written and
synced, `synced_lsn` advances and the waiting callbacks run. The next batch accumulates in the meantime,
and the event loop never touches the disk.

If the disk is full, `disk_full` is set, and the batch stays in memory and is retried every second. A failed
fsync is fatal, because the contents of the disk are unknown afterwards: `on_fatal` is called once, and
`synced_lsn` never advances again.

Each batch starts with a mark, which recovery takes as proof that everything before it was durable. A batch
must therefore never be written before the previous one is synced.
"""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple
from zlib import crc32

from cluster.raft.disk import Disk, DiskFullError, File
from cluster.raft.runtime import Runtime
from cluster.raft.storage import journal_recovery
from cluster.raft.storage.journal_format import (
    ENTRY,
    ENTRY_PAYLOAD,
    ENTRY_REST,
    SALT_BYTES,
    Identity,
    IndexRange,
    Segment,
    SegmentHeader,
    encode_mark,
    encode_reset,
    encode_term,
    encode_truncate,
    segment_name,
)
from cluster.raft.storage.journal_recovery import RecoveredJournal

SEGMENT_BYTES = 16 * 1024 * 1024


class SyncFailedError(OSError):
    """An fsync failed. The data may be lost, even if a later fsync succeeds."""


@dataclass(slots=True, eq=False)
class _Batch:
    """The records that the sync thread writes with one fsync."""

    data: bytearray
    last_lsn: int
    last_index: int  # Lowered if the log is truncated below this index before the batch is synced.
    segment_number: int
    file: File  # The segment to append to. Replaced with the new segment once `header` is written.
    header: SegmentHeader | None  # Set if the batch starts a new segment.
    on_disk: bool = False  # Set by the sync thread.
    seconds: float = 0.0  # The duration of the write and fsync. Set by the sync thread.


class _LogState(NamedTuple):
    """The journal's state between two records. The fields are in the order of `SegmentHeader`."""

    lsn: int
    checksum: int
    next_index: int
    term: int
    voted_for: str | None


class _Removable(NamedTuple):
    lsn: int  # The file may be deleted once this LSN is durable.
    segment_name: str


class JournalWriter:
    """Makes the changes to one `Journal` durable. Call all public methods on the event loop's thread."""

    def __init__(
        self,
        disk: Disk,
        runtime: Runtime,
        identity: Identity,
        recovered: RecoveredJournal,
        *,
        segment_bytes: int,
        on_fatal: Callable[[str], None],
        on_disk_full: Callable[[bool], None],
    ) -> None:
        self.disk = disk
        self._now = runtime.now
        self._syncer = runtime.syncer
        self._random = runtime.random
        self._identity = identity
        self._segment_bytes = segment_bytes
        self._on_fatal = on_fatal
        self._on_disk_full = on_disk_full
        self.on_written: Callable[[float], None] | None = None
        """Called after each batch with the duration of its write and fsync, in seconds."""

        replay = recovered.replay
        # The state after the last record, including the records that are still buffered.
        self.next_index = replay.next_index  # 0 if the next entry may have any index.
        self.term = replay.term
        self.voted_for = replay.voted_for
        self.commit_hint = replay.commit_hint
        self.last_lsn = replay.lsn
        self.term_lsn = replay.lsn  # Once this LSN is durable, so are the term and the vote.
        # The last durable record and entry. A truncation lowers the index, but never the LSN.
        self.synced_lsn = replay.lsn
        self.synced_index = self._last_index
        self.disk_full = False

        self._checksum = replay.checksum  # The last record's checksum, which seeds the next.
        self._segments = recovered.segments
        self._salt = recovered.salt
        self._file = recovered.file
        # The newest segment that is durable. During a rollover, `_segments` already lists the next one.
        self._last_stored_segment = self._segments[-1].number
        self._buffer = bytearray()  # The encoded records for the next batch.
        self._buffer_entries = IndexRange()  # The log entries in `_buffer`.
        self._buffer_start = self._state()  # The state before the first record in `_buffer`.
        # The batch that is being written, or is waiting for disk space.
        self._batch: _Batch | None = None
        self._is_writing = False  # Whether the sync thread has `_batch`. False while it waits for space.
        self._is_sealed = False  # Whether the latest batch is only a mark; see `retry_or_seal`.
        self._last_truncation = 0  # The LSN of the last record that truncated the log.
        self._removable: deque[_Removable] = deque()
        # A min-heap of (LSN, tie-breaker, callback).
        self._callbacks: list[tuple[int, int, Callable[[], None]]] = []
        self._callback_numbers = itertools.count()
        self._has_failed = False
        self._is_closed = False

    # --- records ----------------------------------------------------------------------------------------------

    def record_entry(self, command: bytes, index: int, term: int) -> None:
        # The encoding is inlined because this is the journal's hot path.
        rest = ENTRY_REST.pack(len(command) + ENTRY_PAYLOAD.size, ENTRY, index, term)
        self._checksum = checksum = crc32(command, crc32(rest, self._checksum))
        buffer = self._buffer
        buffer += checksum.to_bytes(4, "little")
        buffer += rest
        buffer += command
        self.next_index = index + 1
        self.last_lsn += 1
        entries = self._buffer_entries
        entries.first = entries.first or index
        entries.last = index

    def record_term(self, term: int, voted_for: str | None) -> None:
        assert term >= self.term, f"term {term} cannot follow term {self.term}"
        self.term, self.voted_for = term, voted_for
        self._record(encode_term(term, voted_for, self._checksum))
        self.term_lsn = self.last_lsn

    def record_truncate(self, index: int) -> None:
        """Record a truncation from `index` onwards. With 0, the log is cleared and may continue at any index."""
        self._record(encode_truncate(index, self._checksum))
        self._remove_entries(index)
        self.next_index = index

    def record_reset(self, index: int, term: int) -> None:
        """Record a reset to the single entry (index, term). Older segments are deleted once it is durable."""
        self._record(encode_reset(index, term, self._checksum))
        self._remove_entries(0)  # Index 0 removes all entries.
        self.next_index = index + 1
        self._buffer_entries.extend(index, index)
        self.when_synced(self.last_lsn, lambda: self.remove_segments(index))

    def _record(self, encoded: tuple[bytes, int]) -> None:
        record, self._checksum = encoded
        self._buffer += record
        self.last_lsn += 1

    def _remove_entries(self, index: int) -> None:
        """Drop the entries from `index` onwards from the bookkeeping, so that they no longer count as synced."""
        self._last_truncation = self.last_lsn
        below = max(index - 1, 0)
        for segment in self._segments:
            segment.entries.truncate(index)
        self._buffer_entries.truncate(index)
        self.synced_index = min(self.synced_index, below)
        if self._batch is not None:
            self._batch.last_index = min(self._batch.last_index, below)

    @property
    def _last_index(self) -> int:
        return max(self.next_index - 1, 0)

    # --- syncing ----------------------------------------------------------------------------------------------

    def flush(self) -> None:
        if self._buffer and self._batch is None:
            self._begin_batch()

    def when_synced(self, lsn: int, callback: Callable[[], None]) -> None:
        if lsn <= self.synced_lsn:
            callback()
        else:
            heapq.heappush(self._callbacks, (lsn, next(self._callback_numbers), callback))

    def retry_or_seal(self) -> None:
        """Retry a batch that hit a full disk, flush the buffer, or seal an idle journal. Called every second.

        Sealing writes a mark after the last record, so that corruption of that record cannot be mistaken for
        a torn write.
        """
        if self._has_failed or self._is_closed:
            return
        if self._batch is not None:
            if not self._is_writing:
                self._submit(self._batch)
        elif self._buffer:
            self.flush()
        elif not self._is_sealed and self.synced_lsn:
            self._begin_batch()

    def close(self) -> None:
        """Write the buffered records if possible, and close the file. Does not wait, and ignores errors.

        Losing these records is safe, because they were never reported as synced.
        """
        if self._is_closed:
            return
        self._is_closed = True
        pending = self._batch
        final_batch = None
        if pending is None and not self._has_failed and (self._buffer or not self._is_sealed):
            final_batch = self._next_batch()
        unbatched = bytes(self._buffer)  # The records that were buffered behind `pending`.

        def finish() -> None:
            # The sync thread works in order, so the write of `pending` has succeeded or failed by now.
            file = self._file if pending is None else pending.file
            if final_batch is not None:
                self._write(final_batch)
                file = final_batch.file
            elif pending is not None and pending.on_disk and unbatched:
                # These records have no mark of their own, so recovery treats them as part of the previous
                # batch, which is already durable.
                file.append(unbatched)
                file.sync()
            file.close()

        self._syncer.submit(finish, lambda _outcome: None)

    def _state(self) -> _LogState:
        return _LogState(self.last_lsn, self._checksum, self.next_index, self.term, self.voted_for)

    def _next_batch(self) -> _Batch:
        """Turn the buffer into a batch, rolling over to a new segment if the current segment is full."""
        previous_lsn = self._buffer_start.lsn
        # Limit the hint to durable entries, because it must stay valid even if this batch is torn.
        commit_hint = min(self.commit_hint, self.synced_index)
        header = None
        segment = self._segments[-1]
        if segment.size_bytes >= self._segment_bytes:
            segment = Segment(segment.number + 1, 0)
            self._segments.append(segment)
            self._salt = self._random.randbytes(SALT_BYTES)
            node_id, cluster_id = self._identity.node_id, self._identity.cluster_id
            header = SegmentHeader(
                segment.number, node_id, cluster_id, self._salt, *self._buffer_start, commit_hint
            )
        data = self._buffer
        data[:0] = encode_mark(self._salt, previous_lsn + 1, commit_hint)  # Prepends the mark.
        self._is_sealed = self.last_lsn == previous_lsn  # The buffer had no records.
        segment.size_bytes += len(data)
        segment.entries.extend(self._buffer_entries.first, self._buffer_entries.last)
        self._buffer = bytearray()
        self._buffer_entries = IndexRange()
        self._buffer_start = self._state()
        return _Batch(data, self.last_lsn, self._last_index, segment.number, self._file, header)

    def _begin_batch(self) -> None:
        if not self._has_failed and not self._is_closed:
            self._batch = self._next_batch()
            self._submit(self._batch)

    def _submit(self, batch: _Batch) -> None:
        self._is_writing = True
        self._syncer.submit(lambda: self._write(batch), lambda outcome: self._finish_batch(batch, outcome))

    def _write(self, batch: _Batch) -> None:
        """Write and sync a batch. Runs on the sync thread."""
        started = self._now()
        if batch.header is None:
            batch.file.append(batch.data)
            _sync(batch.file)
        else:
            previous = batch.file
            batch.file = journal_recovery.create_segment(self.disk, batch.header, batch.data)
            previous.close()
        batch.seconds = self._now() - started
        batch.on_disk = True

    def _finish_batch(self, batch: _Batch, outcome: OSError | None) -> None:
        self._is_writing = False
        if self._has_failed:
            return
        if isinstance(outcome, DiskFullError):
            self._set_disk_full(True)
            return
        if outcome is not None:
            self._fail(outcome)
            return
        self._file = batch.file
        self._last_stored_segment = batch.segment_number
        self._batch = None
        self.synced_lsn = batch.last_lsn
        self.synced_index = batch.last_index
        if self.on_written is not None:
            self.on_written(batch.seconds)
        self._set_disk_full(False)
        if self._buffer:
            self._begin_batch()
        self._remove_files()
        while self._callbacks:
            lsn, _, callback = self._callbacks[0]
            if lsn > self.synced_lsn:
                break
            heapq.heappop(self._callbacks)
            callback()

    def _set_disk_full(self, full: bool) -> None:
        if full != self.disk_full:
            self.disk_full = full
            self._on_disk_full(full)

    def _fail(self, error: OSError) -> None:
        self._has_failed = True
        self._callbacks.clear()
        self._on_fatal(
            f"The disk failed while writing the journal ({segment_name(self._segments[-1].number)}: "
            f"{error.strerror or error}). Acknowledged writes are safe, but this node cannot continue."
        )

    # --- segments ---------------------------------------------------------------------------------------------

    @property
    def size_bytes(self) -> int:
        return sum(segment.size_bytes for segment in self._segments) + len(self._buffer)

    @property
    def first_stored_index(self) -> int:
        """The lowest index in any segment; 0 if no segment contains an entry."""
        return next((segment.entries.first for segment in self._segments if segment.entries.first), 0)

    def remove_segments(self, index: int, keep_tail_bytes: int = 0) -> None:
        """Delete the oldest segments that contain only entries before `index`, keeping at least `keep_tail_bytes`.

        The files are deleted only after the latest truncation record is durable. The last segment on disk is
        always kept. This also works on a full disk, where it frees space.
        """
        remaining = sum(segment.size_bytes for segment in self._segments)
        count = 0
        for segment in self._segments:
            remaining -= segment.size_bytes
            if (
                segment.number >= self._last_stored_segment
                or segment.entries.last >= index
                or remaining < keep_tail_bytes
            ):
                break
            count += 1
        if not count:
            return
        # Delete oldest first, so that the remaining segments are still consecutive after a crash.
        for segment in self._segments[:count]:
            self._removable.append(_Removable(self._last_truncation, segment_name(segment.number)))
        del self._segments[:count]
        self._remove_files()

    def _remove_files(self) -> None:
        names = []
        while self._removable and self._removable[0].lsn <= self.synced_lsn:
            names.append(self._removable.popleft().segment_name)
        if not names:
            return

        def remove() -> None:
            for name in names:
                self.disk.remove(name)
            self.disk.sync_folder()

        def finished(outcome: OSError | None) -> None:
            if outcome is not None and not self._has_failed:
                self._fail(outcome)

        self._syncer.submit(remove, finished)


def _sync(file: File) -> None:
    try:
        file.sync()
    except OSError as error:
        # Even ENOSPC is fatal here. With delayed allocation, fsync may be the first call to find the disk
        # full, and the cached data is then lost.
        raise SyncFailedError(error.errno, error.strerror or str(error)) from error
