"""The leader's queue of batches that followers have forwarded, with deduplication.

A follower resends its batches after reconnecting, so a batch can arrive twice. The leader appends it only
once.

A process numbers its batches upwards from 1, and sends them in that order. A `ForwardRejected` promises that the
batch was never appended and never will be, so the sender may propose its commands again. If that is uncertain, the
leader must stay silent.
"""

from __future__ import annotations

from collections import deque

from cluster.consensus import Rejected
from cluster.raft.algorithm.state import RaftState
from cluster.raft.entries import Batch
from cluster.raft.messages import Forward, ForwardRejected
from cluster.raft.proposals.outcomes import DISK_FULL, NO_LEADER, OVERLOADED


class ForwardedBatches:
    def __init__(self, state: RaftState) -> None:
        self._state = state
        self._batches: deque[tuple[str, int, Batch]] = deque()  # (sender id, term, batch)
        self._size_bytes = 0
        # The highest sequence number that `take` has returned in `_appended_term`, by origin.
        self._appended: dict[int, int] = {}
        # What this node appended in earlier terms is unknown. After a restart that includes the current term,
        # so this starts one term ahead.
        self._appended_term = state.term + 1
        # The highest rejected sequence number and its rejection, by origin. A process never reuses a number,
        # so this holds across terms.
        self._rejected: dict[int, tuple[int, Rejected]] = {}

    def __len__(self) -> int:
        return len(self._batches)

    def receive(self, node_id: str, m: Forward) -> bool:
        """Queue or reject a batch. Return whether it was queued."""
        state = self._state
        if not state.is_leader or m.term != state.term:
            rejection = NO_LEADER
        elif self._is_rejected(m.origin, m.sequence):
            _, rejection = self._rejected[m.origin]  # The sender resent it before the rejection arrived.
        elif state.disk_full:
            rejection = DISK_FULL
        elif self._size_bytes > state.settings.queue_bytes_max:
            rejection = OVERLOADED
        else:
            self._batches.append((node_id, m.term, (m.origin, m.sequence, m.commands)))
            self._size_bytes += sum(map(len, m.commands))
            return True
        self._reject(node_id, m.term, m.origin, m.sequence, rejection)
        return False

    def take(self, bytes_max: int) -> tuple[list[Batch], int]:
        """Take batches for the next entry until they reach `bytes_max`. Return them and their size in bytes.

        The batches count as appended from now on. If the caller fails to append them, their senders get no
        rejection, and learn the outcome from the log.
        """
        term = self._state.term
        if self._appended_term != term:
            self._appended_term = term
            self._appended.clear()
        batches: list[Batch] = []
        taken_bytes = 0
        while self._batches and taken_bytes < bytes_max:
            _, batch_term, batch = self._batches.popleft()
            origin, sequence, commands = batch
            size_bytes = sum(map(len, commands))
            self._size_bytes -= size_bytes
            if batch_term != term:
                # This node was re-elected in a later term. The sender will propose the commands again.
                continue
            if sequence <= self._appended.get(origin, 0):
                continue  # The batch is a duplicate.
            self._appended[origin] = sequence
            batches.append(batch)
            taken_bytes += size_bytes
        return batches, taken_bytes

    def reject_all(self, rejection: Rejected) -> None:
        """Empty the queue, and reject every batch that has certainly not been appended."""
        while self._batches:
            node_id, term, (origin, sequence, _) = self._batches.popleft()
            self._reject(node_id, term, origin, sequence, rejection)
        self._size_bytes = 0

    def _is_rejected(self, origin: int, sequence: int) -> bool:
        """Return whether this batch, or a later one from the same process, has been rejected."""
        return origin in self._rejected and sequence <= self._rejected[origin][0]

    def _reject(self, node_id: str, term: int, origin: int, sequence: int, rejection: Rejected) -> None:
        """Reject a batch, unless an earlier duplicate of it was appended or may still be appended.

        In that case the sender learns the outcome from the log.
        """
        if term < self._appended_term:
            return  # There is no record of what was appended in that term.
        if term == self._appended_term and sequence <= self._appended.get(origin, 0):
            return  # This batch, or a later one from the same process, was appended.
        if any((origin, sequence) == batch[:2] for _, _, batch in self._batches):
            return  # A duplicate is still queued.
        if not self._is_rejected(origin, sequence):
            self._rejected[origin] = sequence, rejection
        message = ForwardRejected(origin, sequence, rejection.rejection.value, rejection.message)
        self._state.host.send(node_id, message)
