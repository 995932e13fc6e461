"""Runs the recurring background tasks of a node, such as heartbeats and lease expiry, for `Service`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from trimaran.tasks import AsyncCallback, cancel_and_wait

log = logging.getLogger("cluster.service")


class PeriodicTasks:
    """A set of asyncio tasks that each call a function at an interval. Rounds of one task never overlap."""

    def __init__(self) -> None:
        self._tasks: list[asyncio.Task[None]] = []

    def add(
        self,
        name: str,
        work: AsyncCallback,
        seconds: float,
        later_seconds: Callable[[], float] | None = None,
    ) -> None:
        """Call `work` every `seconds`, starting after one interval.

        Exceptions are logged, and the task continues. If `later_seconds` is given, it returns the interval
        for every round after the first.
        """

        async def repeat() -> None:
            loop = asyncio.get_running_loop()
            due = loop.time() + seconds
            while True:
                await asyncio.sleep(max(0.0, due - loop.time()))
                try:
                    await work()
                except Exception:  # A bug in one round must not stop heartbeats or lease renewal.
                    log.exception("a periodic task failed unexpectedly: %s", name)
                interval = later_seconds() if later_seconds else seconds
                due = max(due + interval, loop.time())

        self._tasks.append(asyncio.create_task(repeat(), name=f"trimaran {name}"))

    async def stop(self) -> None:
        """Cancel all tasks, including any round in progress, and wait for them."""
        await cancel_and_wait(*self._tasks)
