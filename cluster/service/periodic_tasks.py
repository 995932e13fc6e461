"""`PeriodicTasks`: work that a node repeats while it runs. `Service` (`service.py`) adds the tasks and stops them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from cluster.api.tasks import cancel_and_wait

log = logging.getLogger("cluster.service")


class PeriodicTasks:
    def __init__(self) -> None:
        self._tasks: list[asyncio.Task[None]] = []

    def add(
        self,
        name: str,
        work: Callable[[], Awaitable[None]],
        seconds: float,
        later_seconds: Callable[[], float] | None = None,
    ) -> None:
        """Call `work` after `seconds`, and then at that interval, or at the one that `later_seconds` returns."""

        async def repeat() -> None:
            loop = asyncio.get_running_loop()
            due = loop.time() + seconds
            while True:
                await asyncio.sleep(max(0.0, due - loop.time()))
                try:
                    await work()
                except Exception:  # a defect in one round must not end heartbeats or leases
                    log.exception("a periodic task failed unexpectedly: %s", name)
                due = max(due + (later_seconds() if later_seconds else seconds), loop.time())

        self._tasks.append(asyncio.create_task(repeat(), name=f"trimaran {name}"))

    async def stop(self) -> None:
        await cancel_and_wait(*self._tasks)
