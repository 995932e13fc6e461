"""Takes a snapshot of the state machine when the log has grown, and then compacts the log (Raft paper, 7).

The state is serialized in time slices of a few milliseconds, so the event loop stays responsive. The log is
compacted only after the snapshot is durable. Compaction keeps the most recent entries, so a slightly lagging
follower does not need a snapshot.

`freeze` returns an immutable view of the state, so entries can be applied while it is serialized. A diverged
node must not save its state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from cluster.consensus import ReplicatedStateMachine
from cluster.raft.algorithm.state import RaftState
from cluster.raft.disk import DiskFullError
from cluster.raft.entries import Configuration, encode_snapshot_configuration
from cluster.raft.snapshots.sending import SnapshotSending
from cluster.raft.storage.snapshot_store import SnapshotStore, SnapshotWriter

_PENDING_BYTES_MAX = 8 << 20  # Serialization pauses while more than this is waiting to be written.
_REPLAY_SECONDS_MAX = 10.0
_LOADED_BYTES_PER_SECOND = 4 << 20  # An estimate of how fast a node loads a snapshot.


class _Writing(NamedTuple):
    last_index: int  # The last index that the snapshot includes.
    slices: Iterator[bytes]
    writer: SnapshotWriter


class SnapshotCreation:
    def __init__(
        self,
        state: RaftState,
        store: SnapshotStore,
        state_machine: ReplicatedStateMachine,
        sending: SnapshotSending,
        configuration_at: Callable[[int], Configuration],
    ) -> None:
        self._state = state
        self._runtime = state.runtime
        self._settings = state.settings
        self._store = store
        self._state_machine = state_machine
        self._sending = sending
        self._configuration_at = configuration_at
        self._writing: _Writing | None = None
        self._is_suspended = False
        self._log_bytes_before = state.journal.size_bytes  # The baseline for measuring log growth.
        self.written = 0  # The number of completed snapshots, for tests.

    @property
    def is_writing(self) -> bool:
        return self._writing is not None

    def tick(self) -> None:
        """Start a snapshot if the log has grown too large or would take too long to replay.

        Small commands can be expensive, so log size alone does not bound the restart time. Both thresholds
        scale with the size of the latest snapshot, so that a large state is not rewritten constantly.
        """
        latest = self._store.latest()
        snapshot_bytes = 0 if latest is None else latest.size_bytes
        bytes_max = max(self._settings.log_bytes_before_snapshot, snapshot_bytes)
        seconds_max = max(_REPLAY_SECONDS_MAX, snapshot_bytes / _LOADED_BYTES_PER_SECOND)
        log_bytes = self._state.journal.size_bytes - self._log_bytes_before
        if log_bytes > bytes_max or self._state.replay_seconds > seconds_max:
            self.begin()

    def begin(self) -> None:
        """Start a snapshot of the current state, unless one is impossible or unnecessary right now."""
        state = self._state
        index = state.applied_index
        latest = self._store.latest()
        if (
            self._writing is not None
            or self._is_suspended
            or state.stopped
            or state.disk_full
            or state.is_diverged
            or self._sending.is_progressing()  # A new snapshot would force the transfers to start over.
            or index <= state.first_index
            or (latest is not None and index <= latest.index)
        ):
            return
        configuration = encode_snapshot_configuration(self._configuration_at(index))
        try:
            writer = self._store.writer(index, state.term_at(index), configuration)
        except DiskFullError:
            return
        self._writing = _Writing(index, self._state_machine.freeze().slices(), writer)
        self._runtime.call_soon(self._write_slice)

    def _write_slice(self) -> None:
        writing = self._writing
        if writing is None or self._state.stopped:
            return
        if writing.writer.pending_bytes > _PENDING_BYTES_MAX:
            self._runtime.call_later(0.005, self._write_slice)  # Let the disk catch up.
            return
        until = self._runtime.now() + self._settings.snapshot_slice_seconds
        try:
            for data in writing.slices:
                writing.writer.feed(data)
                if self._runtime.now() >= until:
                    self._runtime.call_later(0.001, self._write_slice)
                    return
        except DiskFullError:
            self._cancel()
            return
        writing.writer.finish(lambda outcome: self._on_written(writing, outcome))

    def _on_written(self, writing: _Writing, outcome: OSError | None) -> None:
        if self._state.stopped:
            return
        if isinstance(outcome, DiskFullError):
            if self._writing is writing:
                self._cancel()
            return
        if outcome is not None:
            self._state.host.fail(f"The disk failed while writing a snapshot: {outcome.strerror or outcome}.")
            return
        self._writing = None
        self.written += 1
        self._state.journal.compact_to(writing.last_index, self._settings.keep_tail_bytes)
        self.reset_triggers()

    def _cancel(self) -> None:
        """Abort the current snapshot. The next attempt waits until the log has grown further."""
        writing, self._writing = self._writing, None
        if writing is not None:
            writing.writer.abort()
            self.reset_triggers()

    def suspend(self) -> None:
        """Abort the current snapshot, and start no other until `resume`."""
        self._is_suspended = True
        self._cancel()

    def resume(self) -> None:
        self._is_suspended = False

    def reset_triggers(self) -> None:
        """Reset the measurements of log growth and replay time that trigger the next snapshot."""
        self._state.replay_seconds = 0.0
        self._log_bytes_before = self._state.journal.size_bytes
