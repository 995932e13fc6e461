"""The interface between a Raft node and its connections to the other nodes.

`Transport` (`transport.py`) implements `Connections` on sockets; the simulation (`chaos_tests/simulation/network.py`)
implements it in memory. `RaftCore` (`cluster/raft/core.py`) implements `ConnectionEvents`.
"""

from __future__ import annotations

from typing import Protocol

from cluster.consensus import NodeInfo
from cluster.raft.messages import Message


class Connections(Protocol):
    """The connections to the other nodes."""

    def send(self, node_id: str, message: Message) -> bool:
        """Queue a message; return False if there is no connection. Messages arrive in order, at most once."""

    def dial(self, node: NodeInfo) -> None:
        """Keep a connection to this node from now on."""

    def hang_up(self, node_id: str) -> None:
        """Close the connection to this node, and stop dialling it."""


class ConnectionEvents(Protocol):
    """What the connections report to their node, and ask it."""

    def on_connected(self, node_id: str) -> None: ...

    def on_disconnected(self, node_id: str) -> None: ...

    def on_message(self, node_id: str, message: Message) -> None: ...

    def authorize(self, fingerprint: str) -> str | None:
        """Return the id of the node that has the certificate with this key; None if no node may connect with it."""
