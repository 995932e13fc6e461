"""What the service needs to know about the links between nodes, beyond what Raft reports."""

from __future__ import annotations

import socket

from cluster.consensus import NodeInfo
from trimaran.tasks import AsyncCallback


class Links:
    """The links of a cluster whose nodes have fixed addresses. The node package extends this for nodes in homes."""

    def urls_of(self, node: NodeInfo) -> list[str]:
        """Return the known URLs of a node in a home, the current ones first. A server has none."""
        return []

    def neighbours_of(self, node: NodeInfo) -> set[str]:
        """Return the keys of the nodes that a node is connected to, as far as the nodes connected to this one say."""
        return set()

    def fault_of(self, node: NodeInfo) -> str:
        """Return why another node says that it is not ready although it keeps up with the leader, or ""."""
        return ""

    async def take_raft_connection(self, opened: socket.socket, address: str, turn: AsyncCallback) -> bool:
        """Take over a new connection to the API port if it is meant for Raft, or close a silent one. Return whether so.

        `turn` is awaited before a TLS handshake, to apply the port's rate limit.
        """
        return False

    async def pass_on_ca(self, node: NodeInfo, key_pem: str, *, publish: bool) -> None:
        """Make another node call `CaRotation.use_ca`, and wait for that. Raises `ConnectionError` for any failure."""
        raise ConnectionError(f"this node has no connection to {node.node_id}")
