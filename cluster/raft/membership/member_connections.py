"""Keeps the transport's connections in line with the active configuration."""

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
        # The nodes being dialled, by id, with their configured addresses. Former members stay for a moment.
        self._dialled: dict[str, NodeInfo] = {}
        self._leaving: set[str] = set()  # Former members whose connections will be closed shortly.
        # Addresses from `tracker run --peers`, by node id, for nodes that have moved.
        self._address_overrides = dict(state.settings.peers)
        self._replaced_addresses: dict[str, str] = {}  # The configured address that each override replaces.

    def update(self, configuration: Configuration) -> None:
        """Dial new members and members whose address or key changed. Disconnect removed nodes after a delay."""
        members = {node.node_id: node for node in configuration.members}
        members.pop(self._state.node_id, None)
        for node_id in sorted(members):
            node, before = members[node_id], self._dialled.get(node_id)
            if before is not None and before != node:
                self._connections.disconnect(node_id)  # The connection leads to the old address or key.
            if before != node or node_id in self._leaving:
                self._connections.dial(self._with_address_override(node))
            self._dialled[node_id] = node
            self._leaving.discard(node_id)
        for node_id in sorted(self._dialled.keys() - members.keys()):
            self.hang_up_soon(node_id)

    def hang_up_soon(self, node_id: str) -> None:
        """Disconnect a node that is no member, after a delay in which it can be notified of its removal."""
        if node_id not in self._leaving:
            self._leaving.add(node_id)
            self._state.runtime.call_later(_HANG_UP_SECONDS, partial(self._hang_up, node_id))

    def _with_address_override(self, node: NodeInfo) -> NodeInfo:
        """Apply the operator's address override, unless the node's address in the configuration has since changed."""
        moved_to = self._address_overrides.get(node.node_id)
        if moved_to is None:
            return node
        # The override replaces the address that the node had when this process first dialled it.
        replaced_address = self._replaced_addresses.setdefault(node.node_id, node.raft)
        if node.raft != replaced_address:
            return node  # The configuration has a newer address, which supersedes the override.
        return replace(node, raft=moved_to)

    def _hang_up(self, node_id: str) -> None:
        if node_id in self._leaving:  # The node may have been added again in the meantime.
            self._leaving.discard(node_id)
            self._dialled.pop(node_id, None)
            self._connections.disconnect(node_id)
