"""An adapter that exposes PySyncObj's private state and rules under readable names.

`RaftState` inherits from the adapter. No other module may use PySyncObj's private names. See docs/design/raft.md.

To apply a rule, a method builds the message that PySyncObj would have received from the network, and reads the
response from a fake transport. `_SyncObj__x` is Python's mangled name for the private attribute `SyncObj.__x`.

`journal[n]` is its nth stored entry, a (command, index, term) tuple. It is never empty: its first entry is
committed, and serves as the previous entry for the rest. The journal buffers changes, so nothing is durable
when a method returns: callers must wait for the fsync before they send a vote or an acknowledgement.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Protocol, cast

from pysyncobj.config import SyncObjConf
from pysyncobj.node import Node
from pysyncobj.syncobj import SyncObj
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from cluster.raft.messages import Entry, index_of
from cluster.raft.storage.journal import Journal

PYSYNCOBJ_VERSION = "0.3.17"
if VERSION != PYSYNCOBJ_VERSION:
    # Another version could silently change the meaning of the private names.
    raise ImportError(f"Trimaran needs PySyncObj {PYSYNCOBJ_VERSION}, found {VERSION}")

FOLLOWER, CANDIDATE, LEADER = 0, 1, 2  # The values of PySyncObj's `_RAFT_STATE`.


class _SyncObj(Protocol):
    """The private names of PySyncObj 0.3.17 that this module uses."""

    _SyncObj__raftLog: Journal
    _SyncObj__raftState: int
    _SyncObj__raftCurrentTerm: int
    _SyncObj__votedForNodeId: str | None
    _SyncObj__votesCount: int
    _SyncObj__raftLeader: Node | None
    _SyncObj__raftCommitIndex: int
    _SyncObj__otherNodes: set[Node]
    _SyncObj__noopIDx: int | None

    def _SyncObj__onMessageReceived(self, node: Node, message: dict[str, Any]) -> None: ...

    def _SyncObj__setState(self, state: int) -> None: ...

    def _SyncObj__setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None: ...


class _Outbox(Transport):
    """A fake transport that captures PySyncObj's response to the message it has just received."""

    ready = True

    def __init__(self) -> None:
        super().__init__(None, None, [])  # type: ignore[no-untyped-call]
        self.response: dict[str, Any] | None = None

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        self.response = message
        return True


class SyncObjAdapter:
    """Drives one PySyncObj instance synchronously, with `journal` as its log."""

    def __init__(self, node_id: str, journal: Journal) -> None:
        self.node_id = node_id
        self.journal = journal
        self._outbox = _Outbox()
        conf = SyncObjConf(autoTick=False, dynamicMembershipChange=False, useFork=False)  # type: ignore[no-untyped-call]
        syncobj = SyncObj(_node(node_id), [], conf, transport=self._outbox)  # type: ignore[no-untyped-call]
        self._syncobj = cast("_SyncObj", syncobj)
        # Without a file name, PySyncObj creates an in-memory journal. Replace that journal and the state that
        # was read from it.
        self._syncobj._SyncObj__raftLog = journal
        # The term is never lower than that of the last entry.
        self._syncobj._SyncObj__raftCurrentTerm = max(journal.getCurrentTerm(), self.last_term)
        self._syncobj._SyncObj__votedForNodeId = journal.getVotedForNodeId()
        # The saved commit index is only a hint. Clamp it to the log, whose first entry is always committed.
        self._syncobj._SyncObj__raftCommitIndex = min(
            max(journal.getRaftCommitIndex(), self.first_index), self.last_index
        )

    @property
    def term(self) -> int:
        return self._syncobj._SyncObj__raftCurrentTerm

    @property
    def role(self) -> int:
        """`FOLLOWER`, `CANDIDATE` or `LEADER`."""
        return self._syncobj._SyncObj__raftState

    @property
    def is_leader(self) -> bool:
        return self._syncobj._SyncObj__raftState == LEADER

    @property
    def leader_id(self) -> str | None:
        leader = self._syncobj._SyncObj__raftLeader
        return None if leader is None else str(leader.id)

    @property
    def commit_index(self) -> int:
        return self._syncobj._SyncObj__raftCommitIndex

    @property
    def noop_index(self) -> int | None:
        """The index of the no-op entry that began this node's latest term as leader; None if it never led."""
        return self._syncobj._SyncObj__noopIDx

    @property
    def first_index(self) -> int:
        return index_of(self.journal[0])

    @property
    def last_index(self) -> int:
        return index_of(self.journal[-1])

    @property
    def last_term(self) -> int:
        _, _, term = self.journal[-1]
        return term

    def term_at(self, index: int) -> int:
        """Return the term of the entry at `index`. The caller must ensure that the log contains it."""
        _, _, term = self.journal[index - self.first_index]
        return term

    def has_entry(self, index: int, term: int) -> bool:
        return self.first_index <= index <= self.last_index and self.term_at(index) == term

    def set_commit_index(self, index: int) -> None:
        """Set the commit index without any check. The caller must know that the entry at `index` is committed."""
        self._syncobj._SyncObj__raftCommitIndex = index
        self.journal.setRaftCommitIndex(index)

    def set_other_voters(self, node_ids: Iterable[str]) -> None:
        """Set the other nodes whose votes count towards a majority in an election."""
        self._syncobj._SyncObj__otherNodes = {_node(node_id) for node_id in node_ids}

    def set_term(self, term: int) -> None:
        """Advance to a newer term, in which this node has not voted. Raises `DiskFullError`."""
        self._syncobj._SyncObj__setCurrentTerm(term, None)

    def become_follower(self) -> None:
        """Revert to follower. The leader is unknown until it sends a message."""
        self._syncobj._SyncObj__setState(FOLLOWER)
        self._syncobj._SyncObj__raftLeader = None

    def recognize_leader(self, leader_id: str, term: int) -> None:
        """Become a follower of the leader of `term`, without changing the log or the commit index.

        Does nothing if `term` is older than this node's term. A newer term is saved, and clears the vote.
        """
        # Without "prevLogIdx" and without a snapshot ("serialized"), PySyncObj skips all log handling.
        self._receive(
            leader_id,
            {"type": "append_entries", "term": term, "commit_index": self.commit_index, "serialized": None},
        )

    def append_entries(
        self,
        leader_id: str,
        term: int,
        previous_index: int,
        previous_term: int,
        entries: list[Entry],
        commit_index: int,
    ) -> bool:
        """Replace everything after the previous entry with `entries`, and commit up to `commit_index`.

        Unlike the paper, PySyncObj truncates the log even if the removed entries match, and even if `entries` is
        empty. The caller must therefore leave out the entries that the log already has, and point the previous
        entry at the end of the log if none are new. Otherwise a delayed message deletes acknowledged entries.
        The caller must also cap `commit_index` at the last index that is known to match the leader's log.

        Return False, leaving the log unchanged, if `term` is outdated or the log does not contain the previous
        entry. Unless `term` is outdated, this also does what `recognize_leader` does. Raises `DiskFullError`.
        """
        response = self._receive(
            leader_id,
            {
                "type": "append_entries",
                "term": term,
                "commit_index": commit_index,
                "prevLogIdx": previous_index,
                "prevLogTerm": previous_term,
                "entries": entries,
            },
        )
        return response is not None and bool(response["success"])

    def grant_vote(self, candidate_id: str, term: int, last_log_index: int, last_log_term: int) -> bool:
        """Vote for a candidate if its log is up to date and this node has not voted in `term`.

        A newer `term` makes this node a follower in that term, even if it denies the vote. A repeated request
        is denied, even for the candidate that has this node's vote.

        Return whether the vote was granted. Raises `DiskFullError`.
        """
        response = self._receive(
            candidate_id,
            {
                "type": "request_vote",
                "term": term,
                "last_log_term": last_log_term,
                "last_log_index": last_log_index,
            },
        )
        return response is not None  # PySyncObj does not respond when it denies a vote.

    def become_candidate(self) -> None:
        """Increment the term and vote for this node. Pass that vote to `count_vote` too. Raises `DiskFullError`."""
        self._syncobj._SyncObj__votesCount = 0
        self._syncobj._SyncObj__raftLeader = None
        self._syncobj._SyncObj__setState(CANDIDATE)
        self._syncobj._SyncObj__setCurrentTerm(self.term + 1, self.node_id)

    def count_vote(self, voter_id: str) -> bool:
        """Count a vote in the current term, and return whether it wins the election.

        The caller must count each voter only once. The winner becomes leader immediately and appends a no-op
        entry. Raises `DiskFullError`.
        """
        if self.role != CANDIDATE:
            return False
        self._receive(voter_id, {"type": "response_vote", "term": self.term})
        return self.is_leader

    def _receive(self, node_id: str, message: dict[str, Any]) -> dict[str, Any] | None:
        """Deliver a message to PySyncObj, and return its response if it sends one."""
        self._outbox.response = None
        self._syncobj._SyncObj__onMessageReceived(_node(node_id), message)
        return self._outbox.response


def _node(node_id: str) -> Node:
    return Node(node_id)  # type: ignore[no-untyped-call]
