"""Patches that make the product reproducible and cheaper to simulate. None changes a decision of the sync engine."""

from __future__ import annotations

import functools
import itertools
import random
from collections.abc import Awaitable
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric import ec
from pathspec import GitIgnoreSpec

from chaos_tests.service_faults import faulty_supervise
from cluster.client import http_exchange
from cluster.client.tracker_pool import TrackerPool
from cluster.service.periodic_tasks import PeriodicTasks
from cluster.service.watch.hub import Watcher
from peer.download.download import Download
from peer.storage import withdrawn
from peer.supervision.supervisor import Supervisor
from peer.sync.status.rollout import Rollout
from peer.tracker.swarm_listeners import Listener
from trimaran.network.time_slices import TimeSlices

from .loop import patch

_TRACKER_TASKS: Final = ("heartbeat", "catch up", "renewal", "expiry", "sweep", "keys", "cleanup")


def install() -> None:
    _remove_randomness()
    _remove_unrelated_work()
    patch(Supervisor, supervise=faulty_supervise())


def _remove_randomness() -> None:
    # These two get their randomness and their time from C libraries.
    patch(ec, generate_private_key=lambda curve: ec.derive_private_key(random.getrandbits(200), curve))
    patch(http_exchange, update_clock_offset=lambda _: None)

    # The product iterates over sets of these objects, whose default hash is their memory address.
    numbers = itertools.count()
    hashes: dict[int, tuple[int, object]] = {}  # Keeping each object alive keeps its address unique.

    def stable_hash(instance: object) -> int:
        return hashes.setdefault(id(instance), (next(numbers), instance))[0]

    for owner in (Watcher, Download, Listener):
        patch(owner, __hash__=stable_hash)


def _remove_unrelated_work() -> None:
    add_task = PeriodicTasks.add
    compile_patterns = functools.cache(GitIgnoreSpec.from_lines)

    def add_needed_task(tasks: PeriodicTasks, name: str, *arguments: Any, **options: Any) -> None:
        if name in _TRACKER_TASKS:
            add_task(tasks, name, *arguments, **options)

    def run_at_once(_slices: TimeSlices, _caller: object, handler: Awaitable[Any]) -> Awaitable[Any]:
        return handler

    patch(PeriodicTasks, add=add_needed_task)
    patch(TrackerPool, _start_discovery=lambda *_: None)
    patch(TimeSlices, run=run_at_once)
    patch(withdrawn, COSTS=((8, 1), (8, 1)))
    patch(Rollout, start=lambda _: None)
    patch(
        GitIgnoreSpec,
        from_lines=lambda lines, factory, backend: compile_patterns(tuple(lines), factory, backend=backend),
    )
