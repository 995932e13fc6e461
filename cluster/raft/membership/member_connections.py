"""The connections to the members: this node dials every voter and learner of the configuration in force.

`Membership` (`membership.py`) calls `update` whenever the configuration changes.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from cluster.consensus import NodeInfo
from cluster.raft.algorithm.state import RaftState
from cluster.raft.entries import Configuration
from cluster.raft.transport.interface import Connections

_HANG_UP_SECONDS = 1.0


class MemberConnections:
    def __init__(self, connections: Connections, state: RaftState) -> None:
        self._connections = connections
        self._state = state
        self._dialled: dict[str, NodeInfo] = {}
        self._leaving: set[str] = set()  # dialled nodes that are no members any more
        self._moved = dict(state.settings.peers)
        self._left_addresses: dict[str, str] = {}  # of the moved nodes, in the membership

    def update(self, configuration: Configuration) -> None:
        """Dial new members, and members with a new address or key. Hang up on removed nodes a little later."""
        members = {node.node_id: node for node in configuration.members}
        members.pop(self._state.node_id, None)
        for node_id in sorted(members):
            node, before = members[node_id], self._dialled.get(node_id)
            if before is not None and before != node:
                self._connections.hang_up(node_id)  # the connection leads to the node that had this id before
            if before != node or node_id in self._leaving:
                self._connections.dial(self._at_new_address(node))
            self._dialled[node_id] = node
            self._leaving.discard(node_id)
        for node_id in sorted(self._dialled.keys() - members.keys() - self._leaving):
            self._leaving.add(node_id)
            # The leader still has to tell the node of its removal.
            self._state.runtime.call_later(_HANG_UP_SECONDS, partial(self._hang_up, node_id))

    def _at_new_address(self, node: NodeInfo) -> NodeInfo:
        """Return the node with the address that the operator has given, until the membership has another one."""
        moved_to = self._moved.get(node.node_id)
        if moved_to is None or self._left_addresses.setdefault(node.node_id, node.raft) != node.raft:
            return node
        return replace(node, raft=moved_to)

    def _hang_up(self, node_id: str) -> None:
        if node_id in self._leaving:  # unless it was added again
            self._leaving.discard(node_id)
            del self._dialled[node_id]
            self._connections.hang_up(node_id)
