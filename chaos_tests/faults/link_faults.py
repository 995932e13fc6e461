"""Network faults between trackers, and between users and a tracker: partitions, delays, corruption and resets.

The partition shapes (halves, bridge, majorities ring) are those of Jepsen.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator

from chaos_tests.faults.fault import FaultAction, FaultEffect
from chaos_tests.trackers.tracker_cluster import TrackerCluster


async def _partition(
    cluster: TrackerCluster,
    effect: FaultEffect,
    pairs: Iterator[tuple[str, str]] | list[tuple[str, str]],
    seconds: float,
) -> None:
    """Block all traffic from the first to the second tracker of each pair, for `seconds`."""
    links = [cluster.directed_link(a, b) for a, b in pairs]
    before = sum(link.fault_hits for link in links)
    try:
        for link in links:
            link.set(held=True)
        await asyncio.sleep(seconds)
        effect.had_effect = sum(link.fault_hits for link in links) > before
    finally:
        for link in links:
            link.heal()


def _both_directions(pairs: list[tuple[str, str]]) -> list[tuple[str, str]]:
    return pairs + [(b, a) for a, b in pairs]


def isolate_leader(one_way: str = "") -> FaultAction:
    """Partition the leader from all followers. `one_way` is "in" or "out" to block only that direction."""

    async def act(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
        leader = await cluster.leader() or rng.choice(cluster.node_ids)
        pairs = [(leader, other) for other in cluster.node_ids if other != leader]
        if one_way == "in":
            pairs = [(b, a) for a, b in pairs]
        elif not one_way:
            pairs = _both_directions(pairs)
        effect.target, effect.detail = leader, one_way or "both ways"
        await _partition(cluster, effect, pairs, rng.uniform(1.5, 4))

    return act


def halves(*, one_way: bool = False) -> FaultAction:
    """Partition the trackers into two random halves."""

    async def act(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
        nodes = rng.sample(cluster.node_ids, len(cluster.node_ids))
        middle = len(nodes) // 2
        effect.target = f"{' '.join(nodes[:middle])} {'>' if one_way else '|'} {' '.join(nodes[middle:])}"
        pairs = [(a, b) for a in nodes[:middle] for b in nodes[middle:]]
        if one_way and rng.random() < 0.5:
            effect.target = effect.target.replace(">", "<")
            pairs = [(b, a) for a, b in pairs]
        await _partition(cluster, effect, pairs if one_way else _both_directions(pairs), rng.uniform(1.5, 4))

    return act


async def _shuffled_leader_last(cluster: TrackerCluster, rng: random.Random) -> list[str]:
    """Return the trackers in random order, with the leader last. Followers exchange little traffic to block."""
    leader = await cluster.leader()
    nodes = rng.sample(cluster.node_ids, len(cluster.node_ids))
    return sorted(nodes, key=lambda node: node == leader)


def bridge(*, one_way: bool = False) -> FaultAction:
    """Partition the trackers into two groups that one tracker still connects. `one_way` blocks only one direction."""

    async def act(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
        middle, *rest = await _shuffled_leader_last(cluster, rng)
        if one_way and rng.random() < 0.5:
            rest.reverse()  # Block the traffic from the leader's group instead.
        half = len(rest) // 2
        effect.target = (
            f"{' '.join(rest[:half])} {'>' if one_way else '|'} {' '.join(rest[half:])} bridged by {middle}"
        )
        pairs = [(a, b) for a in rest[:half] for b in rest[half:]]
        await _partition(cluster, effect, pairs if one_way else _both_directions(pairs), rng.uniform(1.5, 4))

    return act


def majorities_ring(*, one_way: bool = False) -> FaultAction:
    """Let each tracker reach only its two neighbours on a ring, so that no two trackers see the same majority.

    With three trackers, this is a bridge. `one_way` blocks only one direction of each pair.
    """

    async def act(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
        nodes = await _shuffled_leader_last(cluster, rng)
        effect.target = " ".join(nodes)
        await _partition(cluster, effect, ring_cuts(nodes, one_way), rng.uniform(1.5, 4))

    return act


def ring_cuts(nodes: list[str], one_way: bool) -> list[tuple[str, str]]:
    """Return the (source, target) pairs to block, so that only neighbours on the ring stay connected."""
    count = len(nodes)
    non_neighbours = []
    for index, source in enumerate(nodes):
        end = count - 1 if index == 0 else count  # The first and the last node are neighbours.
        non_neighbours += [(source, target) for target in nodes[index + 2 : end]]
    pairs = non_neighbours or [(nodes[-1], nodes[-2])]
    return pairs if one_way else _both_directions(pairs)


def slow_links(**speeds: list[float]) -> FaultAction:
    """Slow down a random subset of the links.

    Each keyword names a `Direction` field, and lists values to choose from.
    """

    async def act(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
        all_pairs = [(a, b) for a in cluster.node_ids for b in cluster.node_ids if a != b]
        pairs = rng.sample(all_pairs, rng.randint(len(all_pairs) // 3, len(all_pairs)))
        links = [cluster.directed_link(a, b) for a, b in pairs]
        before = sum(link.fault_hits for link in links)
        faults = {name: rng.choice(choices) for name, choices in speeds.items()}
        effect.target, effect.detail = f"{len(links)} links", str(faults)
        try:
            for link in links:
                link.set(**faults)
            await asyncio.sleep(rng.uniform(2, 4))
            effect.had_effect = sum(link.fault_hits for link in links) > before
        finally:
            for link in links:
                link.heal()

    return act


def degrade_all_links(**faults: float) -> FaultAction:
    """Set these `Direction` fields on all links between trackers."""

    async def act(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
        links = [cluster.directed_link(a, b) for a in cluster.node_ids for b in cluster.node_ids if a != b]
        before = sum(link.fault_hits for link in links)
        effect.target, effect.detail = "all links", str(faults)
        try:
            for link in links:
                link.set(**faults)
            await asyncio.sleep(rng.uniform(1.5, 3))
            effect.had_effect = sum(link.fault_hits for link in links) > before
        finally:
            for link in links:
                link.heal()

    return act


async def resets(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Reset all connections between trackers several times."""
    effect.target = "all links"
    count = 0
    for _ in range(rng.randint(3, 8)):
        count += sum(link.reset() for link in cluster.links.raft.values())
        await asyncio.sleep(rng.uniform(0.05, 0.5))
    effect.had_effect, effect.detail = count > 0, f"{count} connections"


async def silent_drops(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Silently drop the leader's open connections to trackers and users. New connections work.

    The proxy's kernel keeps acknowledging the data, so a reset at the end stands in for the TCP timeout.
    """
    leader = await cluster.leader() or rng.choice(cluster.node_ids)
    links = [link for pair, link in cluster.links.raft.items() if leader in pair]
    links.append(cluster.links.users[leader])
    before = sum(link.forward.fault_hits + link.backward.fault_hits for link in links)
    try:
        count = sum(link.drop_silently() for link in links)
        effect.target, effect.detail = leader, f"{count} connections"
        await asyncio.sleep(rng.uniform(2, 4))
        effect.had_effect = sum(link.forward.fault_hits + link.backward.fault_hits for link in links) > before
    finally:
        for link in links:
            link.reset()


async def users_cut_off(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Partition one tracker from users and peers, but not from the other trackers."""
    node = rng.choice(cluster.node_ids)
    link = cluster.links.users[node]
    before = link.forward.fault_hits + link.backward.fault_hits
    effect.target = node
    try:
        link.cut()
        await asyncio.sleep(rng.uniform(1, 3))
        effect.had_effect = link.forward.fault_hits + link.backward.fault_hits > before
    finally:
        link.heal()
        link.reset()
