"""A complete Raft node as a single-threaded, callback-driven core.

`RaftCore` creates the node's components, routes messages and events between them, and runs their timer. Its
clock, disk and network are injected. `RaftNode` wraps it in coroutines for the tracker service, and the
deterministic simulation runs the same class in virtual time.

The components are:

* `Raft`: elections, log replication and commitment.
* `Proposals`: batching, forwarding and the outcomes of client commands.
* `ReadBarriers`: linearizable reads.
* `Membership`, `MembershipChanges`, `LeadershipTransfer` and `OperatorRequests`: cluster administration.
* `SnapshotCreation`, `SnapshotSending` and `SnapshotInstallation`: log compaction.
* `CatchUp`, `DiskHealth`, `DivergenceCheck`, `RunningProcesses` and `WallClocks`: failures outside Raft's fault
  model.

A node that does not support the active cluster version gets no entries, and its other messages are dropped,
so `is_connected` is true only for compatible nodes. Vote requests are ignored while a clone is known, because
both processes could vote in one term. A diverged node rejects proposals and reads until it has loaded the
leader's snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from cluster.consensus import ConsensusStatus, ProposalOutcome, ReplicatedStateMachine
from cluster.raft import messages
from cluster.raft.algorithm.raft import Raft
from cluster.raft.disk_health import DiskHealth
from cluster.raft.divergence import DivergenceCheck
from cluster.raft.entries import COMMANDS, Configuration, decode_batches, encode_configuration
from cluster.raft.membership.changes import MembershipChanges
from cluster.raft.membership.leadership_transfer import LeadershipTransfer, OnOutcome
from cluster.raft.membership.membership import Membership
from cluster.raft.membership.operator_requests import OperatorRequests
from cluster.raft.messages import Message
from cluster.raft.proposals.outcomes import DIVERGED, NOT_A_MEMBER, STOPPING
from cluster.raft.proposals.proposals import Proposals
from cluster.raft.reads import ReadBarriers
from cluster.raft.recovery.catch_up import CatchUp
from cluster.raft.recovery.startup import recover
from cluster.raft.running_processes import RunningProcesses
from cluster.raft.runtime import Handle, Runtime
from cluster.raft.settings import RaftSettings
from cluster.raft.snapshots.creation import SnapshotCreation
from cluster.raft.snapshots.installation import SnapshotInstallation
from cluster.raft.snapshots.sending import SnapshotSending
from cluster.raft.status import cluster_status
from cluster.raft.storage.journal import Journal
from cluster.raft.storage.stamp import NodeDisk
from cluster.raft.transport.interface import ConnectionEvents, Connections
from cluster.raft.wall_clocks import WallClocks
from trimaran.hints import command_line

log = logging.getLogger("cluster.raft")

# The kernel keeps a connection open while the other node's event loop is blocked, for example by its disk. The
# status therefore shows a node as unreachable once it has missed two of its periodic introductions.
_SILENT_INTERVALS = 3
# The interval between the ticks of a cluster's only node while it has nothing to do. The journal needs one a second.
_IDLE_TICK_SECONDS = 1.0


class RaftCore:
    """Implements `RaftHost` for the algorithm and `ConnectionEvents` for the transport.

    All methods run on the runtime's thread. Deadlines are absolute times on `Runtime.now`.
    """

    def __init__(
        self,
        settings: RaftSettings,
        disk: NodeDisk,
        runtime: Runtime,
        make_connections: Callable[[ConnectionEvents], Connections],
        state_machine: ReplicatedStateMachine,
        open_journal: Callable[..., Journal] = Journal.open,
    ) -> None:
        """Recover the node from its data folder. Raises `ConsensusStartError` if the folder is unsafe to use."""
        self.settings = settings
        self.runtime = runtime
        self.state_machine = state_machine
        self.wall_clocks = WallClocks(runtime)
        self.processes = RunningProcesses(runtime, settings.copy_check_seconds)
        # When each current connection was established, by node id. This includes outdated nodes, which still
        # exchange introductions.
        self._connected: dict[str, float] = {}
        self._heard_at: dict[str, float] = {}  # When each node last connected or introduced itself.
        # The highest cluster version that each node supports, from its latest introduction. An entry outlives
        # the connection, so that replication resumes immediately after a reconnect.
        self._cluster_versions: dict[str, int] = {}
        # The subset of `_connected` that was found to support the active cluster version. The components
        # learn of only these connections, through `is_connected` and their `on_connected` methods.
        self._compatible: set[str] = set()
        self._on_fatal: Callable[[str], None] | None = None
        self._fatal_reason: str | None = None
        self._on_leadership: list[Callable[[bool], None]] = []
        self._is_acting_leader = False  # The value last reported to the leadership callbacks.
        self._is_halted = False  # `halt` has run. A fatal error may set `state.stopped` before that.
        self._timer: Handle | None = None
        self._is_tick_postponed = False  # Whether `_timer` runs after `_IDLE_TICK_SECONDS`.

        recovered = recover(
            settings,
            disk,
            runtime,
            state_machine,
            open_journal=open_journal,
            on_fatal=self.fatal,
            on_disk_full=self._on_disk_full,
        )
        self.store = recovered.snapshots
        self.raft = Raft(self, recovered.journal, settings, runtime)
        self.state = self.raft.state
        if recovered.snapshot_index:
            self.raft.restore(recovered.snapshot_index)
        self._connections = make_connections(self)
        self.membership = Membership(
            self.state, self._connections, recovered.configuration, recovered.snapshot_index, self._on_removed
        )
        self.transfer = LeadershipTransfer(self.state)
        self.changes = MembershipChanges(self.raft, self.membership, self.transfer)
        # Requests to the leader are numbered from here, so that a late response to this node's previous
        # process matches none.
        origin = runtime.random.getrandbits(62)
        self.operator_requests = OperatorRequests(self.state, self.changes, self.transfer, origin)
        self.proposals = Proposals(self.raft, origin, is_paused=lambda: self.transfer.is_running)
        self.reads = ReadBarriers(self.raft, origin)
        self.snapshot_sending = SnapshotSending(self.state, self.store)
        self.snapshot_creation = SnapshotCreation(
            self.state, self.store, state_machine, self.snapshot_sending, self.membership.at
        )
        self.snapshot_installation = SnapshotInstallation(
            self.raft, self.store, state_machine, self.snapshot_creation, self._on_snapshot_installed
        )
        self.divergence = DivergenceCheck(
            self.raft, state_machine, self.store, self.snapshot_creation, self.snapshot_sending, self.transfer
        )
        self.disk_health = DiskHealth(self.state, self.transfer)
        self.catch_up = CatchUp(
            self.state,
            self.membership,
            self.changes,
            self.reads,
            self.processes,
            disk,
            recovered.stamp,
            self._introduce_to_all,
        )
        self._handlers: dict[type, Callable[[str, Any], None]] = {
            messages.AppendEntries: self.raft.receive,
            messages.Ack: self.raft.receive,
            messages.RequestVote: self.raft.receive,
            messages.Vote: self.raft.receive,
            messages.RequestPreVote: self.raft.elections.on_request_pre_vote,
            messages.PreVote: self.raft.elections.on_pre_vote,
            messages.TimeoutNow: self.raft.elections.on_timeout_now,
            messages.Probe: self.reads.on_probe,
            messages.ProbeAck: self.reads.on_probe_ack,
            messages.ReadIndex: self.reads.on_read_index,
            messages.ReadIndexAck: self.reads.on_read_index_ack,
            messages.Forward: self.proposals.on_forward,
            messages.ForwardRejected: self.proposals.on_forward_rejected,
            messages.SnapshotChunk: self.snapshot_installation.on_chunk,
            messages.SnapshotAck: self.snapshot_sending.on_snapshot_ack,
            messages.ControlRequest: self.operator_requests.on_request,
            messages.ControlResponse: self.operator_requests.on_response,
            messages.Removed: self.membership.on_removed,
            messages.Introduction: self._on_introduction,
            messages.ErrorReport: self.divergence.on_report,
            messages.DiskReport: self.disk_health.on_report,
        }
        self.membership.recover()

    def begin(self) -> None:
        """Start participating in the cluster. Call this once, after the transport is open."""
        self.raft.apply_committed()
        self.raft.elections.reset_timer()
        self._tick()

    def use_home_timers(self, enabled: bool) -> None:
        """Switch between the configured timers and those for homes. Timers affect only liveness, never safety."""
        if enabled != self.state.settings.has_home_timers:
            self.state.settings = self.settings.with_home_timers() if enabled else self.settings
            if self.state.leader_id is not None:
                self.raft.elections.reset_timer()

    def reject_proposals(self) -> None:
        """Reject new proposals because the node is about to stop. Pending proposals may still be applied."""
        self.proposals.reject_new(STOPPING)

    def halt(self) -> None:
        """Stop participating in the cluster and complete all pending requests. The files stay open until `close`."""
        if self._is_halted:
            return
        self._is_halted = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.changes.abandon()
        self.transfer.abandon()
        self.reads.abandon()
        self.proposals.abandon()
        self.operator_requests.abandon()
        self.state.stopped = True
        self._report_leadership(False)

    def close(self) -> None:
        self.store.close()
        self.state.journal.close()

    def on_fatal(self, callback: Callable[[str], None]) -> None:
        """Call `callback(reason)` after the node has halted because of a fatal error."""
        self._on_fatal = callback

    def on_leadership(self, callback: Callable[[bool], None]) -> None:
        """Call `callback(is_acting_leader)` whenever this node becomes or stops being the acting leader."""
        self._on_leadership.append(callback)

    def fatal(self, reason: str) -> None:
        """Halt the node in the next event loop iteration. Only the first reason is reported.

        The node keeps handling messages until then. If that is unsafe, also set `state.stopped`. `reason` is
        shown to the operator as it is; use `fail` for a bug, which has no advice of its own.
        """
        if self._fatal_reason is None:
            self._fatal_reason = reason
            self.runtime.call_soon(lambda: self._end(reason))

    def _end(self, reason: str) -> None:
        self.halt()
        if self._on_fatal is not None:
            self._on_fatal(reason)

    def _tick(self) -> None:
        if self.state.stopped:
            return
        self._is_tick_postponed = self._is_alone_and_idle()
        seconds = _IDLE_TICK_SECONDS if self._is_tick_postponed else self.state.settings.tick_seconds
        self._timer = self.runtime.call_later(seconds, self._tick)
        now = self.runtime.now()
        if self.processes.may_be_clone:
            self.processes.check_for_clone(self._connected.values(), is_alone=not self.state.other_voters)
        self.disk_health.tick(now)
        self.catch_up.tick(now)
        self.raft.tick(now)
        self.proposals.tick(now)
        self.reads.tick(now)
        self.transfer.tick(now)
        self.changes.tick(now)
        self.divergence.tick(now)
        self.snapshot_installation.tick()
        self.snapshot_sending.tick(now)
        self.snapshot_creation.tick()
        self.operator_requests.tick(now)
        if self.wall_clocks.is_sending_due(now, self.state.settings.introduction_seconds):
            self._introduce_to_all()
        self.proposals.propose_soon()

    def _is_alone_and_idle(self) -> bool:
        """Whether no timer needs precision: nobody expects heartbeats, and no write or disk operation is pending."""
        return (
            not self.state.others
            and not self._connected
            and self.state.is_acting_leader
            and not self.state.is_restored
            and self.proposals.is_idle
            and not self.changes.is_pending
            and self.runtime.syncer.current_operation is None
        )

    def _resume_ticks(self) -> None:
        """Return to the normal tick interval. Call this before anything that may end `_is_alone_and_idle`."""
        if self._is_tick_postponed and self._timer is not None:
            self._is_tick_postponed = False
            self._timer.cancel()
            self._timer = self.runtime.call_later(self.state.settings.tick_seconds, self._tick)

    def submit(self, command: bytes, deadline: float, on_outcome: Callable[[ProposalOutcome], None]) -> None:
        self._resume_ticks()
        if self.state.is_diverged:
            self.runtime.call_soon(lambda: on_outcome(DIVERGED))
        else:
            self.proposals.submit(command, deadline, on_outcome)

    def barrier(self, deadline: float, done: Callable[[bool], None]) -> None:
        if self.state.stopped or self.state.is_diverged:
            self.runtime.call_soon(lambda: done(False))
        else:
            self.reads.barrier(deadline, done)

    def control(self, action: str, argument: bytes, deadline: float, on_outcome: OnOutcome) -> None:
        self._resume_ticks()
        self.operator_requests.submit(action, argument, deadline, on_outcome)

    def status(self) -> ConsensusStatus:
        heard_after = self.runtime.now() - _SILENT_INTERVALS * self.state.settings.introduction_seconds
        return cluster_status(
            self.raft,
            self.membership,
            self.disk_health,
            self._cluster_versions | {self.state.node_id: self.state_machine.cluster_version_max},
            silent_nodes={node_id for node_id, heard_at in self._heard_at.items() if heard_at < heard_after},
            has_clone=self.processes.is_duplicated(),
        )

    # -- `ConnectionEvents`

    def on_connected(self, node_id: str) -> None:
        if self.state.stopped:
            return
        self._resume_ticks()
        self._connected[node_id] = self._heard_at[node_id] = self.runtime.now()
        if self.membership.turn_away_if_removed(node_id) or self.membership.notify_if_removed(node_id):
            return
        self._introduce(node_id)
        self._start_replication(node_id)

    def _introduce_to_all(self) -> None:
        for node_id in sorted(self._connected):
            self._introduce(node_id)

    def _introduce(self, node_id: str) -> None:
        introduction = messages.Introduction(
            self.membership.current_index,
            encode_configuration(self.membership.current),
            self.state_machine.cluster_version_max,
            self.runtime.wall_ms(),
            self.state.last_index,
            self.processes.incarnation,
            self.processes.has_clone(node_id),
            self.catch_up.stamp.generation,
            self.state.is_restored,
        )
        self.send(node_id, introduction)

    def _on_introduction(self, node_id: str, m: messages.Introduction) -> None:
        self.membership.on_introduction(node_id, m)
        was_restored = node_id in self.state.restored_nodes
        self.catch_up.on_introduction(node_id, m)
        self._heard_at[node_id] = self.runtime.now()
        self._cluster_versions[node_id] = m.cluster_version
        self.wall_clocks.record(node_id, m.wall_ms)
        # The incarnation is a random number per process. `m.has_clone` is the sender's verdict on this node.
        is_new_process = self.processes.record(node_id, m.incarnation, has_clone=m.has_clone)
        if was_restored:  # What it has confirmed in that state must not count later.
            self.reads.on_state_changed()
        if is_new_process or was_restored or m.is_restored or self.processes.has_clone(node_id):
            self.raft.replication.on_log_end(node_id, m.last_index)
        if m.cluster_version < self.state_machine.cluster_version:
            log.error(
                "node %s runs a version of Trimaran that is too old for this cluster: upgrade it",
                node_id,
            )
            self._compatible.discard(node_id)
        self._start_replication(node_id)

    def _start_replication(self, node_id: str) -> None:
        """Start replication with a node, once it has announced that it supports the active cluster version."""
        if node_id in self._compatible or node_id not in self._connected:
            return
        if self._cluster_versions.get(node_id, 0) < self.state_machine.cluster_version:
            return
        self._compatible.add(node_id)
        self.raft.replication.on_connected(node_id)
        self.proposals.on_connected(node_id)
        self.reads.on_connected(node_id)
        self.snapshot_sending.on_connected(node_id)

    def on_disconnected(self, node_id: str) -> None:
        self._connected.pop(node_id, None)
        self.wall_clocks.forget(node_id)
        self.divergence.on_disconnected(node_id)
        self._compatible.discard(node_id)
        if not self.state.stopped:
            self.raft.on_disconnected(node_id)

    def on_message(self, node_id: str, message: Message) -> None:
        """Dispatch a message to its handler, unless the sender or this node is currently barred from taking part."""
        if self.state.stopped or self.membership.is_removed or self.membership.turn_away_if_removed(node_id):
            return
        if self.processes.may_be_clone and not isinstance(message, messages.Introduction | messages.Removed):
            return
        # A node that has not announced its version yet is not treated as outdated.
        is_outdated = (
            self._cluster_versions.get(node_id, self.state_machine.cluster_version)
            < self.state_machine.cluster_version
        )
        if is_outdated and not isinstance(message, messages.Introduction):
            # The sender's state is stale, so it may forward a request that it should have rejected.
            return
        asks_for_vote = isinstance(message, messages.RequestVote | messages.RequestPreVote)
        if asks_for_vote and self.membership.notify_if_removed(node_id):
            return
        # `is_duplicated` means that this node has a clone, and `has_clone` that the candidate has one.
        if asks_for_vote and (self.processes.is_duplicated() or self.processes.has_clone(node_id)):
            return
        try:
            if not self.catch_up.intercept(node_id, message):
                self._handlers[type(message)](node_id, message)
        except Exception as error:
            # The handler may have left the state half updated, so continuing could violate safety.
            self.state.stopped = True
            self.fail(f"{type(message).__name__} from {node_id}: {type(error).__name__}: {error}.")
            raise

    def authorize(self, fingerprint: str) -> str | None:
        return self.membership.find_by_fingerprint(fingerprint)

    # -- `RaftHost`

    def send(self, node_id: str, message: Message) -> bool:
        return self._connections.send(node_id, message)

    def is_connected(self, node_id: str) -> bool:
        return node_id in self._compatible

    def apply(self, command: bytes, index: int, term: int) -> None:
        """Apply one committed entry. `command` is the entry's whole payload, whose first byte gives its kind.

        Only a `COMMANDS` entry reaches the state machine. A configuration took effect when it was appended
        (`on_log_changed`), and a no-op has no effect.
        """
        if command[:1] == COMMANDS:
            batches = decode_batches(command)
            try:
                results = self.state_machine.apply(
                    [client_command for _, _, commands in batches for client_command in commands]
                )
            except ValueError as error:
                self.state.stopped = True
                self.fatal(f"Entry {index} of the log could not be applied. {error}")
                return
            except Exception as error:
                # The state machine rolls back failed commands itself. An exception that still escapes is a
                # local problem, such as a MemoryError.
                self.state.stopped = True
                self.fatal(
                    f"Entry {index} of the log could not be applied: {error!r}. Free some memory and restart the node. "
                    f"If every node stops at this entry, skip it: {command_line('tracker restore', 'DIR')}"
                )
                return
            self.divergence.on_applied(index)
            # There is one result per command, in order, so each batch gets its slice.
            start = 0
            for origin, sequence, commands in batches:
                end = start + len(commands)
                self.proposals.on_applied(index, term, origin, sequence, results[start:end])
                start = end
        self.proposals.on_term_applied(term)

    def notify_applied(self) -> None:
        self.proposals.report_results()
        self.reads.on_applied()
        if self.state.is_acting_leader:
            self._report_leadership(True)

    def on_committed(self) -> None:
        self.raft.apply_committed()
        self._advance_membership()
        if self.state.is_leader:
            self.reads.confirm_soon()

    def on_acknowledged(self, node_id: str) -> None:
        self.snapshot_sending.on_log_acknowledged(node_id)
        self._advance_membership()

    def _advance_membership(self) -> None:
        if self.changes.is_pending:
            self.changes.advance()
        self.transfer.advance()

    def on_state_changed(self) -> None:
        if not self.state.is_leader:
            self._report_leadership(False)
        self.transfer.on_state_changed()
        self.changes.on_state_changed()
        self.membership.on_state_changed()
        self.reads.on_state_changed()
        self.snapshot_sending.on_state_changed()
        self.proposals.propose_soon()

    def _report_leadership(self, is_acting_leader: bool) -> None:
        if is_acting_leader != self._is_acting_leader:
            self._is_acting_leader = is_acting_leader
            for callback in self._on_leadership:
                callback(is_acting_leader)

    def on_quorum_lost(self) -> None:
        self.reads.on_quorum_lost()

    def on_log_changed(self, index: int) -> None:
        self.membership.on_log_changed(index)

    def send_snapshot(self, node_id: str) -> None:
        self.snapshot_sending.send_to(node_id)

    def on_conflict(self) -> None:
        self.catch_up.on_conflict()

    def fail(self, reason: str) -> None:
        self.fatal(f"Unexpected failure: {reason} The node is stopping to protect its data.")

    # -- callbacks from components

    def _on_snapshot_installed(self, index: int, term: int, configuration: Configuration | None) -> None:
        if configuration is not None:
            self.membership.on_snapshot_installed(index, configuration)
        self.divergence.on_snapshot_installed(index)
        self.proposals.on_snapshot_installed(term)
        self.notify_applied()

    def _on_removed(self, message: str) -> None:
        self.proposals.reject_new(NOT_A_MEMBER)
        self.proposals.reject_queued(NOT_A_MEMBER)
        self.fatal(message)

    def _on_disk_full(self, full: bool) -> None:
        self.state.set_disk_full(full)
        self.state.notify_if_changed()
