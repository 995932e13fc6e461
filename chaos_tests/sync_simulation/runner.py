"""Prepares a tracker and logged-in homes once, and runs each seed in a forked copy of the process.

Forking keeps runs independent of each other, and discards their killed daemons without running any cleanup.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import random
import resource
import shutil
import signal
from collections.abc import Callable, Coroutine, Iterable, Iterator
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, Final

import msgspec

from state_machine.machine import StateMachine

from . import disk, network, product
from .checkpoint import Checkpoint, call_in_fork
from .device import GROUP, USERS, Device
from .loop import LOOP
from .trace import Trace
from .tracker import Tracker
from .world import World

_PASSWORD: Final = "correct horse battery"
_CPU_SECONDS_MAX: Final = 30
_SEEDS_PER_TEAM: Final = 20  # Consecutive seeds share their devices, whose setup costs half as much as a run.


class Result(msgspec.Struct):
    seed: int
    violation: str  # Empty if the run has passed.
    trace: str
    counts: dict[str, int]


async def create_group(devices: list[Device]) -> None:
    """Register the users, and make them admins of one group. Their daemons are stopped afterwards."""
    owner = devices[0]
    for device in devices:
        device.boot()
        await device.call("account.register", user=device.name, password=_PASSWORD)
        if device is owner:
            await owner.call("groups.create", group=GROUP)
        else:
            await device.call("groups.join", group=GROUP)
            await owner.call("members.accept", group=GROUP, user=device.name)
            await owner.call("members.role", group=GROUP, user=device.name, role="admin")
    for device in devices:
        device.kill()


class Runner:
    """Runs seeds in `directory`, one at a time. A process can have only one runner."""

    def __init__(self, directory: Path, events: int) -> None:
        self._events = events
        disk.install()
        network.install()
        product.install()
        gc.disable()
        # One run in this process fills the caches of the interpreter and the libraries for all forked runs.
        LOOP.run_until_complete(self._create_group(directory / "warm-up"))
        self._run_until_violation(self._set_up(team=0).warm_up())
        for process in filter(None, [*disk.DISKS, self._tracker.process]):
            network.NETWORK.kill(process)
        network.NETWORK.offline.clear()
        LOOP.run_until_complete(self._create_group(directory))

    async def _create_group(self, directory: Path) -> None:
        random.seed(0)
        self._homes, self._root, self._tracker = directory / "homes", directory / "team/run", Tracker()
        await self._tracker.start(self._homes / "tracker", StateMachine())
        await create_group([Device(self._homes, name) for name in USERS])

    def run(self, seeds: Iterable[int], prepare: Callable[[], None] = lambda: None) -> Iterator[Result]:
        """Yield the result of each seed. `prepare` is called in forked processes, so its patches do not last."""
        for team, members in groupby(seeds, lambda seed: seed // _SEEDS_PER_TEAM):
            results = call_in_fork(partial(self._run_team, team, list(members), prepare), list[Result])
            assert results is not None
            shutil.rmtree(self._root.parent)
            yield from results

    def _run_team(self, team: int, seeds: list[int], prepare: Callable[[], None]) -> list[Result]:
        """Set up the devices once, and run each seed from that state."""
        resource.setrlimit(resource.RLIMIT_CPU, (_CPU_SECONDS_MAX, _CPU_SECONDS_MAX + 5))
        world = self._set_up(team)
        prepare()
        checkpoint = Checkpoint(self._root, self._root.with_name("links"))
        results = []
        for seed in seeds:
            checkpoint.restore()  # The first run needs this too, or it would differ from its replay.
            result = call_in_fork(partial(self._run_seed, world, seed), Result)
            results.append(result or Result(seed, "the process died", "", {}))
        return results

    def _set_up(self, team: int) -> World:
        self._trace = trace = Trace()
        logging.basicConfig(handlers=[trace], level=logging.WARNING, format="%(message)s", force=True)
        logging.getLogger("trimaran.peer.sync").setLevel(logging.DEBUG)
        signal.signal(signal.SIGXCPU, lambda *_: trace.fail("busy loop", "the run used up its CPU time"))
        world = World(team, self._root, self._tracker, trace)
        self._run_until_violation(world.set_up(self._homes))
        return world

    def _run_seed(self, world: World, seed: int) -> Result:
        self._run_until_violation(world.run(seed, self._events))
        trace = self._trace
        violation = trace.violation.result() if trace.violation.done() else ""
        return Result(seed, violation, "\n".join(trace.lines).replace(f"{self._root}/", ""), trace.counts)

    def _run_until_violation(self, work: Coroutine[Any, Any, None]) -> None:
        run = LOOP.create_task(work)
        endings: list[asyncio.Future[Any]] = [run, self._trace.violation]
        LOOP.run_until_complete(asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED))
        if run.done() and run.exception():
            logging.getLogger(__name__).error("the run failed", exc_info=run.exception())
        run.cancel()
