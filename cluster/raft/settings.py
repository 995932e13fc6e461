"""The settings of a Raft node: its identity, timeouts and size limits.

The tracker's configuration loader fills them from flags, environment variables and the configuration file.
The heartbeat interval must be much shorter than the election timeout, and a partitioned leader must step down
within 1.5 seconds. That suits servers. A cluster with a tracker in a home uses `with_home_timers` instead.

The reference page for tracker settings is generated from the trailing comments, so keep each on its field's
line.

A `copy_check_seconds` of 0 disables the startup check for a clone.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from cluster.consensus import NodeInfo


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftSettings:
    node: NodeInfo
    cluster_id: str
    founders: tuple[NodeInfo, ...]
    """The initial members of the cluster. A node that joins later is not among them, and waits for the leader."""
    may_create: bool = True
    """Whether the node may start with an empty data folder.

    False if the node has run before. A node that has lost its data no longer knows how it voted, so it must
    be removed and added as a new node.
    """

    peers: tuple[tuple[str, str], ...] = ()
    """Address overrides as (node id, HOST:PORT). Each applies until the node's address in the membership changes.
    """

    has_home_timers: bool = False
    """Whether these settings are the result of `with_home_timers`."""

    election_seconds_min: float = 0.6  # lower bound of the randomized election timeout
    election_seconds_max: float = 1.2  # upper bound of the randomized election timeout
    heartbeat_seconds: float = 0.1  # interval between the leader's heartbeats
    leader_fallback_seconds: float = 1.2  # a leader without a quorum steps down after this time
    tick_seconds: float = 0.025  # interval at which timers are checked
    transfer_seconds_max: float = 1.5  # longest pause of writes during a leadership transfer
    lost_leader_seconds_max: float = 0.15  # election timeout after the connection to the leader is lost

    copy_check_seconds: float = 0.0  # startup delay to detect a clone of this node; 6 in a home folder

    batch_bytes: int = 1 << 20  # target size of a log entry
    batch_commands: int = 1024  # maximum number of commands in one node's batch
    command_bytes_max: int = 2 << 20  # maximum size of a command
    queue_bytes_max: int = 64 << 20  # maximum total size of queued commands
    queue_commands_max: int = 100_000  # maximum number of queued commands; more are rejected
    append_bytes: int = 1 << 20  # target size of an AppendEntries message
    append_entries: int = 256  # maximum number of entries in an AppendEntries message
    unacknowledged_entries_max: int = 1024  # maximum number of uncommitted entries
    forwards_in_flight: int = 4  # maximum number of batches in flight from a follower to the leader

    log_bytes_before_snapshot: int = 64 << 20  # log growth that triggers a snapshot
    keep_tail_bytes: int = 16 << 20  # amount of recent log that compaction keeps for lagging followers
    segment_bytes: int = 16 << 20  # target size of a log segment file
    snapshot_chunk_bytes: int = 256 << 10  # size of a snapshot chunk
    snapshot_chunks_in_flight: int = 4  # maximum number of unacknowledged chunks per follower
    snapshot_slice_seconds: float = 0.004  # time spent on a snapshot before yielding to the event loop
    apply_slice_seconds: float = 0.008  # time spent applying entries before yielding to the event loop

    learner_lag_entries: int = 64  # a learner becomes a voter when it lags by fewer entries than this

    def __post_init__(self) -> None:
        if not self.heartbeat_seconds * 3 < self.election_seconds_min < self.election_seconds_max:
            raise ValueError(
                "the timeouts must satisfy 3 * heartbeat_seconds < election_seconds_min < election_seconds_max"
            )
        if not self.has_home_timers and not self.heartbeat_seconds < self.leader_fallback_seconds <= 1.5:
            raise ValueError("leader_fallback_seconds must be between heartbeat_seconds and 1.5")

    @property
    def introduction_seconds(self) -> float:
        """The interval at which a node sends its `Introduction` again."""
        return 20.0 if self.has_home_timers else 5.0

    def with_home_timers(self) -> RaftSettings:
        """Return these settings with timers for laptops, whose links are slow, lossy and metered.

        At a round trip of 800 ms, TCP needs about four seconds for a packet that is lost twice. The election timeout
        covers that and a heartbeat interval, and still lets sync resume within 20 seconds after the leader is gone.
        """
        return replace(
            self,
            has_home_timers=True,
            election_seconds_min=8.0,
            election_seconds_max=10.0,
            heartbeat_seconds=2.5,
            leader_fallback_seconds=10.0,
            tick_seconds=0.25,
            transfer_seconds_max=3.0,
            lost_leader_seconds_max=1.0,
        )
