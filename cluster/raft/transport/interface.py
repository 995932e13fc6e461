"""The interfaces between the Raft core and its network transport."""

from __future__ import annotations

from typing import Protocol

from cluster.consensus import NodeInfo
from cluster.raft.messages import Message


class Connections(Protocol):
    def send(self, node_id: str, message: Message) -> bool:
        """Queue a message; return False if there is no connection. Messages arrive in order, at most once."""

    def dial(self, node: NodeInfo) -> None:
        """Connect to this node, and reconnect whenever the connection is lost."""

    def disconnect(self, node_id: str) -> None:
        """Close the connection to this node, and stop dialling it."""


class ConnectionEvents(Protocol):
    def on_connected(self, node_id: str) -> None: ...

    def on_disconnected(self, node_id: str) -> None: ...

    def on_message(self, node_id: str, message: Message) -> None: ...

    def authorize(self, fingerprint: str) -> str | None:
        """Return the id of the node with this key fingerprint, or None if no such node may connect."""
