"""Tracks the cluster configuration that this node's log defines.

A configuration takes effect as soon as it is appended, whether or not it is committed (Raft thesis, 4.1). It
is rolled back if its entry is overwritten, and is read from the log again after a restart.

Nodes exchange their configurations in `Introduction` messages. An announced configuration only decides who
may connect and which addresses are dialled. It must never affect voting or commitment, which follow the log
alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from cluster.consensus import NodeInfo
from cluster.raft.algorithm.state import RaftState
from cluster.raft.entries import CONFIGURATION, Configuration, decode_configuration
from cluster.raft.membership.member_connections import MemberConnections
from cluster.raft.messages import Introduction, Removed
from cluster.raft.transport.interface import Connections


class _Logged(NamedTuple):
    entry_index: int
    configuration: Configuration


class Membership:
    def __init__(
        self,
        state: RaftState,
        connections: Connections,
        configuration: Configuration,
        index: int,
        on_removed: Callable[[str], None],
    ) -> None:
        """Start from `configuration`, which was active at the latest snapshot's `index` (0 without a snapshot).

        `on_removed(message)` is called when this node learns that it was removed from the cluster.
        """
        self._state = state
        self._on_removed = on_removed
        self.connections = MemberConnections(connections, self._state)
        self._configurations = [_Logged(index, configuration)]  # Oldest first, and never empty.
        self._introduced: _Logged | None = None  # The newest configuration announced by another member.
        self._introducer_key = ""  # The key of that member.
        # Removed nodes that have been notified under the current leader.
        self._notified: set[str] = set()
        self.is_removed = False

    @property
    def current(self) -> Configuration:
        """The active configuration, which may be uncommitted."""
        return self._configurations[-1].configuration

    @property
    def current_index(self) -> int:
        return self._configurations[-1].entry_index

    def at(self, index: int) -> Configuration:
        """Return the configuration that was active at log index `index`."""
        for start, configuration in reversed(self._configurations):
            if start <= index:
                return configuration
        return self._configurations[0].configuration

    def recover(self) -> None:
        """Activate the latest configuration in the log after a restart."""
        self._read_log(self.current_index + 1)
        self._activate()

    def on_log_changed(self, index: int) -> None:
        """Update the configuration after the entries from `index` onwards were appended or overwritten."""
        before = self.current
        while len(self._configurations) > 1 and self._configurations[-1].entry_index >= index:
            self._configurations.pop()
        self._read_log(index)
        if self.current is not before:
            self._activate()

    def on_snapshot_installed(self, index: int, configuration: Configuration) -> None:
        """Replace the configurations up to `index` with the snapshot's. Keep later ones that are still in the log."""
        last_index = self._state.last_index
        later = [item for item in self._configurations if index < item.entry_index <= last_index]
        self._configurations = [_Logged(index, configuration), *later]
        self._activate()

    def _read_log(self, start: int) -> None:
        log = self._state.journal
        for command, index, _ in log[max(0, start - self._state.first_index) :]:
            if command[:1] == CONFIGURATION:
                self._configurations.append(_Logged(index, decode_configuration(command)))

    def _activate(self) -> None:
        if any(node.key_fingerprint == self._introducer_key for node in self.current.removed):
            self._introduced = None  # A thief may have announced it, in order to keep access.
            self._introducer_key = ""
        self._state.set_members(self.current.voters, self.current.learners)
        self._update_connections()

    def _update_connections(self) -> None:
        """Dial the current members at their most recently announced addresses."""
        members = self.current
        for node in self._introduced_members():
            known = members.find(node.node_id)
            if known is not None and known.key_fingerprint == node.key_fingerprint:
                members = members.with_address(node)
        self.connections.update(members)

    def on_introduction(self, node_id: str, m: Introduction) -> None:
        """Accept connections from the members that another member announces, and dial their new addresses.

        Otherwise a node that was offline while members were added would reject all of them, even a new
        leader. A node that was offline while every address changed would never find the leader.
        """
        is_new = self._introduced is None or m.index > self._introduced.entry_index
        sender = self.current.find(node_id)
        if sender is not None and m.index > self.current_index and is_new:
            self._introducer_key = sender.key_fingerprint
            self._introduced = _Logged(m.index, decode_configuration(m.configuration))
            self._update_connections()

    def _may_connect(self) -> Iterator[NodeInfo]:
        yield from self.current.members
        yield from self._removed_nodes()  # They may connect so that they can be notified.
        yield from self._introduced_members()

    def _removed_nodes(self) -> Iterator[NodeInfo]:
        """Yield the removed nodes, except those whose id another member has announced as in use again."""
        for node in self.current.removed:
            if all(member.node_id != node.node_id for member in self._introduced_members()):
                yield node

    def _is_removed(self, node_id: str) -> bool:
        return any(node.node_id == node_id for node in self._removed_nodes())

    def _introduced_members(self) -> tuple[NodeInfo, ...]:
        """Return the members that another member announced, unless this node's log has caught up since."""
        if self._introduced is None or self._introduced.entry_index <= self.current_index:
            return ()
        return self._introduced.configuration.members

    def may_connect(self, node_id: str) -> bool:
        return any(node.node_id == node_id for node in self._may_connect())

    def find_by_fingerprint(self, fingerprint: str) -> str | None:
        """Return the id of the node that may connect with this key."""
        return next(
            (node.node_id for node in self._may_connect() if node.key_fingerprint == fingerprint), None
        )

    def notify_if_removed(self, node_id: str) -> bool:
        """Return whether a node has been removed, and notify it if the active configuration is committed."""
        if not self._is_removed(node_id):
            return False
        if self.current_index <= self._state.commit_index:
            self._notified.add(node_id)
            self._state.host.send(node_id, Removed(self.current_index))
        return True

    def turn_away_if_removed(self, node_id: str) -> bool:
        """Return whether a node's removal is committed, and if so, notify it and close its connections.

        Its key may have been stolen, so nothing that it sends may have an effect. Until the removal is committed, the
        node can still become the leader and overwrite it.
        """
        if not self._is_removed(node_id) or not self.at(self._state.commit_index).is_removed(node_id):
            return False
        self.notify_if_removed(node_id)
        self.connections.hang_up_soon(node_id)
        return True

    def notify_removed_nodes(self) -> None:
        """Notify every removed node that has not been notified under the current leader."""
        removed = [node.node_id for node in self.current.removed]
        self._notified.intersection_update(removed)
        for node_id in removed:
            if node_id not in self._notified:
                self.notify_if_removed(node_id)

    def on_removed(self, node_id: str, m: Removed) -> None:
        """Stop this node when a member reports its removal, unless the log shows that it was added again."""
        is_from_member = self.current.find(node_id) is not None
        was_added_again = self.current_index > m.index and self.current.find(self._state.node_id) is not None
        if not is_from_member or was_added_again:
            return
        if not self.is_removed:
            self.is_removed = True
            self._on_removed(
                f"This node was removed from the cluster (reported by {node_id}). "
                "To rejoin, empty its data folder and invite it as a new node."
            )

    def on_state_changed(self) -> None:
        """Forget which removed nodes were notified, so that the next leader notifies them again."""
        self._notified.clear()
