"""Keeps a node whose data was restored, copied or moved out of all majorities until it has caught up.

Such a *restored* node may have forgotten entries that it has acknowledged, and terms in which it has voted. It
recovers in three steps:

1. It announces a new generation, and that it is restored. The others then count it only where all members agree, for
   votes (`Elections`) as well as for commits and reads (`RaftState.reached_by_quorum`).
2. The leader commits the generation, and then grants it a read index. The other nodes have thus confirmed that no
   forgotten vote has deposed the leader, and they ignore all earlier generations from now on.
3. Once its disk has the log up to that index, it counts again.

A node that learns of a later generation than its own is the old copy of a moved folder, and starts at step 1.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from cluster.raft.algorithm.state import RaftState
from cluster.raft.entries import Configuration, decode_configuration
from cluster.raft.membership.changes import MembershipChanges
from cluster.raft.membership.membership import Membership
from cluster.raft.messages import Introduction, Message, ReadIndex, ReadIndexAck
from cluster.raft.reads import ReadBarriers
from cluster.raft.running_processes import RunningProcesses
from cluster.raft.storage.stamp import CONFLICT, CONFLICT_MESSAGE, EMPTIED, NodeDisk, Stamp, write_stamp

log = logging.getLogger("cluster.raft")

_NOT_VOTING = "this node's data %s, so it does not vote until it has caught up with the other nodes"


class CatchUp:
    def __init__(
        self,
        state: RaftState,
        membership: Membership,
        changes: MembershipChanges,
        reads: ReadBarriers,
        processes: RunningProcesses,
        disk: NodeDisk,
        stamp: Stamp,
        on_changed: Callable[[], None],
    ) -> None:
        """`on_changed` must announce this node's generation, and whether it is restored, to the other nodes."""
        self._state = state
        self._membership = membership
        self._changes = changes
        self._reads = reads
        self._processes = processes
        self._disk = disk
        self._on_changed = on_changed
        self._generations: dict[str, int] = {}  # What each node, including this one, has last announced.
        self._use(stamp)
        if self._state.is_restored:
            log.warning(_NOT_VOTING, "was restored, copied or moved")

    def _use(self, stamp: Stamp) -> None:
        self.stamp = stamp
        self._is_asking = False
        self._read_index: int | None = None  # Set in step 2.
        self._state.is_emptied = stamp.origin == EMPTIED
        self._note(self._state.node_id, stamp.generation, is_restored=stamp.origin != self._disk.origin)

    def _note(self, node_id: str, generation: int, *, is_restored: bool) -> None:
        self._generations[node_id] = generation
        if is_restored:
            self._state.restored_nodes.add(node_id)
        else:
            self._state.restored_nodes.discard(node_id)

    def _change(self, stamp: Stamp) -> None:
        self._use(stamp)
        # If the write is lost, the node only has to catch up again.
        self._state.runtime.syncer.submit(partial(write_stamp, self._disk, stamp), lambda _: None)
        self._on_changed()

    def on_introduction(self, node_id: str, m: Introduction) -> None:
        self._note(node_id, m.generation, is_restored=m.is_restored)
        self._check_is_latest(decode_configuration(m.configuration))

    def _check_is_latest(self, configuration: Configuration) -> None:
        latest = configuration.generation_of(self._state.settings.node)
        if latest > self.stamp.generation:
            log.warning(_NOT_VOTING, "has also run elsewhere")
            self._change(self.stamp._replace(generation=latest).as_restored(self._state.runtime))
            self._state.step_down()

    def _generations_ahead(self, node_id: str, configuration: Configuration) -> int:
        """Return by how much a member's announced generation exceeds the recorded one; 0 if either is unknown."""
        node = configuration.find(node_id)
        if node is None or node_id not in self._generations:
            return 0
        return self._generations[node_id] - configuration.generation_of(node)

    def _is_committed(self, node_id: str) -> bool:
        return self._generations_ahead(node_id, self._membership.at(self._state.commit_index)) <= 0

    def intercept(self, node_id: str, message: Message) -> bool:
        """Handle a message that must not reach Raft because of a restore, and return whether it was one."""
        state = self._state
        if self._generations_ahead(node_id, self._membership.current) < 0:
            return not isinstance(message, Introduction)  # The sender is an old copy.
        if (
            isinstance(message, ReadIndex)
            and node_id in state.restored_nodes
            and not self._is_committed(node_id)
        ):
            state.host.send(node_id, ReadIndexAck(message.request, index=0, ok=False))
            return True
        return False

    def tick(self, now: float) -> None:
        state = self._state
        self._check_is_latest(self._membership.current)
        if state.is_leader:
            self._record_generations()
        if not state.is_restored:
            return
        if self._read_index is not None:
            if min(state.applied_index, state.journal.synced_index) >= self._read_index:
                log.info("this node has caught up, and votes again")
                self._change(self.stamp._replace(origin=self._disk.origin))
        elif not self._is_asking and (not state.is_leader or self._is_committed(state.node_id)):
            self._is_asking = True
            deadline = now + state.settings.leader_fallback_seconds
            self._reads.read_index(deadline, partial(self._on_read_index, self.stamp))

    def _on_read_index(self, stamp: Stamp, index: int | None) -> None:
        if stamp == self.stamp:
            self._is_asking, self._read_index = False, index

    def _record_generations(self) -> None:
        state, current = self._state, self._membership.current
        for node in current.members:
            node_id = node.node_id
            is_present = node_id == state.node_id or state.host.is_connected(node_id)
            # Two copies that run at once would take turns without end.
            if (
                self._generations_ahead(node_id, current) > 0
                and is_present
                and not self._processes.has_clone(node_id)
            ):
                self._changes.try_to_append(current.with_generation(node, self._generations[node_id]))
                return

    def on_conflict(self) -> None:
        """Stop the node, and keep it from starting again."""
        state = self._state
        state.stopped = True
        stamp = self.stamp._replace(origin=CONFLICT)
        state.runtime.syncer.submit(
            partial(write_stamp, self._disk, stamp), lambda _: state.host.fatal(CONFLICT_MESSAGE)
        )
