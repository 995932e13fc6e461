"""Atomic storage of snapshots in a node's data folder.

A snapshot is first written to a temporary file: `.tmp` for a local snapshot, `.part` for one received from
the leader. Once complete, verified and synced, the file is renamed and older snapshots are deleted. Temporary
files left by a shutdown or crash are deleted at the next start.

The sync thread writes and syncs a snapshot in pieces, by default of 256 KiB. Each file submits one piece at a
time, so a large snapshot does not delay the journal's writes for long.

The sync thread runs operations in submission order, which lets a file be closed or removed without a lock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from cluster.raft.disk import Disk, DiskFullError, File
from cluster.raft.runtime import Runtime
from cluster.raft.storage.checked_block import RECOVERY_HINT, disk_error
from cluster.raft.storage.snapshot_format import (
    RECEIVING,
    WRITING,
    Header,
    PayloadChecksums,
    SnapshotDamagedError,
    SnapshotFileReader,
    SnapshotMeta,
    is_snapshot,
    is_unfinished,
    open_snapshot_file,
    snapshot_name,
    temporary_name,
)

PIECE_BYTES = 256 * 1024
PENDING_BYTES_MAX = 64 * 1024 * 1024


class _Output:
    """A temporary snapshot file that the sync thread writes one piece at a time.

    The sync thread owns `_error`, `_file`, `_sums` and `_start`. The event loop sees errors through `failed`.
    """

    def __init__(self, store: SnapshotStore, name: str, header: Header) -> None:
        self.store = store
        self.name = name
        self.header = header
        self._piece_bytes = store.piece_bytes
        self.failed: OSError | None = None  # The event loop's copy of `_error`.
        self.closed = False  # Whether `finish` or `abort` was called.
        self.taken_bytes = 0  # The payload bytes accepted so far.
        self.pending_bytes = 0  # The accepted bytes that are not on disk yet.
        self._buffer = bytearray()
        # The (work, done) pairs that have not been passed to the sync thread yet.
        self._operations: deque[tuple[Callable[[], None], Callable[[OSError | None], None]]] = deque()
        self._busy = False  # Whether the sync thread has one of this file's operations.
        self._error: OSError | None = None  # The first failed write. Later writes are skipped.
        self._file: File | None = None
        self._sums = PayloadChecksums(header)
        self._start = 0  # The file offset of the payload.
        self._queue_write(self._create, size=0)

    def take(self, data: bytes) -> None:
        self.taken_bytes += len(data)
        self.pending_bytes += len(data)
        self._buffer += data
        if len(self._buffer) >= self._piece_bytes:
            self._flush()

    def _flush(self) -> None:
        """Submit the buffered data in pieces of equal size. Only the last piece of the file may be shorter."""
        buffered, self._buffer = self._buffer, bytearray()
        view = memoryview(buffered)
        for at in range(0, len(buffered), self._piece_bytes):
            piece = view[at : at + self._piece_bytes]
            if len(piece) < self._piece_bytes and not self.closed:
                self._buffer += piece
                return
            data = bytes(piece)
            self._queue_write(lambda data=data: self._append(data), len(data))  # type: ignore[misc]

    def finish(self, digest: bytes | None, callback: Callable[[OSError | ValueError | None], None]) -> None:
        """Verify the payload against `digest`, if given, and make this file the latest snapshot."""
        self.closed = True
        self._flush()
        stored: list[SnapshotFileReader] = []  # Carries the result of `work` from the sync thread to `done`.

        def work() -> None:
            if self._error is None:
                stored.append(self._complete(digest))

        def done(outcome: OSError | None) -> None:
            failure = outcome if outcome is not None else self.failed
            if failure is None:
                self.store._adopt(stored[0])
                callback(None)
                return
            self._discard()
            if isinstance(failure, _DigestMismatchError):
                callback(ValueError("the received snapshot does not match its digest"))
            else:
                callback(failure)

        self._queue(work, done)

    def abort(self) -> None:
        """Drop the queued writes and delete the file. Has no effect after `finish`."""
        if not self.closed:
            self.closed = True
            self._buffer.clear()
            self._operations.clear()
            self._discard()

    def _queue_write(self, work: Callable[[], None], size: int) -> None:
        """Queue a write of `size` payload bytes, which is skipped if an earlier write has failed."""

        def guarded() -> None:
            if self._error is None:
                try:
                    work()
                except OSError as error:
                    self._error = error
                    raise

        def done(outcome: OSError | None) -> None:
            self.pending_bytes -= size
            if outcome is not None:
                self.failed = outcome

        self._queue(guarded, done)

    def _queue(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        """Run `work` on the sync thread after this file's earlier operations, even if they have failed."""
        self._operations.append((work, done))
        if not self._busy:
            self._start_next_operation()

    def _start_next_operation(self) -> None:
        work, done = self._operations.popleft()
        self._busy = True

        def reported(outcome: OSError | None) -> None:
            self._busy = False
            done(outcome)
            if self._operations and not self._busy:
                self._start_next_operation()

        self.store.syncer.submit(work, reported)

    # -- on the sync thread

    def _create(self) -> None:
        self._file = file = self.store.disk.open_append(self.name)
        file.truncate(0)
        header = self.header.encode()
        file.append(header)
        self._start = len(header)

    def _append(self, data: bytes) -> None:
        assert self._file is not None
        self._sums.update(data)
        self._file.append(data)
        self._file.sync()

    def _complete(self, digest: bytes | None) -> SnapshotFileReader:
        file, header, disk = self._file, self.header, self.store.disk
        assert file is not None
        found = self._sums.digest()
        if digest is not None and found != digest:
            raise _DigestMismatchError
        file.append(self._sums.encode_footer())
        file.sync()
        name = snapshot_name(header.index, header.term)
        disk.rename(self.name, name)
        disk.sync_folder()
        # The new snapshot is durable, so older snapshots are no longer needed.
        older = [other for other in disk.list() if is_snapshot(other) and other < name]
        for other in older:
            disk.remove(other)
        if older:
            disk.sync_folder()
        meta = SnapshotMeta(header.index, header.term, header.config, self.taken_bytes, found)
        return SnapshotFileReader(name, meta, file, self._start, self._sums.checksums())

    def _discard(self) -> None:
        """Schedule the deletion of the temporary file. Unlike its neighbours, this runs on the event loop."""

        def work() -> None:
            self._close()
            if self.name in self.store.disk.list():
                self.store.disk.remove(self.name)

        self.store.syncer.submit(work, lambda _outcome: None)

    def _close(self) -> None:
        if self._file is not None:
            self._file.close()


class _DigestMismatchError(OSError):
    """The received payload does not match the digest. An `OSError`, so that the syncer passes it on as is."""


class SnapshotWriter:
    def __init__(self, output: _Output) -> None:
        self._output = output

    @property
    def pending_bytes(self) -> int:
        """The number of bytes not yet on disk. The caller should pause while this is large."""
        return self._output.pending_bytes

    def feed(self, data: bytes) -> None:
        """Append payload bytes. Raises `DiskFullError` if an earlier write hit a full disk; call `abort` then."""
        if isinstance(self._output.failed, DiskFullError):
            raise self._output.failed
        self._output.take(data)

    def finish(self, callback: Callable[[OSError | None], None]) -> None:
        """Complete the snapshot and make it the latest, then call `callback` with None or the error.

        After a `DiskFullError`, the temporary file is deleted. After any other error, the node must stop.
        """

        def finished(outcome: OSError | ValueError | None) -> None:
            assert not isinstance(outcome, ValueError), "only a received snapshot is compared with a digest"
            callback(outcome)

        self._output.finish(digest=None, callback=finished)

    def abort(self) -> None:
        self._output.abort()


class SnapshotReceiver:
    def __init__(self, output: _Output, meta: SnapshotMeta) -> None:
        self._output = output
        self.meta = meta

    @property
    def offset(self) -> int:
        """The offset of the next byte that is needed."""
        return self._output.taken_bytes

    def feed(self, offset: int, data: bytes) -> bool:
        """Append the payload bytes at `offset`, and return whether they were accepted.

        The bytes are ignored if they are out of order, if they exceed the announced size, or if the disk is
        too far behind. Raises `DiskFullError` if an earlier write hit a full disk; call `abort` and start
        over.
        """
        output = self._output
        if isinstance(output.failed, DiskFullError):
            raise output.failed
        if offset != self.offset or offset + len(data) > self.meta.size_bytes:
            return False
        if output.pending_bytes > PENDING_BYTES_MAX:
            return False
        output.take(data)
        return True

    def finish(self, callback: Callable[[OSError | ValueError | None], None]) -> None:
        """Verify the snapshot and make it the latest, then call `callback` with None or the error.

        A `ValueError` means that the payload does not match the digest, and the transfer must start over. For
        other errors, see `SnapshotWriter.finish`.
        """
        self._output.finish(self.meta.digest, callback)

    def abort(self) -> None:
        self._output.abort()


class SnapshotStore:
    """The snapshots in one data folder. Call all methods on the event loop's thread."""

    def __init__(self, disk: Disk, runtime: Runtime, cluster_id: str, piece_bytes: int) -> None:
        self.disk = disk
        self.syncer = runtime.syncer
        self.cluster_id = cluster_id
        self.piece_bytes = piece_bytes
        self._latest: SnapshotFileReader | None = None
        self._writer: _Output | None = None
        self._receiver: _Output | None = None
        self._count = 0

    @classmethod
    def open(
        cls, disk: Disk, runtime: Runtime, *, cluster_id: str, piece_bytes: int = PIECE_BYTES
    ) -> SnapshotStore:
        """Open the latest snapshot, and delete older and incomplete snapshots. Blocks.

        Raises `ConsensusStartError` if the snapshot is corrupt, belongs to another cluster or has a newer
        format. Corruption in the payload is detected only when the payload is read.
        """
        try:
            names = disk.list()
            complete = sorted(name for name in names if is_snapshot(name))
            latest = open_snapshot_file(disk, complete[-1], cluster_id) if complete else None
            for name in complete[:-1] + [name for name in names if is_unfinished(name)]:
                disk.remove(name)
        except OSError as error:
            raise disk_error(error) from error
        store = cls(disk, runtime, cluster_id, piece_bytes)
        store._latest = latest
        return store

    def latest(self) -> SnapshotMeta | None:
        return self._latest.meta if self._latest is not None else None

    def read(self, offset: int, length: int) -> bytes:
        """Return a range of the latest snapshot's payload, clipped at its end.

        Raises `SnapshotDamagedError`, which is both a `ConsensusStartError` and a `ValueError`.
        """
        assert self._latest is not None, "there is no snapshot to read"
        try:
            return self._latest.read(offset, length)
        except OSError as error:
            raise SnapshotDamagedError(
                f"The snapshot cannot be read: {error.strerror or error} ({self._latest.name}). {RECOVERY_HINT}"
            ) from error

    def writer(self, index: int, term: int, config: bytes) -> SnapshotWriter:
        """Start a local snapshot up to the entry (index, term), aborting any unfinished local snapshot."""
        if self._writer is not None:
            self._writer.abort()
        header = Header(self.cluster_id, index, term, config)
        self._writer = _Output(self, self._temporary(index, term, WRITING), header)
        return SnapshotWriter(self._writer)

    def receive(self, meta: SnapshotMeta) -> SnapshotReceiver:
        """Start receiving a snapshot from the leader, aborting any unfinished transfer."""
        self.abort_receiving()
        header = Header(self.cluster_id, meta.index, meta.term, meta.config)
        self._receiver = _Output(self, self._temporary(meta.index, meta.term, RECEIVING), header)
        return SnapshotReceiver(self._receiver, meta)

    def abort_receiving(self) -> None:
        """Delete the partially received snapshot. Has no effect on a snapshot whose `finish` was already called."""
        if self._receiver is not None:
            self._receiver.abort()
            self._receiver = None

    def close(self) -> None:
        """Abort unfinished snapshots and close the files, on the sync thread. `Syncer.close` waits for this."""
        if self._writer is not None:
            self._writer.abort()
        self.abort_receiving()
        if self._latest is not None:
            self.syncer.submit(self._latest.file.close, lambda _outcome: None)
            self._latest = None

    def _temporary(self, index: int, term: int, suffix: str) -> str:
        # Names must be unique, because an aborted file may be deleted after its successor was created.
        self._count += 1
        return temporary_name(index, term, self._count, suffix)

    def _adopt(self, stored: SnapshotFileReader) -> None:
        """Make a completed snapshot the latest, which `read` uses from now on, unless a newer one exists."""
        latest = self._latest
        if latest is not None and latest.meta.index > stored.meta.index:
            # A newer snapshot was installed in the meantime. The next start or snapshot deletes this file.
            self.syncer.submit(stored.file.close, lambda _outcome: None)
            return
        self._latest = stored
        if latest is not None:
            self.syncer.submit(latest.file.close, lambda _outcome: None)
