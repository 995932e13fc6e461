"""The proposals of this node's callers: each has exactly one outcome, at its deadline at the latest.

`RaftCore` (`cluster/raft/core.py`) passes each command to `Proposals.submit`. `Proposals` gathers commands into
batches. The leader appends a batch to its log; any other node forwards it to the leader. When the batch's entry is
applied on this node, the callers get their results.

A batch that does not appear in the log needs an outcome too:

* A batch is forwarded to the leader of one term, and no later leader accepts it. So once an entry of a later term is
  applied here, a batch that was not applied before it never will be. `Proposals` then proposes its commands again.
* If this node installs a snapshot instead of the entries, the snapshot may contain the batch: the outcome is unknown.
* At the deadline the outcome is unknown if the command is in a batch. Otherwise the command was certainly not applied.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from cluster.consensus import Applied, ProposalEnd, Refusal, Rejected
from cluster.raft.algorithm.raft import Raft
from cluster.raft.disk import DiskFullError
from cluster.raft.entries import encode_batches
from cluster.raft.messages import Forward, ForwardRefused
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
    """Commands that this node proposed together and whose outcome it does not know yet."""

    __slots__ = ("due", "forwarded_to", "items", "sequence", "term")

    def __init__(
        self, sequence: int, term: int, items: list[QueuedCommand], forwarded_to: str | None
    ) -> None:
        self.sequence = sequence
        self.term = term
        self.items: list[QueuedCommand | None] = [*items]  # None: the caller has its outcome already
        self.forwarded_to = forwarded_to  # None: this node was the leader and appended the batch itself
        self.due = min(item.due for item in items)

    def commands(self) -> list[bytes]:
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
        self._forwarded = ForwardedBatches(state)  # by other nodes, to this leader
        self._in_flight: dict[int, _Batch] = {}  # this node's batches, by sequence
        self._in_flight_to_leader = 0  # how many of these were forwarded
        self._last_sequence = 0
        self._last_position = 0  # the journal position of the latest entry with proposals
        self._applied_term = 0
        self._is_scheduled = False
        self._results: list[tuple[OnOutcome, ProposalEnd]] = []  # applied, but not reported yet
        self._refusal: Rejected | None = None  # for all new proposals

    # -- submitting

    def submit(self, command: bytes, due: float, on_outcome: OnOutcome) -> None:
        """Propose a command. `on_outcome` is called exactly once, and not before this method returns."""
        refusal = self._reason_to_refuse(len(command))
        if refusal is not None:
            self._runtime.call_soon(lambda: on_outcome(refusal))
            return
        self._queue.append(QueuedCommand(command, due, on_outcome))
        self.propose_soon()

    def _reason_to_refuse(self, size_bytes: int) -> Rejected | None:
        settings, queue = self._settings, self._queue
        if self._refusal is not None:
            return self._refusal
        if size_bytes > settings.command_bytes_max:
            return Rejected(
                Refusal.TOO_LARGE,
                f"A request has at most {settings.command_bytes_max} bytes. Nothing happened.",
            )
        if self._state.disk_full:
            return DISK_FULL
        if (
            len(queue) >= settings.queue_commands_max
            or queue.size_bytes + size_bytes > settings.queue_bytes_max
        ):
            return OVERLOADED
        return None

    # -- proposing

    def propose_soon(self) -> None:
        """Propose the queued commands in the next iteration of the event loop, so that more of them share a batch."""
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
            self._forwarded.refuse_all(NO_LEADER)
            self._forward_batches()

    def _append_batches(self) -> None:
        """Append the queued commands to the log, as its leader, together with what other nodes have forwarded."""
        state, settings, journal = self._state, self._settings, self._state.journal
        if self._raft.replication.is_majority_full():
            # Nothing can be committed. A refusal now is better than an unknown outcome at the deadline.
            self.refuse_queued(MAJORITY_FULL)
            self._forwarded.refuse_all(MAJORITY_FULL)
            return
        while (self._queue or self._forwarded) and not self._is_paused():
            if state.disk_full:
                return
            if self._last_position > journal.synced_position:
                return  # gather commands until the previous entry is on the disk; `_on_synced` continues
            if state.last_index - state.commit_index >= settings.unacknowledged_entries_max:
                return  # the followers are far behind; the queue's limits and the deadlines apply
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
                if own_batch is not None:
                    self._end_batch(own_batch, DISK_FULL)
                state.set_disk_full(True)
                state.notify_if_changed()
                return
            self._last_position = journal.last_position
            journal.when_synced(self._last_position, self._on_synced)

    def _on_synced(self) -> None:
        if self._queue or self._forwarded:
            self._propose()

    def _forward_batches(self) -> None:
        """Send the queued commands to the leader."""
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
        """Make a batch of queued commands; None if there are none."""
        self._refuse_expired()
        items = self._queue.take(self._settings.batch_commands, bytes_max)
        if not items:
            return None
        self._last_sequence += 1
        batch = _Batch(self._last_sequence, self._state.term, items, forwarded_to)
        self._in_flight[batch.sequence] = batch
        if forwarded_to is not None:
            self._in_flight_to_leader += 1
        return batch

    # -- messages

    def on_connected(self, node_id: str) -> None:
        """Forward the batches to the leader again that may have been lost with the previous connection."""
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

    def on_forward_refused(self, _node_id: str, m: ForwardRefused) -> None:
        batch = self._in_flight.get(m.sequence) if m.origin == self._origin else None
        if batch is None:
            return
        if m.refusal == Refusal.NO_LEADER:
            self._put_back(batch)
        else:
            self._end_batch(batch, Rejected(Refusal(m.refusal), m.message))

    # -- outcomes

    def on_applied(self, index: int, term: int, origin: int, sequence: int, results: Sequence[Any]) -> None:
        """Keep the results of a batch for `report_results`, if it is one of this node's."""
        batch = self._in_flight.get(sequence) if origin == self._origin else None
        if batch is None:
            return
        self._remove(batch)
        for item, result in zip(batch.items, results, strict=True):
            if item is not None:
                self._results.append((item.on_outcome, Applied(index, term, result)))

    def on_term_applied(self, term: int) -> None:
        """An entry of `term` was applied. Propose the commands again whose batch belongs to an earlier term."""
        if term <= self._applied_term:
            return
        self._applied_term = term
        for sequence in sorted(self._in_flight, reverse=True):
            batch = self._in_flight[sequence]
            if batch.term < term:
                self._put_back(batch)
                self.propose_soon()

    def on_snapshot_installed(self, term: int) -> None:
        """A snapshot replaced entries that this node has not seen. Any batch in flight may be among them."""
        for batch in list(self._in_flight.values()):
            self._end_batch(batch, SNAPSHOT_INSTALLED)
        self._applied_term = max(self._applied_term, term)

    def report_results(self) -> None:
        """Call back the callers whose commands were applied."""
        results, self._results = self._results, []
        for on_outcome, outcome in results:
            with suppress(Exception):  # an error of the caller must not disturb the log
                on_outcome(outcome)
        if self._queue:
            self.propose_soon()

    def tick(self, now: float) -> None:
        """End the proposals whose deadline has passed."""
        for batch in list(self._in_flight.values()):
            if batch.due <= now:
                self._end_expired(batch, now)
        self._refuse_expired()

    def _end_expired(self, batch: _Batch, now: float) -> None:
        """End the expired commands of a batch. The others still wait for its outcome."""
        for place, item in enumerate(batch.items):
            if item is not None and item.due <= now:
                batch.items[place] = None
                self._end(item, DEADLINE_PASSED)
        batch.due = min((item.due for item in batch.waiting()), default=float("inf"))
        if not batch.waiting():
            self._remove(batch)

    def _refuse_expired(self) -> None:
        for item in self._queue.take_expired(self._runtime.now()):
            self._end(item, NO_LEADER)

    def refuse_queued(self, refusal: Rejected) -> None:
        for item in self._queue.take_all():
            self._end(item, refusal)

    def refuse_new(self, refusal: Rejected) -> None:
        """Refuse all proposals from now on."""
        self._refusal = refusal

    @property
    def is_idle(self) -> bool:
        """Whether every caller has its outcome."""
        return not self._queue and not self._in_flight

    def abandon(self) -> None:
        """Give every caller an outcome, because the node stops."""
        self.refuse_new(self._refusal or STOPPING)
        self.refuse_queued(STOPPING)
        for batch in list(self._in_flight.values()):
            self._end_batch(batch, NODE_STOPPED)
        self.report_results()

    def _put_back(self, batch: _Batch) -> None:
        """Requeue the commands of a batch that was certainly not applied.

        They are not proposed at once, because the same leader would refuse them again. The next tick proposes them.
        """
        self._remove(batch)
        self._queue.put_back(batch.waiting())
        if self._state.disk_full:
            self.refuse_queued(DISK_FULL)

    def _remove(self, batch: _Batch) -> None:
        del self._in_flight[batch.sequence]
        if batch.forwarded_to is not None:
            self._in_flight_to_leader -= 1

    def _end_batch(self, batch: _Batch, outcome: ProposalEnd) -> None:
        self._remove(batch)
        for item in batch.waiting():
            self._end(item, outcome)

    def _end(self, item: QueuedCommand, outcome: ProposalEnd) -> None:
        self._runtime.call_soon(lambda: item.on_outcome(outcome))
