"""The leader's side of InstallSnapshot (Raft paper, 7).

`Replication` requests a transfer when a follower needs entries that have been compacted, and
`DivergenceCheck` requests one to repair a diverged follower. The latest snapshot is sent in chunks with a
sliding window. The follower responds to each chunk with the offset that it needs next.

A normal transfer ends when the follower's match index reaches the start of the leader's log
(`on_log_acknowledged`), and a repair ends when `repair` no longer names the follower.
"""

from __future__ import annotations

from dataclasses import dataclass

from cluster.raft.algorithm.state import RaftState
from cluster.raft.messages import SnapshotAck, SnapshotChunk
from cluster.raft.storage.snapshot_format import SnapshotDamagedError, SnapshotMeta
from cluster.raft.storage.snapshot_store import SnapshotStore

_RESEND_SECONDS = 1.0
_STALLED_SECONDS = 15.0


@dataclass(slots=True, kw_only=True)
class _Transfer:
    meta: SnapshotMeta
    next_offset: int = 0
    # The follower has all bytes before this offset. Decreases if the follower starts over.
    acknowledged: int = 0
    acknowledged_at: float  # When `acknowledged` last changed.
    # Never decreases, so that a follower which keeps starting over does not count as making progress.
    highest_acknowledged: int = 0
    progress_at: float  # When `highest_acknowledged` last changed. Used only by `is_progressing`.
    resent_at: float  # When `tick` last resent chunks.


class SnapshotSending:
    def __init__(self, state: RaftState, store: SnapshotStore) -> None:
        self._state = state
        self._runtime = state.runtime
        self._settings = state.settings
        self._store = store
        self._transfers: dict[str, _Transfer] = {}  # By follower id.
        # Diverged followers, which need a snapshot even though their logs are complete.
        self._repairs: set[str] = set()
        self.sent = 0  # The number of transfers started, for tests.

    def is_progressing(self) -> bool:
        """Whether any transfer has made progress recently. `SnapshotCreation` waits while this is true."""
        now = self._runtime.now()
        return any(now - transfer.progress_at < _STALLED_SECONDS for transfer in self._transfers.values())

    def send_to(self, node_id: str) -> None:
        """Start sending the latest snapshot to a follower, unless that transfer is already running."""
        meta = self._store.latest()
        if meta is None:
            self._state.host.fail(
                f"Node {node_id} needs entries that are neither in the log nor in a snapshot of this node."
            )
            return
        transfer = self._transfers.get(node_id)
        if transfer is None or transfer.meta.index != meta.index:
            now = self._runtime.now()
            transfer = _Transfer(meta=meta, acknowledged_at=now, progress_at=now, resent_at=now)
            self._transfers[node_id] = transfer
            self.sent += 1
            self._send_chunks(node_id, transfer)

    def repair(self, node_ids: set[str]) -> None:
        """Send the latest snapshot to these diverged followers, and cancel the repair of all others."""
        for node_id in self._repairs - node_ids:
            self._transfers.pop(node_id, None)
        self._repairs = node_ids
        for node_id in sorted(node_ids):
            self.send_to(node_id)

    def _send_chunks(self, node_id: str, transfer: _Transfer) -> None:
        """Send chunks until the window is full, but always at least one.

        At the end of the snapshot that chunk is empty, and only prompts the follower to respond.
        """
        state, meta = self._state, transfer.meta
        if not state.is_leader:
            return
        if meta != self._store.latest():
            # A newer snapshot has replaced this snapshot on disk.
            del self._transfers[node_id]
            self.send_to(node_id)
            return
        in_flight_max = self._settings.snapshot_chunk_bytes * self._settings.snapshot_chunks_in_flight
        while True:
            try:
                data = self._store.read(transfer.next_offset, self._settings.snapshot_chunk_bytes)
            except SnapshotDamagedError as error:
                state.host.fail(str(error))
                return
            chunk = SnapshotChunk(
                state.term, meta.index, meta.term, meta.config, meta.size_bytes, meta.digest,
                transfer.next_offset, data, state.commit_index, self._runtime.now(),
            )  # fmt: skip
            if not state.host.send(node_id, chunk):
                return
            transfer.next_offset += len(data)
            if (
                transfer.next_offset >= meta.size_bytes
                or transfer.next_offset - transfer.acknowledged >= in_flight_max
            ):
                return

    def on_snapshot_ack(self, node_id: str, m: SnapshotAck) -> None:
        state, now = self._state, self._runtime.now()
        if m.term > state.term:
            state.step_down(m.term)
            return
        if not state.is_leader or m.term < state.term:
            return
        progress = state.progress.get(node_id)
        if progress is not None:
            progress.record_contact(m.sent_at, now)
        transfer = self._transfers.get(node_id)
        if transfer is None or transfer.meta.index != m.index:
            return
        if m.offset > transfer.acknowledged:
            transfer.acknowledged, transfer.acknowledged_at = m.offset, now
            transfer.next_offset = max(transfer.next_offset, m.offset)
            if m.offset > transfer.highest_acknowledged:
                transfer.highest_acknowledged, transfer.progress_at = m.offset, now
            if m.offset < transfer.meta.size_bytes:
                self._send_chunks(node_id, transfer)
        elif m.offset < transfer.acknowledged and m.sent_at >= transfer.acknowledged_at:
            # The follower restarted the transfer, so continue from its offset. `sent_at` echoes this node's
            # clock, and shows that this is not merely a late response to an earlier chunk.
            transfer.acknowledged, transfer.acknowledged_at = m.offset, now
            transfer.next_offset = m.offset
            self._send_chunks(node_id, transfer)

    def tick(self, now: float) -> None:
        """Resend the chunks that were not acknowledged in time."""
        for node_id, transfer in list(self._transfers.items()):
            if now - max(transfer.resent_at, transfer.acknowledged_at) > _RESEND_SECONDS:
                transfer.resent_at = now
                self._resend(node_id, transfer)

    def _resend(self, node_id: str, transfer: _Transfer) -> None:
        transfer.next_offset = transfer.acknowledged
        self._send_chunks(node_id, transfer)

    def on_connected(self, node_id: str) -> None:
        """Resend the chunks that may have been lost with the previous connection."""
        transfer = self._transfers.get(node_id)
        if transfer is not None:
            self._resend(node_id, transfer)

    def on_log_acknowledged(self, node_id: str) -> None:
        """End the transfer once the follower can catch up from the log."""
        if node_id in self._repairs:
            return
        if node_id in self._transfers and self._state.match_index(node_id) >= self._state.first_index:
            del self._transfers[node_id]

    def on_state_changed(self) -> None:
        """Cancel all transfers if this node is no longer the leader, and any transfers to former members."""
        if not self._state.is_leader:
            self._transfers.clear()
        for node_id in self._transfers.keys() - self._state.progress.keys():
            del self._transfers[node_id]
