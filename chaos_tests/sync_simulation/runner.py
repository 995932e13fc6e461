"""Prepares a tracker and logged-in homes once, and runs each seed in a forked copy of the process.

Forking keeps runs independent of each other, and discards their killed daemons without running any cleanup.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import random
import resource
import shutil
import signal
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import msgspec

from peer.home.saved_credentials import SavedCredentials, save_credentials
from state_machine.machine import StateMachine

from . import disk, network, product
from .device import GROUP, USERS, Device
from .loop import LOOP
from .trace import Trace
from .tracker import Tracker
from .world import World

_PASSWORD: Final = "correct horse battery"
_CPU_SECONDS_MAX: Final = 30


class Result(msgspec.Struct):
    violation: str  # Empty if the run has passed.
    trace: str
    counts: dict[str, int]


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
        self._run_here(seed=0, events=0)
        for process in filter(None, [*disk.DISKS, self._tracker.process]):
            network.NETWORK.kill(process)
        network.NETWORK.offline.clear()
        LOOP.run_until_complete(self._create_group(directory))

    async def _create_group(self, directory: Path) -> None:
        random.seed(0)
        self._homes, self._root, self._tracker = directory / "homes", directory / "run", Tracker()
        await self._tracker.start(self._homes / "tracker", StateMachine())
        devices = [Device(self._homes, name) for name in USERS]
        owner = devices[0]
        for device in devices:
            device.boot()
            await device.call("account.register", user=device.name, password=_PASSWORD)
            await device.call("account.login", user=device.name, password=_PASSWORD)
            save_credentials(device.home, SavedCredentials(device.name, _PASSWORD))  # As `join` does.
            if device is owner:
                await owner.call("groups.create", group=GROUP)
            else:
                await device.call("groups.join", group=GROUP)
                await owner.call("members.accept", group=GROUP, user=device.name)
                await owner.call("members.role", group=GROUP, user=device.name, role="admin")
        for device in devices:
            device.kill()

    def run(self, seed: int, prepare: Callable[[], None] = lambda: None) -> Result:
        """Run one seed. `prepare` is called in the forked process, so its patches affect only this run."""
        reader, writer = os.pipe()
        if (child := os.fork()) == 0:
            try:
                resource.setrlimit(resource.RLIMIT_CPU, (_CPU_SECONDS_MAX, _CPU_SECONDS_MAX + 5))
                prepare()
                with os.fdopen(writer, "wb") as pipe:
                    pipe.write(msgspec.json.encode(self._run_here(seed, self._events)))
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(0)
        os.close(writer)
        with os.fdopen(reader, "rb") as output:
            encoded = output.read()
        os.waitpid(child, 0)
        shutil.rmtree(self._root)
        return msgspec.json.decode(encoded, type=Result) if encoded else Result("the process died", "", {})

    def _run_here(self, seed: int, events: int) -> Result:
        trace = Trace()
        logging.basicConfig(handlers=[trace], level=logging.WARNING, format="%(message)s", force=True)
        logging.getLogger("trimaran.peer.sync").setLevel(logging.DEBUG)
        signal.signal(signal.SIGXCPU, lambda *_: trace.fail("busy loop", "the run used up its CPU time"))
        run = LOOP.create_task(World(seed, self._root, self._tracker, trace).run(self._homes, events))
        endings: list[asyncio.Future[Any]] = [run, trace.violation]
        LOOP.run_until_complete(asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED))
        if run.done() and run.exception():
            logging.getLogger(__name__).error("the run failed", exc_info=run.exception())
        run.cancel()
        violation = trace.violation.result() if trace.violation.done() else ""
        return Result(violation, "\n".join(trace.lines).replace(f"{self._root}/", ""), trace.counts)
