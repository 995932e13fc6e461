"""Disks that hang or crawl, on one tracker or on all of them."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from itertools import pairwise

from chaos_tests.checkers.tracker_health import READY_SECONDS
from chaos_tests.faults.fault import FaultAction, FaultEffect
from chaos_tests.history import Recorder
from chaos_tests.trackers import status_recorder
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from testkit.waiting import until

CRAWL_SECONDS = 7.0  # The duration of a sync on a crawling disk.
# A stall that the cluster does not handle lasts long enough for the health checker to judge it.
STALL_SECONDS_MAX = READY_SECONDS + 10.0


def stalled_disk(delay_seconds: float, *, of_leader: bool) -> FaultAction:
    """Delay each sync of one tracker, until it has given way and a write has succeeded after that."""

    async def act(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
        recorder = cluster.recorder
        node = rng.choice(cluster.node_ids)
        if of_leader:
            node = await cluster.leader() or node
        effect.target = node
        begin_ns = recorder.now_ns()

        def has_given_way() -> bool:
            status = status_recorder.latest(recorder, node)
            if status is None:
                return False
            return status.disk == "stalled" and not status.is_ready and status.role != "leader"

        try:
            cluster.slow_disks[node].delay(delay_seconds)
            await until(has_given_way, STALL_SECONDS_MAX, f"{node} gives way", poll_seconds=0.1)
            effect.had_effect = True
            given_way_ns = recorder.now_ns()
            await until(
                lambda: _acknowledged_ns(recorder, given_way_ns),
                STALL_SECONDS_MAX,
                "a write succeeds",
                poll_seconds=0.1,
            )
            times_ns = [begin_ns, *_acknowledged_ns(recorder, begin_ns)]
            pause_ns = max(later - earlier for earlier, later in pairwise(times_ns))
            effect.detail = (
                f"gave way after {(given_way_ns - begin_ns) / 1e9:.1f} s, "
                f"longest pause of writes {pause_ns / 1e9:.1f} s"
            )
        except TimeoutError as error:
            effect.violation = f"with a stalled disk on {node}: {error}"
        finally:
            cluster.slow_disks[node].delay(0)

    return act


def _acknowledged_ns(recorder: Recorder, since_ns: int) -> list[int]:
    """Return the sorted times at which the writes that began after `since_ns` were acknowledged."""
    return sorted(
        operation.end_ns
        for operation in recorder.history.operations
        if operation.request_id and operation.end == "ok" and operation.call_ns >= since_ns
    )


async def all_disks_slow(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Make all disks equally slow. No tracker may count as stalled, and elections must not repeat.

    Writes time out meanwhile although the trackers are ready, by design. The fault therefore ends before the
    health checker would object.
    """
    recorder = cluster.recorder
    effect.target = "all disks"

    def are_all_slow() -> bool:
        statuses = [status_recorder.latest(recorder, node) for node in cluster.node_ids]
        return all(status is not None and status.disk == "slow" for status in statuses)

    try:
        for disk in cluster.slow_disks.values():
            disk.delay(CRAWL_SECONDS)
        # Until then, a tracker may still count as stalled because of an earlier fault.
        with suppress(TimeoutError):
            await until(are_all_slow, 2 * CRAWL_SECONDS, poll_seconds=0.1)
            effect.had_effect = True
        first_sample = len(recorder.history.samples)
        await asyncio.sleep(rng.uniform(4, 7))
    finally:
        for disk in cluster.slow_disks.values():
            disk.delay(0)
    statuses = [sample for sample in recorder.history.samples[first_sample:] if sample.is_ready is not None]
    terms = {status.term for status in statuses}
    ready_count = sum(bool(status.is_ready) for status in statuses)
    effect.detail = f"terms {sorted(terms)}, {ready_count} of {len(statuses)} statuses ready"
    if stalled := sorted({status.node for status in statuses if status.disk == "stalled"}):
        effect.violation = f"{', '.join(stalled)} counted as stalled, although all disks were equally slow"
    elif len(terms) > 2:  # A busy test machine can cause one election.
        effect.violation = f"equally slow disks caused elections: {effect.detail}"
