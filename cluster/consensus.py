"""The interface between the tracker service and Raft.

The service proposes commands through `Consensus`, which `cluster/raft/node.py` implements. Tests also use an
implementation in memory, and both pass the same tests. Raft applies the commands to a `Replica`, which
`state_machine/machine.py` implements.

Every proposal ends before its deadline, in one of three ways:

* `Applied`: a majority of the nodes has the command on disk, and this node has applied it.
* `Rejected`: the command did not take effect, and never will.
* `Unknown`: the command may or may not take effect. With its request id, it can safely be proposed again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Protocol


class Refusal(StrEnum):
    """Why a proposal was rejected."""

    NO_LEADER = "no_leader"
    DISK_FULL = "disk_full"
    OVERLOADED = "overloaded"
    STOPPING = "stopping"
    TOO_LARGE = "too_large"
    NOT_A_MEMBER = "not_a_member"
    DIVERGED = "diverged"


@dataclass(frozen=True, slots=True)
class Applied:
    index: int
    term: int
    result: Any  # the answer of the state machine, which may have refused the command


@dataclass(frozen=True, slots=True)
class Rejected:
    refusal: Refusal
    message: str = ""


@dataclass(frozen=True, slots=True)
class Unknown:
    """The deadline passed, or the leader changed, after the proposal was sent."""

    message: str


ProposalEnd = Applied | Rejected | Unknown


class BarrierError(Exception):
    """A majority did not confirm in time that this node's state is up to date. The read can be tried again."""


class MembershipError(Exception):
    """A change of the membership was refused. It had no effect."""


class MembershipUnknownError(MembershipError):
    """A change of the membership may or may not have taken effect. The status shows whether it has."""


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A node in the cluster's membership. Written to the log and to snapshots."""

    node_id: str
    raft: str  # the HOST:PORT to which other nodes connect
    http: str  # the URL to which users connect
    key_fingerprint: str  # hex SHA-256 of the node certificate's SubjectPublicKeyInfo; "" when insecure


class Role(StrEnum):
    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEARNER = "learner"
    REMOVED = "removed"


@dataclass(frozen=True, slots=True)
class NodeStatus:
    info: NodeInfo
    role: Role
    reachable: bool  # from the node that reports the status
    applied: int  # index in the log; 0 when it is not known
    committed: int
    log_level: int = 0  # the highest that the node understands; 0 when not known here


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    node_id: str
    role: Role
    term: int
    leader: str | None
    quorum: bool  # the leader is in contact with a majority, and this node with the leader
    committed: int
    applied: int
    disk_full: bool = False
    nodes: Sequence[NodeStatus] = field(default_factory=tuple)
    runs_twice: bool = False  # another process runs with this node's data, or with a copy of it
    is_diverged: bool = False  # its state differs from the majority's, and it waits for a snapshot


class FrozenState(Protocol):
    """The state at one index of the log. It can be encoded while commands change the present state."""

    def slices(self) -> Iterator[bytes]:
        """Yield the encoded state in parts, each of which takes a few milliseconds at most."""


class StateLoader(Protocol):
    """Decodes the bytes of `FrozenState.slices`, which may arrive in parts of any size."""

    def feed(self, data: bytes) -> None:
        """Add the next bytes. Raises `ValueError` when they are no encoded state."""

    def work(self) -> bool:
        """Decode for a few milliseconds. Return False when more bytes are needed first."""

    def finish(self) -> None:
        """Replace the present state by the loaded one. Raises `ValueError` if it is not complete."""


class Replica(Protocol):
    """The replicated state machine. It depends on nothing but the commands."""

    @property
    def log_level(self) -> int:
        """The level of the log that the cluster uses. A node that does not understand it gets no entries."""

    @property
    def log_level_max(self) -> int:
        """The highest level that this build understands."""

    @property
    def internal_errors(self) -> tuple[int, int]:
        """The count and checksum of the commands that failed unexpectedly and were rolled back; (0, 0) for none.

        Snapshots must contain it. Nodes compare it to detect that their states have diverged.
        """

    def apply(self, commands: Sequence[bytes]) -> list[Any]:
        """Apply the commands of one entry in order. Return one result for each; a refusal is a result, too.

        Raises `ValueError` for a command that only a newer build understands. The node then stops.
        """

    def freeze(self) -> FrozenState:
        """Return the present state, in almost constant time."""

    def loader(self) -> StateLoader: ...


class Consensus(Protocol):
    """The replicated log, as one node uses it. Call the methods only in the thread of the event loop."""

    @property
    def node_id(self) -> str: ...

    async def start(self) -> None:
        """Read the log from the disk, and join the other nodes. Raises `ConsensusStartError`."""

    async def stop(self) -> None:
        """Give up the leadership, end all waiting calls, and close the files."""

    async def propose(self, command: bytes, *, deadline_seconds: float) -> ProposalEnd: ...

    async def read_barrier(self, *, deadline_seconds: float) -> None:
        """Wait until this node has applied all commands that any node had confirmed before the call.

        Raises `BarrierError`.
        """

    def status(self) -> ConsensusStatus: ...

    def quorum_age_seconds(self) -> float:
        """Return the seconds since the leader, and this node through it, last reached a majority; `inf` if never."""

    def clock_ahead_ms(self) -> int:
        """Return how far this node's wall clock is ahead of the other nodes' clocks; negative if it is behind."""

    def leader_and_term(self) -> tuple[str | None, int]:
        """Return these two fields of `status`. Every answer has them, and a whole status takes much longer."""

    def is_leader(self) -> bool:
        """Whether this node is the leader, and has applied all commands of earlier leaders."""

    def on_leadership(self, callback: Callable[[bool], None]) -> None:
        """Call `callback` with the new value whenever `is_leader` changes."""

    def on_fatal(self, callback: Callable[[str], None]) -> None:
        """Call `callback` with the reason when the node must stop, such as a failed disk or a corrupt state."""

    def on_diverged(self, callback: Callable[[], None]) -> None:
        """Call `callback` when this node finds that its state differs from the majority's. Call before `start`."""

    def on_log_written(self, callback: Callable[[float], None]) -> None:
        """Call `callback` with the seconds that each write to the log took until it was synced. Call before `start`."""

    async def add_node(self, node: NodeInfo, *, deadline_seconds: float) -> None:
        """Add a node, which counts for majorities once it has caught up. Raises `MembershipError`.

        Can be called on every node. The cluster makes one change of its membership at a time.
        """

    async def remove_node(self, node_id: str, *, deadline_seconds: float) -> None: ...

    async def transfer_leadership(self, node_id: str | None, *, deadline_seconds: float) -> str:
        """Make `node_id` the leader, or with None the node with the most complete log.

        Return the id of the new leader.
        """


class ConsensusStartError(Exception):
    """The node cannot start. The message tells the operator why, and what to do."""


class AddressTakenError(ConsensusStartError):
    """The node cannot listen on its address for other nodes."""
