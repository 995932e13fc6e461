"""Runs the recurring background tasks of a node, such as heartbeats and lease expiry, for `Service`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from trimaran.tasks import AsyncCallback, cancel_and_wait

log = logging.getLogger("cluster.service")

# Recurring timers expire at multiples of this time, so that an idle node wakes once for all of them (timer coalescing).
COALESCING_SECONDS: Final = 0.25


async def sleep_coalesced(seconds: float, *, since: float | None = None) -> None:
    """Sleep until `seconds` after `since`, a time on the loop's clock that defaults to now.

    The end is rounded to the nearest multiple of `COALESCING_SECONDS`, unless `seconds` is less than that.
    """
    now = asyncio.get_running_loop().time()
    due = (now if since is None else since) + seconds
    if seconds >= COALESCING_SECONDS:
        due = round(due / COALESCING_SECONDS) * COALESCING_SECONDS
    await asyncio.sleep(max(0.0, due - now))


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
        """Call `work` every `seconds`, starting after one interval. See `sleep_coalesced` for the precision.

        Exceptions are logged, and the task continues. If `later_seconds` is given, it returns the interval
        for every round after the first.
        """

        async def repeat() -> None:
            loop = asyncio.get_running_loop()
            since, interval = loop.time(), seconds
            while True:
                await sleep_coalesced(interval, since=since)
                due = since + interval
                try:
                    await work()
                except Exception:  # A bug in one round must not stop heartbeats or lease renewal.
                    log.exception("a periodic task failed unexpectedly: %s", name)
                interval = later_seconds() if later_seconds else seconds
                since = max(due, loop.time() - interval)  # Missed rounds are not repeated.

        self._tasks.append(asyncio.create_task(repeat(), name=f"trimaran {name}"))

    async def stop(self) -> None:
        """Cancel all tasks, including any round in progress, and wait for them."""
        await cancel_and_wait(*self._tasks)
