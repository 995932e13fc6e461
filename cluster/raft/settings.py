"""The settings of a Raft node: its identity, times and sizes.

`cluster/node/config.py` reads them from flags, environment and file, and all parts of the node use them.

The times depend on each other: a heartbeat must be much shorter than an election, and a leader that is cut off must
step down within 1.5 s. The comments on the fields become `docs/reference/tracker-settings.md`.
"""

from __future__ import annotations

from dataclasses import dataclass

from cluster.consensus import NodeInfo


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftSettings:
    node: NodeInfo
    cluster_id: str
    founders: tuple[NodeInfo, ...]
    """The first members of the cluster. A node that joins later is not among them, and waits for the leader."""
    may_create: bool = True
    """Whether the node may start with an empty folder. False if the node has run before: a node that lost its folder
    does not know how it voted, and must be removed and added as a new one."""

    peers: tuple[tuple[str, str], ...] = ()
    """(id, HOST:PORT) of nodes that have moved. Dialled instead of their addresses in the membership, until those change."""

    election_seconds_min: float = 0.6  # a follower without a leader stands for election after this time
    election_seconds_max: float = 1.2  # and at the latest after this time; each follower picks a random time
    heartbeat_seconds: float = 0.1  # how often the leader reports to its followers
    leader_fallback_seconds: float = 1.2  # a leader without a majority steps down after this time
    tick_seconds: float = 0.025  # how often timers are checked
    transfer_seconds_max: float = 1.5  # how long writes may wait while the leadership is handed over
    lost_leader_seconds_max: float = 0.15  # an election begins this soon after the leader's connection broke

    copy_check_seconds: float = 0.0  # a started node waits this long for a sign of its copy; 2 in a home

    batch_bytes: int = 1 << 20  # size of one log entry
    batch_commands: int = 1024  # commands in one log entry
    command_bytes_max: int = 2 << 20  # size of one command
    queue_bytes_max: int = 64 << 20  # size of the commands that wait
    queue_commands_max: int = 100_000  # commands that wait; more are refused
    append_bytes: int = 1 << 20  # size of one message with entries
    append_entries: int = 256  # entries in one message
    unacknowledged_entries_max: int = 1024  # entries that wait for a majority
    forwards_in_flight: int = 4  # batches on their way from a follower to the leader

    log_bytes_before_snapshot: int = 64 << 20  # size of the log after which a snapshot replaces old entries
    keep_tail_bytes: int = 16 << 20  # recent entries that stay in the log beside a snapshot
    segment_bytes: int = 16 << 20  # size of one file of the log
    snapshot_chunk_bytes: int = 256 << 10  # size of one part of a snapshot
    snapshot_chunks_in_flight: int = 4  # parts on their way to a follower
    snapshot_slice_seconds: float = 0.004  # how long the event loop works on a snapshot at a time
    apply_slice_seconds: float = 0.008  # how long the event loop applies entries at a time

    learner_lag_entries: int = 64  # a new node may vote when it is at most this many entries behind

    def __post_init__(self) -> None:
        if not self.heartbeat_seconds * 3 < self.election_seconds_min < self.election_seconds_max:
            raise ValueError(
                "heartbeat_seconds, election_seconds_min and _max must rise, the first by three times"
            )
        if not self.heartbeat_seconds < self.leader_fallback_seconds <= 1.5:
            raise ValueError("leader_fallback_seconds must lie between heartbeat_seconds and 1.5")
