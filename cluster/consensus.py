"""The interface between the tracker service and Raft.

The service proposes commands through `Consensus`, which `RaftNode` implements. An in-memory implementation
for tests passes the same contract tests. Raft applies committed commands to a `ReplicatedStateMachine`.

Every proposal completes by its deadline, as `Applied`, `Rejected` or `Unknown`.

Raft treats commands as opaque bytes: the request id is inside the command, and the state machine deduplicates by it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Protocol


class RejectionReason(StrEnum):
    NO_LEADER = "no_leader"
    DISK_FULL = "disk_full"
    OVERLOADED = "overloaded"
    STOPPING = "stopping"
    TOO_LARGE = "too_large"
    NOT_A_MEMBER = "not_a_member"
    DIVERGED = "diverged"


@dataclass(frozen=True, slots=True)
class Applied:
    """The command was committed in the log entry (`index`, `term`), and this node has applied it."""

    index: int
    term: int
    result: Any  # The state machine's result, which may itself be an error.


@dataclass(frozen=True, slots=True)
class Rejected:
    """The command did not take effect, and never will."""

    rejection: RejectionReason
    message: str = ""


@dataclass(frozen=True, slots=True)
class Unknown:
    """The command may or may not take effect, for example because its deadline passed while it was in flight.

    Retrying with the same request id is safe.
    """

    message: str


ProposalOutcome = Applied | Rejected | Unknown


class BarrierError(Exception):
    """A linearizable read could not be confirmed in time. The read can be retried."""


class MembershipError(Exception):
    """A membership change or leadership transfer failed. Unless a subclass says otherwise, it had no effect."""


class MembershipUnknownError(MembershipError):
    """A membership change may or may not have taken effect. The cluster status shows the outcome."""


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """The identity and addresses of a cluster member, as stored in the log and in snapshots."""

    node_id: str
    raft: str  # The HOST:PORT that other nodes connect to.
    http: str  # The URL that clients connect to.
    key_fingerprint: str  # Hex SHA-256 of the certificate's SubjectPublicKeyInfo.


class Role(StrEnum):
    """A node's Raft role. A learner receives the log but does not vote."""

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEARNER = "learner"
    REMOVED = "removed"


class DiskState(StrEnum):
    """Whether a node's disk completes its writes in time."""

    OK = "ok"
    SLOW = "slow"  # Writes take several seconds. The node keeps serving, because no majority is much faster.
    STALLED = "stalled"  # Writes hang, or are much slower than a majority's. The node counts as failed.


class Lag(StrEnum):
    """Whether a member keeps up with the leader, which judges that and tells all others."""

    UNKNOWN = "unknown"  # The reporting node has no leader.
    NONE = "none"
    BEHIND = "behind"  # It responds, but stores no entries in time, or cannot vote.
    UNRESPONSIVE = "unresponsive"


@dataclass(frozen=True, slots=True)
class RaftNodeStatus:
    """One member's status, as seen by the reporting node."""

    info: NodeInfo
    role: Role
    reachable: bool  # Whether the reporting node is connected to this member, and has recently heard from it.
    applied: int  # The last applied log index; 0 if unknown.
    committed: int  # The last committed log index that the member has; 0 if unknown.
    cluster_version: int = 0  # The highest cluster version that the member supports; 0 if unknown.
    disk: DiskState = DiskState.OK  # Also `OK` if unknown.
    disk_full: bool = False  # Only the leader knows this, and only of the other members.
    lag: Lag = Lag.UNKNOWN
    is_restored: bool = False  # Its data was restored, copied or moved, and it has not caught up since.

    @property
    def is_working(self) -> bool:
        """Whether the member can help to commit a write."""
        keeps_up = self.reachable if self.lag is Lag.UNKNOWN else self.lag is Lag.NONE
        return keeps_up and not self.is_restored and self.disk is not DiskState.STALLED


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """The status of the cluster, as seen by the node `node_id`."""

    node_id: str
    role: Role
    term: int
    leader: str | None
    quorum: bool  # Whether the leader is in contact with a majority, and this node with the leader.
    committed: int
    applied: int
    disk_full: bool = False
    nodes: Sequence[RaftNodeStatus] = field(default_factory=tuple)
    has_clone: bool = False  # Another process is running with this node's data, or with a clone of it.
    # This node's state differs from the majority's, and it is waiting for a snapshot.
    is_diverged: bool = False
    disk: DiskState = DiskState.OK
    disk_write_age_seconds: float = 0.0  # The age of the oldest unfinished disk write; 0 if there is none.

    @property
    def own(self) -> RaftNodeStatus | None:
        """The reporting node's entry in `nodes`, which it lacks until it has joined."""
        return next((node for node in self.nodes if node.info.node_id == self.node_id), None)


class FrozenState(Protocol):
    """An immutable view of the state at one log index. It can be serialized while new commands are applied."""

    def slices(self) -> Iterator[bytes]:
        """Yield the serialized state in chunks. Each chunk takes at most a few milliseconds to produce."""


class StateLoader(Protocol):
    """Incrementally decodes the output of `FrozenState.slices`, which may arrive in chunks of any size."""

    def feed(self, data: bytes) -> None:
        """Add the next bytes. Raises `ValueError` if they are not a serialized state."""

    def work(self) -> bool:
        """Decode for a few milliseconds. Return False if more input is needed."""

    def finish(self) -> None:
        """Replace the current state with the loaded state. Raises `ValueError` if the input is incomplete."""


class ReplicatedStateMachine(Protocol):
    """The state machine that Raft replicates. Its state must depend only on the commands applied to it."""

    @property
    def cluster_version(self) -> int:
        """The active cluster version. A node that does not support this version receives no entries."""

    @property
    def cluster_version_max(self) -> int:
        """The highest cluster version that this build supports."""

    @property
    def internal_errors(self) -> tuple[int, int]:
        """The count and checksum of the commands that raised an unexpected exception; (0, 0) if none did.

        Such commands are rolled back. Nodes compare this value to detect divergence, so snapshots must
        include it.
        """

    def apply(self, commands: Sequence[bytes]) -> list[Any]:
        """Apply the commands of one entry in order, and return one result per command.

        A rejected command also has a result. Raises `ValueError` for a command that requires a newer build,
        which stops the node.
        """

    def freeze(self) -> FrozenState:
        """Return an immutable view of the current state, in nearly constant time."""

    def loader(self) -> StateLoader:
        """Return a loader that restores the state from a snapshot."""


class Consensus(Protocol):
    """One node's handle on the replicated log. Not thread-safe: call it only from the event loop."""

    @property
    def node_id(self) -> str: ...

    async def start(self) -> None:
        """Recover the log from disk and connect to the other nodes. Raises `ConsensusStartError`."""

    async def stop(self) -> None:
        """Transfer leadership if this node is the leader, complete all pending calls, and close the files."""

    async def propose(self, command: bytes, *, deadline_seconds: float) -> ProposalOutcome:
        """Replicate and apply a command. Any node accepts proposals; a follower forwards them to the leader."""

    async def read_barrier(self, *, deadline_seconds: float) -> None:
        """Wait until this node has applied every command that any node acknowledged before the call.

        A read of the local state is then linearizable. Raises `BarrierError`.
        """

    def status(self) -> ConsensusStatus:
        """Return this node's view of the cluster, without contacting the other nodes."""

    def quorum_age_seconds(self) -> float:
        """Return the seconds since the leader last reached a majority, as known here; `inf` if it never did."""

    def clock_ahead_ms(self) -> int:
        """Return how far this node's wall clock is ahead of the other nodes' clocks; negative if it is behind."""

    def leader_and_term(self) -> tuple[str | None, int]:
        """Return the leader's id and the current term. Much cheaper than `status`, so every response can use it."""

    def is_leader(self) -> bool:
        """Whether this node is the leader and has applied all commands from earlier terms."""

    def on_leadership(self, callback: Callable[[bool], None]) -> None:
        """Call `callback` with the new value whenever `is_leader` changes."""

    def on_fatal(self, callback: Callable[[str], None]) -> None:
        """Call `callback` with the reason when the node must stop, for example after a disk failure."""

    def on_diverged(self, callback: Callable[[], None]) -> None:
        """Call `callback` when this node's state diverges from the majority's. Register it before `start`."""

    def on_log_written(self, callback: Callable[[float], None]) -> None:
        """Call `callback` with the seconds that each log write and fsync took. Register it before `start`."""

    async def add_node(self, node: NodeInfo, *, deadline_seconds: float) -> None:
        """Add a node as a learner, and wait until it has caught up and become a voter.

        For a member with the same id and key, update its addresses instead. Can be called on any node. The
        cluster makes one membership change at a time. Raises `MembershipError`.
        """

    async def remove_node(self, node_id: str, *, deadline_seconds: float) -> None:
        """Remove a node, first transferring leadership if that node is the leader. Raises `MembershipError`."""

    async def transfer_leadership(self, node_id: str | None, *, deadline_seconds: float) -> str:
        """Transfer leadership to `node_id`, or to the most up-to-date voter if `node_id` is None.

        Return the new leader's id. Raises `MembershipError`.
        """


class ConsensusStartError(Exception):
    """The node cannot start. The message gives the operator the cause and the next step."""


class AddressTakenError(ConsensusStartError):
    """The node cannot listen on its Raft address."""
