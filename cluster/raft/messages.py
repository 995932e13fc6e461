"""The messages between nodes. `RaftCore` (`core.py`) passes each kind to the part of the node that handles it.

Nodes of different versions exchange these messages: never change a tag or the order of fields. A new kind gets a new
tag.

`sent_at` is the sender's monotonic clock in seconds. The receiver returns it unchanged with its answer. So the leader
knows when it sent the message that was answered, and needs no other clock than its own (Raft thesis 6.2, 6.4).
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec

Entry: TypeAlias = tuple[bytes, int, int]
"""(command, index, term), as PySyncObj's journal keeps them. No named tuple: the garbage collector would keep visiting
each one of a long log. Unpack it."""


def index_of(entry: Entry) -> int:
    _, index, _ = entry
    return index


class AppendEntries(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    term: int
    commit_index: int
    previous_index: int
    previous_term: int
    entries: list[Entry]
    sent_at: float
    quorum_age_seconds: float
    """Time since a majority was certainly reachable for the leader; negative if it never was in this term."""
    previous_hash: int = 0
    """The running hash of the leader's log up to the previous entry; 0 if it is not known."""


class Ack(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The answer to `AppendEntries`.

    With `success`, the follower's disk has the leader's log up to the entry before `next_index`. With `reset`, the
    entries did not fit the follower's log, and the leader must continue at `next_index`. With neither, the follower is
    only alive.
    """

    term: int
    next_index: int
    success: bool
    reset: bool
    sent_at: float
    disk_full: bool = False
    applied_index: int = 0


class RequestVote(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    term: int
    last_log_index: int
    last_log_term: int


class Vote(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """A granted vote, which is on the voter's disk. A refusal is not sent."""

    term: int


class RequestPreVote(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """The question whether the receiver would vote for the sender in `term` (Raft thesis 9.6). Changes no state."""

    term: int
    last_log_index: int
    last_log_term: int
    round: int


class PreVote(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """The answer to `RequestPreVote`."""

    term: int  # of the answering node
    round: int
    granted: bool


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """The leader's request to start an election at once, to transfer leadership (Raft thesis 3.10)."""

    term: int


class Probe(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """The leader's question whether the receiver still follows it in `term`, for a read barrier."""

    term: int
    round: int
    sent_at: float


class ProbeAck(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """The answer to `Probe`. `round` is 0 if the receiver does not follow the leader."""

    term: int
    round: int
    sent_at: float


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """A part of the leader's snapshot."""

    term: int
    index: int  # of the last entry that the snapshot covers
    index_term: int
    config: bytes  # the members at `index`
    size_bytes: int
    digest: bytes
    offset: int
    data: bytes
    commit_index: int
    sent_at: float


class SnapshotAck(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """The answer to `SnapshotChunk`. `offset` is that of the next byte that the follower needs."""

    term: int
    index: int
    offset: int
    installed: bool
    sent_at: float


class Forward(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """A follower's batch of commands for the leader of `term`. A leader of another term refuses it."""

    term: int
    origin: int
    sequence: int
    commands: list[bytes]


class ForwardRefused(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """The leader's refusal of a forwarded batch. None of its commands is in the log."""

    origin: int
    sequence: int
    refusal: str
    message: str


class ReadIndex(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """A follower's request for an index that is safe to read at (Raft thesis 6.4)."""

    term: int
    request: int


class ReadIndexAck(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=15):
    """The answer to `ReadIndex`. `index` is only valid with `ok`."""

    request: int
    index: int
    ok: bool


class ControlRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=16):
    """An operator's request that a follower forwards to the leader: `add`, `remove` or `transfer`."""

    request: int
    verb: str
    argument: bytes
    deadline_seconds: float


class ControlAnswer(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=17):
    """The answer to `ControlRequest`. `outcome` is `done`, `refused`, `busy` (try again shortly) or `unknown`."""

    request: int
    outcome: str
    message: str


class Removed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=18):
    """The notice that the configuration at `index` has removed the receiver from the cluster."""

    index: int


class Introduction(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=19):
    """The members as the sender knows them, and its clock. Sent first on each connection, and then every few seconds.

    A node that was away learns from it which nodes may connect. It has no effect on votes and commits. `log_level` is the
    highest level of the log that the sender understands (`Replica.LOG_LEVEL_MAX`).
    """

    index: int
    configuration: bytes
    log_level: int = 1
    wall_ms: int = 0
    """The sender's wall clock, in Unix epoch ms."""
    last_index: int = -1
    """The end of the sender's log."""
    mark: int = 0
    """A random number of the sender's process."""
    runs_twice: bool = False
    """Whether two processes run with the receiver's name."""


class ErrorReport(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=20):
    """The sender's `Replica.internal_errors`, which was the same after each entry from `first_index` to `last_index`.

    With `is_diverged`, the sender has stopped at `last_index`, and needs a snapshot that covers that entry.
    """

    errors: tuple[int, int]
    first_index: int
    last_index: int
    is_diverged: bool


Message: TypeAlias = (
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
    | ForwardRefused
    | ReadIndex
    | ReadIndexAck
    | ControlRequest
    | ControlAnswer
    | Removed
    | Introduction
    | ErrorReport
)
