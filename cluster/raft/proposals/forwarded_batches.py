"""The batches that other nodes have forwarded to this leader and that are not in the log yet.

`Proposals` (`proposals.py`) adds the batches that arrive, and takes them when it appends to the log. A node forwards a
batch again when its connection to the leader breaks, so the same batch can arrive twice. The leader appends it once.
"""

from __future__ import annotations

from collections import deque

from cluster.consensus import Rejected
from cluster.raft.algorithm.state import RaftState
from cluster.raft.entries import Batch
from cluster.raft.messages import Forward, ForwardRefused
from cluster.raft.proposals.outcomes import DISK_FULL, NO_LEADER, OVERLOADED


class ForwardedBatches:
    def __init__(self, state: RaftState) -> None:
        self._state = state
        self._batches: deque[tuple[str, int, Batch]] = deque()  # (sender's id, term, batch)
        self._size_bytes = 0
        # Highest sequence of each origin that went into the log in this term.
        self._appended: dict[int, int] = {}
        # A restarted node does not know what it appended earlier in this term; a later term begins with nothing.
        self._appended_term = state.term + 1

    def __len__(self) -> int:
        return len(self._batches)

    def receive(self, node_id: str, m: Forward) -> bool:
        """Queue a batch, or refuse it. Returns whether it was queued."""
        state = self._state
        if not state.is_leader or m.term != state.term:
            refusal = NO_LEADER
        elif state.disk_full:
            refusal = DISK_FULL
        elif self._size_bytes > state.settings.queue_bytes_max:
            refusal = OVERLOADED
        else:
            self._batches.append((node_id, m.term, (m.origin, m.sequence, m.commands)))
            self._size_bytes += sum(map(len, m.commands))
            return True
        self._refuse(node_id, m.term, m.origin, m.sequence, refusal)
        return False

    def take(self, bytes_max: int) -> tuple[list[Batch], int]:
        """Take batches for the next entry, until they have `bytes_max`. Returns them and their size in bytes."""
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
                continue  # this node lost leadership and won it again; the sender proposes the batch anew
            if sequence <= self._appended.get(origin, 0):
                continue  # the batch arrived twice
            self._appended[origin] = sequence
            batches.append(batch)
            taken_bytes += size_bytes
        return batches, taken_bytes

    def refuse_all(self, refusal: Rejected) -> None:
        while self._batches:
            node_id, term, (origin, sequence, _) = self._batches.popleft()
            self._refuse(node_id, term, origin, sequence, refusal)
        self._size_bytes = 0

    def _refuse(self, node_id: str, term: int, origin: int, sequence: int, refusal: Rejected) -> None:
        """Refuse a batch, unless the same batch arrived earlier and is in the log or may still get there.

        The sender then learns the outcome from the log.
        """
        if (term, sequence) <= (self._appended_term, self._appended.get(origin, 0)):
            return
        if any((origin, sequence) == batch[:2] for _, _, batch in self._batches):
            return
        message = ForwardRefused(origin, sequence, refusal.refusal.value, refusal.message)
        self._state.host.send(node_id, message)
