"""PySyncObj's state and rules under plain names. `RaftState` (`state.py`) inherits them.

No other module uses PySyncObj's private names.

PySyncObj keeps the term, the vote, the role, the leader and the commit index, and it applies the rules of the Raft
paper's figure 2: whether a vote is granted, whether entries fit the log, when a candidate has won. Its timers,
sockets, files and replication are not used, because they lose acknowledged writes.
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
    # Another version may give the private names another meaning, without any error.
    raise ImportError(f"Trimaran needs PySyncObj {PYSYNCOBJ_VERSION}, found {VERSION}")

FOLLOWER, CANDIDATE, LEADER = 0, 1, 2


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
    """Transport that keeps PySyncObj's answer to the message it has just received."""

    ready = True

    def __init__(self) -> None:
        super().__init__(None, None, [])  # type: ignore[no-untyped-call]
        self.answer: dict[str, Any] | None = None

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        self.answer = message
        return True


class SyncObjAdapter:
    """One PySyncObj object that works on `journal`."""

    def __init__(self, node_id: str, journal: Journal) -> None:
        self.node_id = node_id
        self.journal = journal
        self._outbox = _Outbox()
        conf = SyncObjConf(autoTick=False, dynamicMembershipChange=False, useFork=False)  # type: ignore[no-untyped-call]
        syncobj = SyncObj(_node(node_id), [], conf, transport=self._outbox)  # type: ignore[no-untyped-call]
        self._syncobj = cast("_SyncObj", syncobj)
        # Without a file name PySyncObj made a journal in memory. Replace it and what was read from it.
        self._syncobj._SyncObj__raftLog = journal
        self._syncobj._SyncObj__raftCurrentTerm = max(journal.getCurrentTerm(), self.last_term)
        self._syncobj._SyncObj__votedForNodeId = journal.getVotedForNodeId()
        self._syncobj._SyncObj__raftCommitIndex = min(
            max(journal.getRaftCommitIndex(), self.first_index), self.last_index
        )

    # -- state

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
        """The index of the entry with which this node began to lead; None if it never led."""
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
        _, _, term = self.journal[index - self.first_index]
        return term

    def has_entry(self, index: int, term: int) -> bool:
        return self.first_index <= index <= self.last_index and self.term_at(index) == term

    def set_commit_index(self, index: int) -> None:
        self._syncobj._SyncObj__raftCommitIndex = index
        self.journal.setRaftCommitIndex(index)

    def set_other_voters(self, node_ids: Iterable[str]) -> None:
        """Set the nodes that, with this one, make up the majority of an election."""
        self._syncobj._SyncObj__otherNodes = {_node(node_id) for node_id in node_ids}

    def set_term(self, term: int) -> None:
        """Enter a newer term, in which this node has not voted. Raises `DiskFullError`."""
        self._syncobj._SyncObj__setCurrentTerm(term, None)

    # -- rules of the follower

    def become_follower(self) -> None:
        """Stop leading or standing for election. The leader is unknown until it sends a message."""
        self._syncobj._SyncObj__setState(FOLLOWER)
        self._syncobj._SyncObj__raftLeader = None

    def follow(self, leader_id: str, term: int) -> None:
        """Recognise the leader of `term`. Log and commit index stay as they are."""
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
        """Replace everything after the previous entry by `entries`, and commit up to `commit_index`.

        Returns False, and changes nothing, if the log does not contain the previous entry. Raises `DiskFullError`.
        """
        answer = self._receive(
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
        return answer is not None and bool(answer["success"])

    def grant_vote(self, candidate_id: str, term: int, last_log_index: int, last_log_term: int) -> bool:
        """Vote for a candidate if it is up to date and this node has not voted in `term`. Returns whether it did.

        Raises `DiskFullError`.
        """
        answer = self._receive(
            candidate_id,
            {
                "type": "request_vote",
                "term": term,
                "last_log_term": last_log_term,
                "last_log_index": last_log_index,
            },
        )
        return answer is not None

    # -- rules of the candidate

    def become_candidate(self) -> None:
        """Enter the next term and vote for this node. `count_vote` counts this vote too. Raises `DiskFullError`."""
        self._syncobj._SyncObj__votesCount = 0
        self._syncobj._SyncObj__raftLeader = None
        self._syncobj._SyncObj__setState(CANDIDATE)
        self._syncobj._SyncObj__setCurrentTerm(self.term + 1, self.node_id)

    def count_vote(self, voter_id: str) -> bool:
        """Count a vote of the current term. Returns whether the candidate has won with it.

        The winner is leader at once, and a no-op entry of its term is in the log. Raises `DiskFullError`.
        """
        if self.role != CANDIDATE:
            return False
        self._receive(voter_id, {"type": "response_vote", "term": self.term})
        return self.is_leader

    def _receive(self, node_id: str, message: dict[str, Any]) -> dict[str, Any] | None:
        """Give PySyncObj a message and return its answer."""
        self._outbox.answer = None
        self._syncobj._SyncObj__onMessageReceived(_node(node_id), message)
        return self._outbox.answer


def _node(node_id: str) -> Node:
    return Node(node_id)  # type: ignore[no-untyped-call]
