"""A deterministic simulation of a whole cluster: real Raft code on a simulated clock, network and disks.

`World` starts and stops the simulated processes, plays the operator who changes the membership, and checks
Raft's safety properties after every step. All randomness derives from the seed, so a failure can be replayed.
Adding, removing or reordering a random draw changes what every seed does, including the seeds that tests rely
on.
"""

from __future__ import annotations

import hashlib
import random
from collections import Counter
from collections.abc import Callable
from typing import Any
from zlib import crc32

import msgspec

from chaos_tests.simulation.clock import Clock
from chaos_tests.simulation.cluster.clients import DEADLINE_SECONDS, Clients
from chaos_tests.simulation.cluster.process import Process
from chaos_tests.simulation.corrections import Corrections
from chaos_tests.simulation.network import Network
from chaos_tests.simulation.result import Result, ViolationError
from chaos_tests.simulation.state_machine import SimulatedStateMachine
from cluster.consensus import NodeInfo
from cluster.raft.core import RaftCore
from cluster.raft.messages import Message
from cluster.raft.settings import RaftSettings
from cluster.raft.storage.stamp import CONFLICT_MESSAGE

CLUSTER = "simulated"


def node_info(node_id: str) -> NodeInfo:
    return NodeInfo(node_id, f"{node_id}:7100", f"http://{node_id}:7000", f"key-of-{node_id}")


class World:
    """The state of one simulated run. `tuning` overrides fields of `RaftSettings`."""

    def __init__(
        self, seed: int, scenario: str, corrections: Corrections, size: int, tuning: dict[str, Any]
    ) -> None:
        self.result = Result(seed, scenario)
        self.rng = random.Random(seed * 7919 + crc32(scenario.encode()))
        self.corrections = corrections
        self.clock = Clock()
        self.fault_counts: Counter[str] = self.result.fault_counts
        self.network = Network(self.clock, random.Random(self.rng.getrandbits(64)), self.fault_counts)
        self.network.flooded = lambda sender, receiver: self.violation(
            "unbounded message loop", f"{sender} to {receiver}"
        )
        self.network.watch = self._watch
        self.tuning = tuning
        self.processes: dict[str, Process] = {}
        self.leaders: dict[int, str] = {}  # The leader of each term.
        # (term, CRC of the command) for each committed index.
        self.entries: dict[int, tuple[int, int]] = {}
        self.chains: dict[int, int] = {}  # The state machine's hash chain at each revision.
        self.contents: dict[int, bytes] = {}  # The command that produced each revision.
        self.clients = Clients(self)
        self.faults_over = False
        self.when_faults_end: list[Callable[[], None]] = []
        self.steady_term: int | None = None  # While set, a leader in any other term is a violation.
        self.no_snapshot_needed = False  # While set, sending a snapshot is a violation.
        # Callbacks that see every delivered message, by the name of the fault that registered them.
        self.watching: dict[str, Callable[[str, str, Message], None]] = {}
        self._trace = hashlib.blake2b(digest_size=16)
        self._node_count = size
        self.planned_changes: list[tuple[str, str]] = []  # The operator's queue of (action, node id).
        self.lost_nodes: set[str] = set()  # Nodes that cannot start and are being replaced.
        self.damaged_node = ""  # The id of the one node whose disk is currently damaged, or "".
        founders = tuple(node_info(f"n{number}") for number in range(1, size + 1))
        for info in founders:
            self.processes[info.node_id] = Process(self, info.node_id, founders)
        for process in list(self.processes.values()):
            process.start()
        self.clock.later(0.3, self._operate)
        self.clock.later(1.0, self._replace_orphans)
        self.clients.begin()

    # -- services for processes and clients

    def settings(self, process: Process) -> RaftSettings:
        return RaftSettings(
            node=node_info(process.node_id),
            cluster_id=CLUSTER,
            founders=process.founders,
            may_create=not process.started_once,
            **self.tuning,
        )

    def new_state_machine(self, process: Process) -> SimulatedStateMachine:
        def applied(revision: int, chain: int, command: bytes) -> None:
            if process.has_lost_history:
                return
            if self.chains.setdefault(revision, chain) != chain:
                self.violation("state machines differ", f"{process.node_id} at revision {revision}")
            self.contents.setdefault(revision, command)

        return SimulatedStateMachine(
            applied,
            lambda request: self.violation("request applied twice", f"{process.node_id}: {request}"),
            deduplicates=self.corrections.deduplicates_requests,
            rejects_by_value=self.corrections.rejects_by_value,
        )

    def log(self, *what: object) -> None:
        """Add an event to the trace digest, which shows whether two runs were identical."""
        self._trace.update(repr((round(self.clock.now, 6), *what)).encode())

    def _watch(self, sender: str, receiver: str, data: bytes, message: Message) -> None:
        self._trace.update(b"%d" % crc32(data, crc32(f"{sender}>{receiver}@{self.clock.now:.6f}".encode())))
        for arrived in list(self.watching.values()):
            arrived(sender, receiver, message)

    def violation(self, kind: str, detail: str) -> None:
        """Record a violation, and end the run by raising `ViolationError`."""
        self.result.violations.append(f"{kind} at {self.clock.now:.3f} s: {detail}")
        self.log("violation", kind)
        raise ViolationError(kind)

    def at_the_latest(self, seconds: float, action: Callable[[], None]) -> None:
        """Run `action` once: after `seconds`, or when the faults end."""

        def run() -> None:
            if run in self.when_faults_end:
                self.when_faults_end.remove(run)
                action()

        self.when_faults_end.append(run)
        self.clock.later(seconds, run)

    # -- process lifecycle

    def kill(self, process: Process) -> None:
        if process.up:
            self.log("kill", process.node_id)
            self.fault_counts["killed"] += 1
            self.clients.forget(process)
            process.stop()

    def lose_power(self, process: Process) -> None:
        if process.up:
            self.kill(process)
        self.log("power", process.node_id)
        self.fault_counts["power_lost"] += 1
        process.disk.power_lost()

    def node_ended(self, process: Process, reason: str) -> None:
        """Handle a node that stopped itself. Only a removal, a disk failure or a real conflict is a valid reason."""
        self.log("ended", process.node_id, reason)
        core = process.core
        if core is not None and core.membership.is_removed:
            self.fault_counts["removed_node_told"] += 1
        elif "disk failed" in reason.lower():
            self.fault_counts["ended_by_failed_sync"] += 1
            process.disk.after_failed_sync()
        elif reason == CONFLICT_MESSAGE and process.has_lost_history:
            self.fault_counts["ended_by_conflict"] += 1
        else:
            self.violation("node stopped unexpectedly", f"{process.node_id}: {reason}")
        self.clients.forget(process)
        process.stop()

    def restart(self, process: Process) -> None:
        if not process.up and process.start_error is None and self.processes.get(process.node_id) is process:
            if process.ended is not None and ("removed" in process.ended or process.has_lost_history):
                return
            process.start()

    def pause(self, process: Process, seconds: float) -> None:
        runtime = process.runtime
        if runtime is None or runtime.paused:
            return
        self.log("pause", process.node_id)
        self.fault_counts["paused"] += 1
        runtime.paused = True

        def resume() -> None:
            if runtime.alive:
                runtime.resume()

        self.clock.later(seconds, resume)

    # -- the operator

    def plan_change(self, action: str, node_id: str) -> None:
        self.planned_changes.append((action, node_id))

    def new_node(self) -> str:
        self._node_count += 1
        return f"n{self._node_count}"

    def _operate(self) -> None:
        """Execute the planned changes one at a time, with retries. Plan to replace any node that cannot start."""
        for process in list(self.processes.values()):
            if process.start_error is not None and process.node_id not in self.lost_nodes:
                self.lost_nodes.add(process.node_id)
                self.planned_changes[:0] = [("remove", process.node_id), ("add", self.new_node())]
        if not self.planned_changes:
            damaged = self.processes.get(self.damaged_node)
            if not self.lost_nodes and (damaged is None or damaged.up):
                self.damaged_node = ""
            self.clock.later(0.3, self._operate)
            return
        action, node_id = self.planned_changes[0]
        up = [process for process in self.processes.values() if process.awake]
        if not up:
            self.clock.later(0.3, self._operate)
            return
        process = self.rng.choice(up)
        core, runtime = process.core, process.runtime
        assert core is not None and runtime is not None
        argument = node_id.encode()
        if action == "add":
            argument = msgspec.msgpack.encode(node_info(node_id))
            if node_id not in self.processes:
                self.processes[node_id] = Process(self, node_id, tuple(core.membership.current.voters))
                self.processes[node_id].start()
        is_finished = [False]

        def ended(outcome: str, message: str) -> None:
            if is_finished[0]:
                return
            is_finished[0] = True
            self.log("operator", action, node_id, outcome)
            is_removed = action == "remove" and (outcome == "done" or "There is no node" in message)
            is_final = action == "transfer" or "was removed" in message
            if outcome == "done" or is_removed or is_final:
                self.fault_counts[f"operator_{action}"] += outcome == "done"
                if self.planned_changes and self.planned_changes[0] == (action, node_id):
                    self.planned_changes.pop(0)
                if is_removed and node_id in self.lost_nodes:
                    self.lost_nodes.discard(node_id)
                    self.processes.pop(node_id, None)
            elif action == "remove" and "cannot remove itself" in message:
                self.planned_changes.insert(0, ("transfer", ""))
            self.clock.later(self.rng.uniform(0.05, 0.5), self._operate)

        deadline = runtime.now() + DEADLINE_SECONDS
        process.deliver(lambda: core.control(action, argument, deadline, ended))
        self.clock.later(DEADLINE_SECONDS + 2.0, lambda: ended("unknown", ""))

    def _replace_orphans(self) -> None:
        """Replace any node that knows none of the current members.

        Every member that such a node knew was removed while it was offline, so it accepts no connection and
        cannot catch up. A real operator has to replace the node too.
        """
        self.clock.later(1.0, self._replace_orphans)
        leader = self.leader()
        if leader is None or leader.core is None or not leader.core.state.is_acting_leader:
            return
        current = leader.core.membership.current
        members = {node.node_id for node in (*current.voters, *current.learners)}
        for process in list(self.processes.values()):
            others = members - {process.node_id}
            if not process.awake or not others or any(process.knows(member_id) for member_id in others):
                process.orphaned_seconds = 0
                continue
            process.orphaned_seconds += 1
            if process.orphaned_seconds < 5:
                continue
            self.log("estranged", process.node_id)
            self.fault_counts["estranged"] += 1
            self.kill(process)
            if process.node_id in current.voter_ids():
                process.start_error = (
                    "it knows none of the current members"  # Makes the operator replace the node.
                )
            else:
                del self.processes[process.node_id]  # If the node is still to be added, it starts afresh.

    # -- invariants

    def check(self, process: Process) -> None:
        """Check Election Safety and State Machine Safety (Raft paper, figure 3), and the scenario's own invariants."""
        core = process.core
        if core is None or process.has_lost_history:
            return
        state = core.state
        if process.has_forgotten and state.journal.synced_index >= max(self.entries, default=0):
            process.has_forgotten = False
        if state.is_leader:
            first = self.leaders.setdefault(state.term, process.node_id)
            if first != process.node_id:
                self.violation(
                    "two leaders in one term", f"{first} and {process.node_id} in term {state.term}"
                )
            if self.steady_term is not None and state.term != self.steady_term:
                self.violation("a live leader was deposed", f"{process.node_id} leads term {state.term}")
        commit = state.commit_index
        if commit > process.checked_commit:
            log = state.journal
            first_index = log[0][1]
            start = max(process.checked_commit + 1, first_index + 1)
            for command, index, term in log[start - first_index : commit + 1 - first_index]:
                content = (term, crc32(command))
                if self.entries.setdefault(index, content) != content:
                    self.violation(
                        "committed entry differs",
                        f"{process.node_id} at index {index}: {content}, {self.entries[index]}",
                    )
            process.checked_commit = commit
        if state.is_leader:
            self._check_new_voters(process, core)
        if len(process.disk.parts()) > 2:
            self.violation("partial snapshots accumulate", f"{process.node_id}: {process.disk.parts()}")
        if self.no_snapshot_needed and core.snapshot_sending.sent:
            self.violation("snapshot for a short absence", f"{process.node_id} sent one")

    def _check_new_voters(self, process: Process, core: RaftCore) -> None:
        """Check that a newly promoted voter has everything that was committed on disk, within the allowed lag.

        A voter is new if it is missing from the previous configuration in the same log. Changes that exist
        only in another node's log, and configurations that came from a snapshot, are ignored.
        """
        state, index = core.state, core.membership.current_index
        change = (state.term, index)
        if (
            change <= process.checked_change
            or index <= state.first_index
            or state.term_at(index) != state.term
        ):
            return
        process.checked_change = change
        committed = min(state.commit_index, index)
        before = core.membership.at(index - 1).voter_ids()
        for node_id in sorted(core.membership.current.voter_ids() - before):
            new = self.processes.get(node_id)
            if (
                new is not None
                and not new.damaged
                and new.durable_index + self.tuning["learner_lag_entries"] < committed
            ):
                self.violation(
                    "a voter counts before it has caught up",
                    f"{node_id} has {new.durable_index} of {committed}, by {process.node_id} in term {state.term}",
                )

    # -- queries and results

    def leader(self) -> Process | None:
        """Return the running, unpaused leader with the highest term, or None."""
        leading = [
            (process.core.state.term, process.node_id)
            for process in self.processes.values()
            if process.core is not None and process.awake and process.core.state.is_leader
        ]
        return self.processes[max(leading)[1]] if leading else None

    def finish(self) -> Result:
        self.result.virtual_seconds = self.clock.now
        self.result.terms = len(self.leaders)
        self._trace.update(repr((self.clock.steps, sorted(self.clients.acknowledged.items()))).encode())
        self.result.digest = self._trace.hexdigest()
        return self.result
