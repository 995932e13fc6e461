"""The follower's side of InstallSnapshot (Raft paper, 7).

A follower needs the leader's snapshot if the entries it lacks have been compacted, or if its state has
diverged. `RaftCore` passes in the chunks, which are written to a temporary file. Once the snapshot is
complete and durable, it is loaded in time slices of a few milliseconds. Only then do the log and the commit
index advance.

The loader leaves the current state untouched until `finish`. A diverged node needs a snapshot that covers
everything that it has applied, although its log is complete.
"""

from __future__ import annotations

from collections.abc import Callable

from cluster.consensus import ReplicatedStateMachine, StateLoader
from cluster.raft.algorithm.raft import Raft
from cluster.raft.disk import DiskFullError
from cluster.raft.entries import Configuration, decode_snapshot_configuration
from cluster.raft.messages import SnapshotAck, SnapshotChunk
from cluster.raft.snapshots.creation import SnapshotCreation
from cluster.raft.storage.snapshot_format import SnapshotMeta
from cluster.raft.storage.snapshot_store import SnapshotReceiver, SnapshotStore


class SnapshotInstallation:
    def __init__(
        self,
        raft: Raft,
        store: SnapshotStore,
        state_machine: ReplicatedStateMachine,
        creation: SnapshotCreation,
        on_installed: Callable[[int, int, Configuration | None], None],
    ) -> None:
        """`on_installed(index, term, configuration)` is called after the snapshot has replaced this node's state.

        `configuration` is None if the log was retained, because the log then still defines the membership.
        """
        self._raft = raft
        self._state = raft.state
        self._runtime = raft.state.runtime
        self._settings = raft.state.settings
        self._store = store
        self._state_machine = state_machine
        self._creation = creation
        self._on_installed = on_installed
        self._receiver: SnapshotReceiver | None = None  # Set while chunks are still missing.
        # Set from the last chunk until the snapshot is loaded.
        self._installing: SnapshotMeta | None = None
        # The sender and `sent_at` of the latest chunk, for the acknowledgement after installation.
        self._latest_chunk: tuple[str, float] | None = None
        self._loader: StateLoader | None = None  # Set once the snapshot is durable, until it is loaded.
        self._load_offset = 0  # The payload bytes passed to `_loader` so far.
        self.installed = 0  # The number of installed snapshots, for tests.

    def on_chunk(self, node_id: str, m: SnapshotChunk) -> None:
        """Store a chunk and respond with the next offset needed. The leader resends unanswered chunks."""
        state, follower = self._state, self._raft.follower
        if not follower.accept_leader(node_id, m.term):
            follower.reject(node_id, m.sent_at)
            return
        if state.disk_full:
            return
        if state.is_diverged and self._creation.is_writing:
            # This node's own snapshot could overwrite the leader's, which may have the same index.
            return
        if not self._is_needed(m.index):
            # This node already has every entry in the snapshot, so ask for the entries after it.
            follower.request_from_commit(node_id, m.sent_at)
            return
        if self._installing is not None:
            # Store nothing during an installation. A different snapshot must wait at offset 0 until it ends.
            self._latest_chunk = node_id, m.sent_at
            is_same_snapshot = self._installing.index == m.index
            self._acknowledge(node_id, m, m.size_bytes if is_same_snapshot else 0)
            return
        meta = SnapshotMeta(
            index=m.index, term=m.index_term, config=m.config, size_bytes=m.size_bytes, digest=m.digest
        )
        receiver = self._receiver
        if receiver is None or receiver.meta != meta:
            self._receiver = receiver = self._store.receive(meta)
        try:
            if m.offset == receiver.offset and m.data:
                receiver.feed(m.offset, m.data)
        except DiskFullError, ValueError:
            self._abort_receiving()  # The leader resends the chunk, and the transfer starts over.
            return
        self._acknowledge(node_id, m, receiver.offset)
        if receiver.offset >= m.size_bytes:
            # `_load_slice` reads the store's latest snapshot, so no local snapshot may replace it meanwhile.
            self._creation.suspend()
            self._installing, self._receiver = meta, None
            self._latest_chunk = node_id, m.sent_at
            receiver.finish(self._on_received)

    def _is_needed(self, index: int) -> bool:
        """Whether this node needs a snapshot whose last included index is `index`."""
        state = self._state
        if state.is_diverged:
            return index >= state.applied_index  # It must replace everything that was applied.
        return index > state.commit_index

    def _acknowledge(self, node_id: str, m: SnapshotChunk, offset: int) -> None:
        self._state.host.send(
            node_id, SnapshotAck(self._state.term, m.index, offset, installed=False, sent_at=m.sent_at)
        )

    def tick(self) -> None:
        """Discard a partial snapshot if it is no longer needed, or if the log needs the disk space."""
        receiver = self._receiver
        if receiver is not None and (not self._is_needed(receiver.meta.index) or self._state.disk_full):
            self._abort_receiving()

    def _abort_receiving(self) -> None:
        self._receiver = None
        self._store.abort_receiving()

    def _on_received(self, outcome: Exception | None) -> None:
        """Start loading the received snapshot, which is complete and durable if `outcome` is None."""
        if self._state.stopped:
            return
        if outcome is None:
            self._loader = self._state_machine.loader()
            self._load_offset = 0
            self._load_slice()
            return
        self._end()
        # After a full disk or a digest mismatch (`ValueError`), the transfer simply starts over.
        if not isinstance(outcome, DiskFullError | ValueError):
            self._state.host.fail(f"The disk failed while writing a snapshot: {outcome}.")

    def _load_slice(self) -> None:
        """Load the snapshot for one time slice, then install it or schedule the next slice."""
        meta, loader = self._installing, self._loader
        if meta is None or loader is None or self._state.stopped:
            return
        until = self._runtime.now() + self._settings.snapshot_slice_seconds
        try:
            # The first slice reads at least one chunk, even if its time is already up.
            while self._runtime.now() < until or self._load_offset == 0:
                if loader.work():
                    continue  # The loader is still decoding the bytes that it has.
                if self._load_offset >= meta.size_bytes:
                    self._install(meta, loader)
                    return
                data = self._store.read(self._load_offset, self._settings.snapshot_chunk_bytes)
                self._load_offset += len(data)
                loader.feed(data)
        except ValueError as error:
            self._state.host.fail(
                f"The leader's snapshot up to entry {meta.index} cannot be decoded: {error}"
            )
            return
        self._runtime.call_later(0.001, self._load_slice)

    def _install(self, meta: SnapshotMeta, loader: StateLoader) -> None:
        """Replace the state machine's state with the loaded snapshot, and resume from its last entry."""
        self._end()
        # A snapshot beyond the applied index always helps, even if its entries have been committed meanwhile.
        # Only a diverged node needs one at exactly the applied index.
        if meta.index <= self._state.applied_index and not self._is_needed(meta.index):
            return  # The missing entries arrived while the snapshot was loading.
        loader.finish()
        self.installed += 1
        # Check this first, because `Raft.install` resets a log that lacks the entry.
        keeps_log = self._state.has_entry(meta.index, meta.term)
        self._raft.install(meta.index, meta.term)
        self._creation.reset_triggers()
        self._on_installed(
            meta.index, meta.term, None if keeps_log else decode_snapshot_configuration(meta.config)
        )
        assert self._latest_chunk is not None
        leader_id, sent_at = self._latest_chunk
        self._raft.follower.acknowledge(leader_id, meta.index, sent_at)
        self._raft.apply_committed()

    def _end(self) -> None:
        self._installing, self._loader = None, None
        self._creation.resume()
