"""The members of the cluster, as this node's log names them.

`RaftCore` (`cluster/raft/core.py`) reports every change of the log to `Membership`. A configuration is in force as soon
as it is in the log, whether or not it is committed (Raft thesis, 4.1). A restarted node therefore finds it there again.
`Membership` also decides which nodes may connect, and tells removed nodes of their removal. `changes.py` writes new
configurations, `member_connections.py` keeps the connections.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from cluster.consensus import NodeInfo
from cluster.raft.algorithm.state import RaftState
from cluster.raft.entries import CONFIGURATION, Configuration, decode_configuration, encode_configuration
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
        """`configuration` was in force at `index`, the end of the latest snapshot; 0 without one.

        `on_removed(message)` is called when the cluster has removed this node.
        """
        self._state = state
        self._on_removed = on_removed
        self._connections = MemberConnections(connections, self._state)
        self._configurations = [_Logged(index, configuration)]  # oldest first
        self._introduced: _Logged | None = None  # the newest that another member has told
        self._notified: set[str] = set()  # removed nodes that this leader has told of their removal
        self.is_removed = False

    # -- configurations

    @property
    def current(self) -> Configuration:
        """The configuration in force."""
        return self._configurations[-1].configuration

    @property
    def current_index(self) -> int:
        return self._configurations[-1].entry_index

    def at(self, index: int) -> Configuration:
        """Return the configuration that was in force at `index`."""
        for start, configuration in reversed(self._configurations):
            if start <= index:
                return configuration
        return self._configurations[0].configuration

    def recover(self) -> None:
        """Put the latest configuration of the log in force after a restart."""
        self._read_log(self.current_index + 1)
        self._enforce()

    def on_log_changed(self, index: int) -> None:
        """Follow the log, whose entries from `index` on were added or replaced."""
        before = self.current
        while len(self._configurations) > 1 and self._configurations[-1].entry_index >= index:
            self._configurations.pop()
        self._read_log(index)
        if self.current is not before:
            self._enforce()

    def on_snapshot_installed(self, index: int, configuration: Configuration) -> None:
        """Replace the configurations up to `index` by the snapshot's. Later ones stay if they are still in the log."""
        last_index = self._state.last_index
        later = [item for item in self._configurations if index < item.entry_index <= last_index]
        self._configurations = [_Logged(index, configuration), *later]
        self._enforce()

    def _read_log(self, start: int) -> None:
        log = self._state.journal
        for command, index, _ in log[max(0, start - self._state.first_index) :]:
            if command[:1] == CONFIGURATION:
                self._configurations.append(_Logged(index, decode_configuration(command)))

    def _enforce(self) -> None:
        self._state.set_members(self.current.voters, self.current.learners)
        self._update_connections()

    def _update_connections(self) -> None:
        """Dial the members in force, at the newest addresses that this node has heard of."""
        members = self.current
        for node in self._introduced_members():
            known = members.find(node.node_id)
            if known is not None and known.key_fingerprint == node.key_fingerprint:
                members = members.with_address(node)
        self._connections.update(members)

    # -- nodes that may connect

    def introduction(self, log_level: int, wall_ms: int, mark: int, *, runs_twice: bool) -> Introduction:
        """Return the message with which this node introduces itself and the members to a node that has connected."""
        return Introduction(
            self.current_index,
            encode_configuration(self.current),
            log_level,
            wall_ms,
            self._state.last_index,
            mark,
            runs_twice,
        )

    def on_introduction(self, node_id: str, m: Introduction) -> None:
        """Let the members connect that another member knows, and dial the addresses that it knows.

        Without this, a node that was away while members were added would refuse them all, even a new leader.
        And a node that was away while all nodes moved would never find the leader.
        """
        is_new = self._introduced is None or m.index > self._introduced.entry_index
        if self.current.find(node_id) is not None and m.index > self.current_index and is_new:
            self._introduced = _Logged(m.index, decode_configuration(m.configuration))
            self._update_connections()

    def _may_connect(self) -> Iterator[NodeInfo]:
        current = self.current
        yield from current.members
        yield from current.removed  # to be told of their removal
        yield from self._introduced_members()

    def _introduced_members(self) -> tuple[NodeInfo, ...]:
        """The members that another member has told, unless this node's log has caught up with that."""
        if self._introduced is None or self._introduced.entry_index <= self.current_index:
            return ()
        return self._introduced.configuration.members

    def knows(self, node_id: str) -> bool:
        """Whether the node may connect."""
        return any(node.node_id == node_id for node in self._may_connect())

    def find_by_fingerprint(self, fingerprint: str) -> str | None:
        """Return the id of the node that may connect with this key."""
        return next(
            (node.node_id for node in self._may_connect() if node.key_fingerprint == fingerprint), None
        )

    # -- removed nodes

    def notify_if_removed(self, node_id: str) -> bool:
        """Tell a node of its removal, once that is committed. Returns whether the node is removed."""
        if not self.current.is_removed(node_id):
            return False
        if self.current_index <= self._state.commit_index:
            self._notified.add(node_id)
            self._state.host.send(node_id, Removed(self.current_index))
        return True

    def notify_removed_nodes(self) -> None:
        """Tell each removed node of its removal, once for each leader."""
        removed = [node.node_id for node in self.current.removed]
        self._notified.intersection_update(removed)
        for node_id in removed:
            if node_id not in self._notified:
                self.notify_if_removed(node_id)

    def on_removed(self, node_id: str, m: Removed) -> None:
        """Stop this node if another member says that it was removed, unless the log shows that it was added again."""
        if self.current.find(node_id) is None or (
            self.current_index > m.index and self.current.find(self._state.node_id) is not None
        ):
            return
        if not self.is_removed:
            self.is_removed = True
            self._on_removed(
                f"This node was removed from the cluster (told by {node_id}). To take part again it must be added "
                "as a new node: empty its data folder, and have it invited."
            )

    def on_state_changed(self) -> None:
        """Role, term or leader changed: the next leader notifies the removed nodes again."""
        self._notified.clear()
