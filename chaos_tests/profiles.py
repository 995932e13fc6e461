"""The profiles of a chaos run: its duration, its numbers of trackers, users and peers, and its faults."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from chaos_tests.faults import peer_faults, tracker_faults

EVERY_KIND_SECONDS_MIN = 1800.0
# Long runs compact their logs often, so that faults coincide with snapshots. Snapshots include the idempotency
# cache. With a larger cache, a snapshot would be larger than the log, and none would be taken during a fault.
IDEMPOTENCY_CACHE_SIZE = 800
SMALL_LOG = {"log_bytes_before_snapshot": 48 << 10, "keep_tail_bytes": 16 << 10, "segment_bytes": 32 << 10}


@dataclass(frozen=True, kw_only=True)
class Profile:
    """The parameters of a run."""

    seconds: float  # How long faults are injected.
    nodes: int
    groups: int
    users_per_group: int  # At most five, to keep the linearizability search tractable.
    peers: int
    files: int
    file_bytes: int
    upload_rate: str
    kinds: tuple[str, ...]  # Names of tracker faults.
    operations_per_second_min: float
    linearizability_seconds: float  # The time budget of the linearizability checker.
    peer_kinds: tuple[str, ...] = peer_faults.PLAIN
    # If set, the run also gets faulty peers and repeated downloads.
    raft_settings: Mapping[str, float] = field(default_factory=dict)
    # In a full-length run, every kind must have an effect. Otherwise only the kinds that were tried must.
    every_kind: bool = False
    fault_pause_seconds: tuple[float, float] = (0.5, 2.0)
    client_pause_seconds: float = 0.15  # The mean pause after each operation.

    @property
    def is_full_length(self) -> bool:
        """Whether the run is long enough to require an effect from every kind of fault."""
        return self.every_kind and self.seconds >= EVERY_KIND_SECONDS_MIN


SMOKE = Profile(
    seconds=105, nodes=3, groups=3, users_per_group=4, peers=4, files=1, file_bytes=24 << 20, upload_rate="1M",
    kinds=tracker_faults.SMOKE, operations_per_second_min=5, linearizability_seconds=30,
)  # fmt: skip
CANARY = Profile(
    seconds=60, nodes=3, groups=3, users_per_group=4, peers=0, files=0, file_bytes=0, upload_rate="",
    kinds=("isolate the leader", "isolate the leader, incoming", "halves", "kill all", "kill a majority", "slow links"),
    operations_per_second_min=5, linearizability_seconds=30,
)  # fmt: skip
# The Raft corrections that the canary disables.
CANARY_OFF = (
    "truncate_only_conflicts,acks_carry_term,wait_for_sync,snapshot_never_commits,stable_repair_hint,read_barrier,"
    "apply_before_answer"
)
NIGHTLY = Profile(
    seconds=1800, nodes=3, groups=4, users_per_group=5, peers=6, files=1, file_bytes=48 << 20, upload_rate="512K",
    kinds=tuple(tracker_faults.KINDS), operations_per_second_min=5, linearizability_seconds=300,
    peer_kinds=tuple(peer_faults.KINDS), raft_settings=SMALL_LOG, every_kind=True, fault_pause_seconds=(2.0, 6.0),
    client_pause_seconds=0.8,  # About 1,000 operations per key.
)  # fmt: skip
NAMESPACES = Profile(
    seconds=150, nodes=5, groups=3, users_per_group=4, peers=4, files=1, file_bytes=24 << 20, upload_rate="1M",
    kinds=(
        "isolate the leader", "isolate the leader, incoming", "isolate the leader, outgoing", "halves", "bridge",
        "majorities ring", "lost packets", "kill the leader", "pause 2 s", tracker_faults.MINORITY_OUTAGE,
        tracker_faults.MAJORITY_OUTAGE, "replace a node",
    ),
    operations_per_second_min=5, linearizability_seconds=60,
)  # fmt: skip
