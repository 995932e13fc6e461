"""The registry of tracker faults by name, with the requirements of each."""

from __future__ import annotations

from chaos_tests.faults.combined_faults import (
    isolated_then_compacted,
    leader_dies_in_change,
    leadership_moved,
    majority_dies_at_rename,
    majority_outage,
    minority_outage,
    node_replaced,
)
from chaos_tests.faults.fault import Kind
from chaos_tests.faults.link_faults import (
    bridge,
    degrade_all_links,
    halves,
    isolate_leader,
    majorities_ring,
    resets,
    silent_drops,
    slow_links,
    users_cut_off,
)
from chaos_tests.faults.machine_faults import (
    clock_step,
    clock_strobe,
    damaged,
    disk_full,
    few_descriptors,
    missing_folder,
    torn_tail,
)
from chaos_tests.faults.operating_faults import new_addresses, recovered, restored, upgrade
from chaos_tests.faults.process_faults import (
    kill_all,
    kill_leader,
    kill_majority,
    kill_one,
    kill_point,
    killed_receiving,
    pause,
    restart_storm,
)
from chaos_tests.faults.slow_disk_faults import CRAWL_SECONDS, all_disks_slow, stalled_disk
from chaos_tests.faults.slowloris_faults import slowloris
from chaos_tests.trackers import disk_damage
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from testkit.trackers.slow_disk import FROZEN

MINORITY_OUTAGE = "kill a minority"  # The availability checker examines the history during these two faults.
MAJORITY_OUTAGE = "a majority gone"
# The upgrade must be a run's last fault. Recovery and restore run in this process, which cannot read the next
# release's data.
UPGRADE = "upgrade"


def _needs_clock(cluster: TrackerCluster) -> str | None:
    return None if cluster.clocks else "no C compiler for the clock shim"


def _needs_small_disk(cluster: TrackerCluster) -> str | None:
    return None if cluster.small_disks.are_mounted else "no small file system can be mounted (root needed)"


def _needs_proxies(cluster: TrackerCluster) -> str | None:
    return None if cluster.has_proxies else "this cluster has no proxies between its nodes"


def _needs_namespaces(cluster: TrackerCluster) -> str | None:
    return "packet loss needs network namespaces" if cluster.has_proxies else None


def _needs_snapshots(cluster: TrackerCluster) -> str | None:
    return None if cluster.makes_snapshots else "this profile does not compact the log"


KINDS: dict[str, Kind] = {
    kind.name: kind
    for kind in (
        Kind("kill one", kill_one),
        Kind("kill the leader", kill_leader),
        Kind("kill a majority", kill_majority),
        Kind("kill all", kill_all),
        Kind("restart storm", restart_storm),
        Kind("pause 0.3 s", pause(0.3, leader=True)),
        Kind("pause 2 s", pause(2.0, leader=True)),
        Kind("pause 10 s", pause(10.0, leader=False)),
        Kind("isolate the leader", isolate_leader()),
        Kind("isolate the leader, outgoing", isolate_leader("out")),
        Kind("isolate the leader, incoming", isolate_leader("in")),
        Kind("halves", halves()),
        Kind("halves, one way", halves(one_way=True)),
        Kind("bridge", bridge()),
        Kind("bridge, one way", bridge(one_way=True)),
        Kind("majorities ring", majorities_ring()),
        Kind("majorities ring, one way", majorities_ring(one_way=True)),
        Kind("slow links", slow_links(delay_seconds=[0.02, 0.08, 0.2]), _needs_proxies),
        Kind("throttled links", slow_links(bytes_per_second=[5e3, 20e3, 100e3]), _needs_proxies),
        Kind("corrupting links", degrade_all_links(corrupt_chance=0.02), _needs_proxies),
        Kind("duplicated bytes", degrade_all_links(duplicate_chance=0.02), _needs_proxies),
        Kind("lossy links", degrade_all_links(reset_chance=0.02), _needs_proxies),
        Kind("lost packets", degrade_all_links(loss_chance=0.2), _needs_namespaces),
        Kind("connection resets", resets, _needs_proxies),
        Kind("silently dropped connections", silent_drops, _needs_proxies),
        Kind("users cut off", users_cut_off),
        Kind("clock step", clock_step, _needs_clock),
        Kind("clock strobe", clock_strobe, _needs_clock),
        Kind("disk full", disk_full, _needs_small_disk),
        Kind("freeze the leader's disk", stalled_disk(FROZEN, of_leader=True)),
        Kind("freeze a disk", stalled_disk(FROZEN, of_leader=False)),
        Kind("the leader's disk crawls", stalled_disk(CRAWL_SECONDS, of_leader=True)),
        Kind("all disks slow", all_disks_slow),
        Kind("torn tail", torn_tail),
        Kind("corrupt segment", damaged("a flipped bit", disk_damage.flip_bit), _needs_snapshots),
        Kind("missing segment", damaged("a missing segment", disk_damage.lose_segment), _needs_snapshots),
        Kind("missing data folder", missing_folder),
        Kind("killed at the journal", kill_point("journal", "head", "folder")),
        Kind("killed at the snapshot", kill_point("snapshot", seconds=20), _needs_snapshots),
        Kind("killed receiving a snapshot", killed_receiving, _needs_snapshots),
        Kind("out of descriptors", few_descriptors),
        Kind("slowloris", slowloris),
        Kind(MINORITY_OUTAGE, minority_outage),
        Kind(MAJORITY_OUTAGE, majority_outage),
        Kind("isolate the leader with writes pending, compact", isolated_then_compacted, _needs_snapshots),
        Kind("kill a majority at the snapshot's rename", majority_dies_at_rename, _needs_snapshots),
        Kind("kill the leader in a membership change", leader_dies_in_change),
        Kind("replace a node", node_replaced),
        Kind("move the leadership", leadership_moved),
        Kind(UPGRADE, upgrade),
        Kind("new addresses", new_addresses, _needs_proxies),
        Kind("recover from one disk", recovered),
        Kind("restore a snapshot", restored),
    )
}
SMOKE = (
    "kill the leader", "pause 2 s", "isolate the leader", "isolate the leader, incoming", "kill all", "slow links",
    "connection resets", "torn tail", "clock step", "slowloris", "freeze the leader's disk",
    "the leader's disk crawls", "all disks slow", "silently dropped connections",
)  # fmt: skip
