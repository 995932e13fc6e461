"""The types that define a tracker fault, and the function that injects one and records it in the history.

A fault counts only if its effect was observed, such as a process that died or a link that blocked traffic. A run
fails if one of its fault kinds never had an effect.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from chaos_tests.history import Fault
from chaos_tests.trackers.tracker_cluster import TrackerCluster

FaultAction = Callable[[TrackerCluster, random.Random, "FaultEffect"], Awaitable[None]]


@dataclass
class FaultEffect:
    """What a fault reports about itself while it runs. The fields are copied to the history's `Fault` record."""

    target: str = ""
    detail: str = ""
    had_effect: bool = False
    outage_ns: tuple[int, int] = (0, 0)
    violation: str = ""


@dataclass(frozen=True)
class Kind:
    """A named kind of fault."""

    name: str
    act: FaultAction  # Injects the fault, waits, and heals it, even if cancelled.
    # Returns the reason why the fault is unavailable, or None.
    needs: Callable[[TrackerCluster], str | None] = lambda _: None


async def run(cluster: TrackerCluster, kind: Kind, rng: random.Random) -> Fault:
    """Inject one fault, wait until it has healed, and record it in the history."""
    effect = FaultEffect()
    begin = cluster.recorder.now_ns()
    try:
        await kind.act(cluster, rng, effect)
    finally:
        fault = Fault(
            kind=kind.name, target=effect.target, begin_ns=begin, end_ns=cluster.recorder.now_ns(), had_effect=effect.had_effect,
            detail=effect.detail, outage_ns=effect.outage_ns, violation=effect.violation,
        )  # fmt: skip
        cluster.recorder.add(fault)
    return fault
