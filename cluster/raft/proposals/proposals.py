"""Tracks client commands from submission to outcome. Each command gets exactly one outcome by its deadline.

Commands are grouped into batches. The leader appends a batch to its log; any other node forwards the batch to the
leader. Callers receive their results when this node applies the batch's entry.

A batch that never appears in the log is resolved as follows:

* Only the leader of one term accepts a given batch. Once this node applies an entry from a later term, the
  batch can never be applied, so its commands are safely proposed again.
* If this node installs a snapshot, the snapshot may include the batch, so the outcome is `Unknown`.
* At the deadline, a command that is in a batch is `Unknown`, and a command that is still queued is
  `Rejected`.

A batch is identified by `origin`, a random number for this process, and by its sequence number. The leader
recognizes a resent batch by that pair.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from cluster.consensus import Applied, ProposalOutcome, Rejected, RejectionReason
from cluster.raft.algorithm.raft import Raft
from cluster.raft.disk import DiskFullError
from cluster.raft.entries import encode_batches
from cluster.raft.messages import Forward, ForwardRejected
from cluster.raft.proposals.command_queue import CommandQueue, OnOutcome, QueuedCommand
from cluster.raft.proposals.forwarded_batches import ForwardedBatches
from cluster.raft.proposals.outcomes import (
    DEADLINE_PASSED,
    DISK_FULL,
    MAJORITY_FULL,
    NO_LEADER,
    NODE_STOPPED,
    OVERLOADED,
    SNAPSHOT_INSTALLED,
    STOPPING,
)


class _Batch:
    """Commands that this node proposed together, and whose outcome is not known yet."""

    __slots__ = ("deadline", "forwarded_to", "items", "sequence", "term")

    def __init__(
        self, sequence: int, term: int, items: list[QueuedCommand], forwarded_to: str | None
    ) -> None:
        self.sequence = sequence
        self.term = term  # Only the leader of this term may append the batch.
        # An item becomes None when its deadline passes.
        self.items: list[QueuedCommand | None] = [*items]
        self.forwarded_to = forwarded_to  # None if this node appended the batch itself, as leader.
        self.deadline = min(item.deadline for item in items)  # The earliest deadline of a waiting item.

    def commands(self) -> list[bytes]:
        # When a batch is resent, an expired command is replaced with an empty one. The results then line up
        # with `items`, whichever copy of the batch the leader appends.
        return [b"" if item is None else item.command for item in self.items]

    def waiting(self) -> list[QueuedCommand]:
        return [item for item in self.items if item is not None]


class Proposals:
    def __init__(self, raft: Raft, origin: int, is_paused: Callable[[], bool]) -> None:
        """`origin` identifies this process in the log. While `is_paused()`, the leader appends no proposals."""
        self._raft = raft
        self._state = state = raft.state
        self._runtime = state.runtime
        self._settings = state.settings
        self._origin = origin
        self._is_paused = is_paused
        self._queue = CommandQueue()
        self._forwarded = ForwardedBatches(state)  # Batches that followers have sent to this node.
        # This node's batches, by sequence number. Add with `_take_batch` and delete with `_remove`, which
        # also maintain the count below.
        self._in_flight: dict[int, _Batch] = {}
        self._in_flight_to_leader = 0  # The number of batches in `_in_flight` that were forwarded.
        self._last_sequence = 0
        self._last_lsn = 0  # The journal LSN of the latest entry that contains proposals.
        self._applied_term = 0  # The term of the last applied entry.
        self._is_scheduled = False
        self._results: list[tuple[OnOutcome, ProposalOutcome]] = []  # Applied, but not yet reported.
        self._rejection: Rejected | None = None  # If set, the outcome of every new proposal.

    def submit(self, command: bytes, deadline: float, on_outcome: OnOutcome) -> None:
        """Propose a command. `on_outcome` is called exactly once, and never before this method returns."""
        rejection = self._reason_to_reject(len(command))
        if rejection is not None:
            self._runtime.call_soon(lambda: on_outcome(rejection))
            return
        self._queue.append(QueuedCommand(command, deadline, on_outcome))
        self.propose_soon()

    def _reason_to_reject(self, size_bytes: int) -> Rejected | None:
        settings, queue = self._settings, self._queue
        if self._rejection is not None:
            return self._rejection
        if size_bytes > settings.command_bytes_max:
            return Rejected(
                RejectionReason.TOO_LARGE,
                f"The request exceeds the limit of {settings.command_bytes_max} bytes. Nothing was changed.",
            )
        if self._state.disk_full:
            return DISK_FULL
        if (
            len(queue) >= settings.queue_commands_max
            or queue.size_bytes + size_bytes > settings.queue_bytes_max
        ):
            return OVERLOADED
        return None

    def propose_soon(self) -> None:
        """Propose the queued commands in the next event loop iteration, so that more of them share a batch."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._runtime.call_soon(self._run_scheduled)

    def _run_scheduled(self) -> None:
        self._is_scheduled = False
        self._propose()

    def _propose(self) -> None:
        if self._state.stopped:
            return
        if self._state.is_leader:
            self._append_batches()
        else:
            self._forwarded.reject_all(NO_LEADER)
            self._forward_batches()

    def _append_batches(self) -> None:
        """As leader, append the forwarded batches and this node's queued commands to the log."""
        state, settings, journal = self._state, self._settings, self._state.journal
        if self._raft.replication.is_majority_full():
            # Nothing can be committed. Rejecting now is better than an unknown outcome at the deadline.
            self.reject_queued(MAJORITY_FULL)
            self._forwarded.reject_all(MAJORITY_FULL)
            return
        while (self._queue or self._forwarded) and not self._is_paused():
            if state.disk_full:
                return
            if self._last_lsn > journal.synced_lsn and state.commit_index < state.last_index:
                # Group commit: collect commands until the previous entry is durable here, or the followers have
                # committed it without this node's disk (Raft thesis, 10.2.1). `_on_synced` or
                # `report_results` resumes.
                return
            if state.last_index - state.commit_index >= settings.unacknowledged_entries_max:
                return  # Backpressure: the followers are far behind, so commands wait in the queue.
            batches, size_bytes = self._forwarded.take(settings.batch_bytes)
            own_batch = None
            if size_bytes < settings.batch_bytes:
                own_batch = self._take_batch(settings.batch_bytes - size_bytes, forwarded_to=None)
            if own_batch is not None:
                batches.append((self._origin, own_batch.sequence, own_batch.commands()))
            if not batches:
                return
            try:
                self._raft.replication.append(encode_batches(batches))
            except DiskFullError:
                # The senders of the forwarded batches requeue them once they apply an entry of a later term.
                if own_batch is not None:
                    self._end_batch(own_batch, DISK_FULL)
                state.set_disk_full(True)
                state.notify_if_changed()
                return
            self._last_lsn = journal.last_lsn
            journal.when_synced(self._last_lsn, self._on_synced)

    def _on_synced(self) -> None:
        if self._queue or self._forwarded:
            self._propose()

    def _forward_batches(self) -> None:
        leader_id = self._state.leader_id
        if leader_id is None:
            return
        while self._in_flight_to_leader < self._settings.forwards_in_flight:
            batch = self._take_batch(self._settings.batch_bytes, forwarded_to=leader_id)
            if batch is None:
                return
            if not self._forward(batch, leader_id):
                self._put_back(batch)
                return

    def _forward(self, batch: _Batch, leader_id: str) -> bool:
        message = Forward(batch.term, self._origin, batch.sequence, batch.commands())
        return self._state.host.send(leader_id, message)

    def _take_batch(self, bytes_max: int, *, forwarded_to: str | None) -> _Batch | None:
        """Build a batch from queued commands and track it as in flight. Return None if the queue is empty."""
        self._reject_expired()
        items = self._queue.take(self._settings.batch_commands, bytes_max)
        if not items:
            return None
        self._last_sequence += 1
        batch = _Batch(self._last_sequence, self._state.term, items, forwarded_to)
        self._in_flight[batch.sequence] = batch
        if forwarded_to is not None:
            self._in_flight_to_leader += 1
        return batch

    def on_connected(self, node_id: str) -> None:
        """Resend the forwarded batches that may have been lost with the previous connection to the leader."""
        state = self._state
        if node_id != state.leader_id or state.is_leader:
            return
        for sequence in sorted(self._in_flight):
            batch = self._in_flight[sequence]
            if batch.forwarded_to == node_id and batch.term == state.term:
                self._forward(batch, node_id)
        self.propose_soon()

    def on_forward(self, node_id: str, m: Forward) -> None:
        if self._forwarded.receive(node_id, m):
            self.propose_soon()

    def on_forward_rejected(self, _node_id: str, m: ForwardRejected) -> None:
        batch = self._in_flight.get(m.sequence) if m.origin == self._origin else None
        if batch is None:
            return
        if m.rejection == RejectionReason.NO_LEADER:
            self._put_back(batch)
        else:
            self._end_batch(batch, Rejected(RejectionReason(m.rejection), m.message))

    def on_applied(self, index: int, term: int, origin: int, sequence: int, results: Sequence[Any]) -> None:
        """Store the results of an applied batch for `report_results`, if this process proposed the batch."""
        batch = self._in_flight.get(sequence) if origin == self._origin else None
        if batch is None:
            return
        self._remove(batch)
        for item, result in zip(batch.items, results, strict=True):
            if item is not None:
                self._results.append((item.on_outcome, Applied(index, term, result)))

    def on_term_applied(self, term: int) -> None:
        """Requeue the batches from terms before `term`, which can no longer be applied.

        Call this for every applied entry, after `on_applied` for the entry's batches.
        """
        if term <= self._applied_term:
            return
        self._applied_term = term
        # Newest first, because each batch goes to the head of the queue.
        for sequence in sorted(self._in_flight, reverse=True):
            batch = self._in_flight[sequence]
            if batch.term < term:
                self._put_back(batch)
                self.propose_soon()

    def on_snapshot_installed(self, term: int) -> None:
        """Report all batches in flight as `Unknown`, because the installed snapshot may include them."""
        for batch in list(self._in_flight.values()):
            self._end_batch(batch, SNAPSHOT_INSTALLED)
        self._applied_term = max(self._applied_term, term)

    def report_results(self) -> None:
        results, self._results = self._results, []
        for on_outcome, outcome in results:
            with suppress(Exception):  # An exception in one callback must not interrupt applying the log.
                on_outcome(outcome)
        if self._queue or self._forwarded:
            self.propose_soon()

    def tick(self, now: float) -> None:
        """Time out the proposals whose deadline has passed."""
        for batch in list(self._in_flight.values()):
            if batch.deadline <= now:
                self._end_expired(batch, now)
        self._reject_expired()

    def _end_expired(self, batch: _Batch, now: float) -> None:
        """Time out the expired commands of a batch. The other commands keep waiting for its outcome."""
        for offset, item in enumerate(batch.items):
            if item is not None and item.deadline <= now:
                batch.items[offset] = None
                self._end(item, DEADLINE_PASSED)
        batch.deadline = min((item.deadline for item in batch.waiting()), default=float("inf"))
        if not batch.waiting():
            self._remove(batch)

    def _reject_expired(self) -> None:
        for item in self._queue.take_expired(self._runtime.now()):
            self._end(item, NO_LEADER)

    def reject_queued(self, rejection: Rejected) -> None:
        for item in self._queue.take_all():
            self._end(item, rejection)

    def reject_new(self, rejection: Rejected) -> None:
        self._rejection = rejection

    @property
    def is_idle(self) -> bool:
        """Whether no command is queued or in flight."""
        return not self._queue and not self._in_flight

    def abandon(self) -> None:
        """Complete all pending proposals, because the node is stopping."""
        self.reject_new(self._rejection or STOPPING)
        self.reject_queued(STOPPING)
        for batch in list(self._in_flight.values()):
            self._end_batch(batch, NODE_STOPPED)
        self.report_results()

    def _put_back(self, batch: _Batch) -> None:
        """Requeue the commands of a batch that is known not to have been applied.

        This method does not propose them again, because the same leader might reject them. `RaftCore` calls
        `propose_soon` on every tick.
        """
        self._remove(batch)
        self._queue.put_back(batch.waiting())
        if self._state.disk_full:
            self.reject_queued(DISK_FULL)

    def _remove(self, batch: _Batch) -> None:
        del self._in_flight[batch.sequence]
        if batch.forwarded_to is not None:
            self._in_flight_to_leader -= 1

    def _end_batch(self, batch: _Batch, outcome: ProposalOutcome) -> None:
        """Report one outcome for all commands of a batch. Pass `Rejected` only if no log can contain it."""
        self._remove(batch)
        for item in batch.waiting():
            self._end(item, outcome)

    def _end(self, item: QueuedCommand, outcome: ProposalOutcome) -> None:
        self._runtime.call_soon(lambda: item.on_outcome(outcome))
