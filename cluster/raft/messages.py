"""The messages that Raft nodes exchange. `RaftCore` dispatches each type to its handler.

Messages are encoded as tagged msgpack arrays, and nodes of different versions must understand each other.
Never change a tag or the order of fields. Add a new field at the end, with a default for senders that lack
it. Give a new message type a new tag, and add it to `Message` and to the handlers in `RaftCore`.

`sent_at` is the sender's monotonic clock in seconds, which the receiver echoes in its response. The leader
thus knows when it sent the request, and relies on no clock but its own (Raft thesis, 6.2 and 6.4).
"""

from __future__ import annotations

import msgspec

from cluster.consensus import DiskState

type Entry = tuple[bytes, int, int]
"""A log entry as (command, index, term), the layout that PySyncObj uses.

This is a plain tuple because the garbage collector would keep traversing every named tuple in a long log.
"""


def index_of(entry: Entry) -> int:
    _, index, _ = entry
    return index


class AppendEntries(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Replicates log entries, or serves as a heartbeat if `entries` is empty (Raft paper, figure 2)."""

    term: int
    commit_index: int
    previous_index: int
    previous_term: int
    entries: list[Entry]
    sent_at: float
    quorum_age_seconds: float
    """The time since the leader is last known to have reached a majority; negative if it has not."""
    previous_hash: int = 0
    """The `RunningHash` of the leader's log up to the previous entry; 0 if unknown."""
    lagging: dict[str, bool] | None = None
    """The leader's `RaftState.lagging`."""


class Ack(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The response to `AppendEntries`.

    With `success`, the follower's durable log matches the leader's up to the entry before `next_index`. With
    `reset`, the consistency check failed, and the leader must resend from `next_index`. With neither, the
    response only shows that the follower is alive.
    """

    term: int
    next_index: int
    success: bool
    reset: bool
    sent_at: float
    disk_full: bool = False  # Whether the follower's disk is full, so that it cannot append.
    applied_index: int = 0  # The last entry that the follower has applied.


class RequestVote(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """A candidate's request for a vote in `term` (Raft paper, figure 2)."""

    term: int
    last_log_index: int
    last_log_term: int
    is_unanimous: bool = False  # The candidate promises to lead only with the votes of all members.


class Vote(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """A granted vote, which the voter has persisted. A denied request gets no response."""

    term: int


class RequestPreVote(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Asks whether the receiver would vote for the sender in `term` (Raft thesis, 9.6). Changes no state."""

    term: int
    last_log_index: int
    last_log_term: int
    round: int  # Numbers the sender's attempts. `PreVote` echoes it, so that late responses are ignored.


class PreVote(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    term: int  # The responder's current term.
    round: int
    granted: bool
    if_unanimous: bool = False  # The responder is restored, and would vote only in a unanimous election.


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Tells the receiver to start an election immediately, to transfer leadership (Raft thesis, 3.10)."""

    term: int


class Probe(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """Asks the receiver to confirm that the sender is still the leader of `term`, for a linearizable read."""

    term: int
    round: int
    sent_at: float


class ProbeAck(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """The response to `Probe`. `round` is 0 if the sender of the probe has a stale term."""

    term: int
    round: int
    sent_at: float


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """One chunk of the leader's snapshot: the InstallSnapshot RPC (Raft paper, figure 13)."""

    term: int
    index: int  # The paper's lastIncludedIndex.
    index_term: int  # The paper's lastIncludedTerm.
    config: bytes  # The encoded configuration at `index`.
    size_bytes: int  # The size of the whole snapshot payload.
    digest: bytes  # The digest of the whole snapshot, verified after the last chunk.
    offset: int  # The position of `data` in the payload.
    data: bytes
    commit_index: int
    sent_at: float


class SnapshotAck(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """The response to `SnapshotChunk`. `offset` is the next byte that the follower needs."""

    term: int
    index: int
    offset: int
    installed: bool  # Always false. The follower reports the installation with an `Ack`.
    sent_at: float


class Forward(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """A batch of commands that a follower forwards to the leader of `term`. No other leader accepts it."""

    term: int
    origin: int
    sequence: int
    commands: list[bytes]


class ForwardRejected(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """Rejects a forwarded batch, and guarantees that none of its commands was appended."""

    origin: int
    sequence: int
    rejection: str  # The value of a `RejectionReason`.
    message: str  # The explanation for the client.


class ReadIndex(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """A follower's request for a read index, at which a read is linearizable (Raft thesis, 6.4)."""

    term: int
    request: int  # A number that the response echoes.


class ReadIndexAck(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=15):
    """The response to `ReadIndex`. `index` is valid only if `ok` is true."""

    request: int
    index: int
    ok: bool


class ControlRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=16):
    """An operator's request that a follower forwards to the leader. See `OperatorRequests.submit`."""

    request: int
    action: str
    argument: bytes
    deadline_seconds: float  # The time that remained when the request was sent.


class ControlResponse(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=17):
    """The response to `ControlRequest`. `outcome` is `done`, `refused`, `busy` (retry shortly) or `unknown`."""

    request: int
    outcome: str
    message: str


class Removed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=18):
    """Notifies the receiver that it is no longer a member in the committed configuration at `index`."""

    index: int


class Introduction(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=19):
    """Announces the sender's configuration, version and clock. Sent on connecting, then every few seconds.

    A node that was offline learns from this message which nodes may connect. The announced configuration does
    not affect elections or commitment.
    """

    index: int  # The log index of `configuration`.
    configuration: bytes
    cluster_version: int = 1  # The highest cluster version that the sender supports.
    wall_ms: int = 0
    """The sender's wall clock, in milliseconds since the Unix epoch."""
    last_index: int = -1
    """The index of the sender's last log entry; -1 if the sender's version does not report it."""
    incarnation: int = 0
    """A random number that identifies the sender's process, and changes on every restart."""
    has_clone: bool = False
    """Whether the sender has seen two processes running with the receiver's node id."""
    generation: int = 0
    """The generation in the sender's `Stamp`."""
    is_restored: bool = False
    """Whether the sender's data was restored, copied or moved, and has not caught up since."""


class ErrorReport(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=20):
    """The sender's `internal_errors`, which had this value after every entry from `first_index` to `last_index`.

    With `is_diverged`, the sender has stopped applying at `last_index`, and needs a snapshot that covers it.
    """

    errors: tuple[int, int]
    first_index: int
    last_index: int
    is_diverged: bool


class DiskReport(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=21):
    """The health of the sender's disk. Repeated while its operations take long, and not sent otherwise."""

    state: DiskState
    longest_seconds: float  # The duration of the longest recent operation, which may be unfinished.


type Message = (
    AppendEntries
    | Ack
    | RequestVote
    | Vote
    | RequestPreVote
    | PreVote
    | TimeoutNow
    | Probe
    | ProbeAck
    | SnapshotChunk
    | SnapshotAck
    | Forward
    | ForwardRejected
    | ReadIndex
    | ReadIndexAck
    | ControlRequest
    | ControlResponse
    | Removed
    | Introduction
    | ErrorReport
    | DiskReport
)
