"""Faults of the daemon's services, and the health check that a synced folder must pass under them.

A fault interrupts a service at its current `await`, as a bug there would. The service then raises, or never returns.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Literal

from peer.supervision.supervisor import Supervisor
from peer.supervision.watchdog import Watchdog
from trimaran.tasks import AsyncCallback

FaultKind = Literal["exception", "hang"]
KINDS: Final[tuple[FaultKind, ...]] = ("exception", "hang")
NOTICE_SECONDS_MAX: Final = 30.0  # The product's promise: a stalled part is replaced or named in this time.


class InjectedError(Exception):
    """The exception that a service raises after the fault "exception"."""


@dataclass(eq=False)
class RunningService:
    """One run of a service, from its start or restart until it ends."""

    name: str
    watchdog: Watchdog  # It identifies the daemon.
    interruption: asyncio.Timeout
    fault: FaultKind | None = None

    def inject(self, fault: FaultKind) -> None:
        self.fault = fault
        self.interruption.reschedule(0)


_running: Final[list[RunningService]] = []


def healthy_services(watchdog: Watchdog | None = None) -> list[RunningService]:
    """Return the running services without a fault, of one daemon or of all daemons in this process."""
    return [service for service in _running if service.fault is None and watchdog in (None, service.watchdog)]


def faulty_supervise(*, is_supervised: bool = True) -> Callable[..., asyncio.Task[None]]:
    """Return a replacement for `Supervisor.supervise`, whose services are listed in `healthy_services`.

    Without `is_supervised`, they are plain tasks, which shows that the health check finds a missing supervisor.
    """
    original = Supervisor.supervise

    def supervise(
        tasks: Supervisor, name: str, service: AsyncCallback, *, scope: str = ""
    ) -> asyncio.Task[None]:
        async def run() -> None:
            await _run_until_fault(RunningService(name, tasks.watchdog, asyncio.timeout(None)), service)

        return original(tasks, name, run, scope=scope) if is_supervised else tasks.start(run())

    return supervise


async def _run_until_fault(running: RunningService, service: AsyncCallback) -> None:
    _running.append(running)
    try:
        async with running.interruption:
            return await service()
    except TimeoutError:
        if running.fault is None:
            raise
    finally:
        _running.remove(running)
    if running.fault == "hang":
        await asyncio.Future()
    raise InjectedError(running.name)


async def is_health_truthful(
    is_up_to_date: Callable[[], Awaitable[bool]], is_published: Callable[[], Awaitable[bool]]
) -> bool:
    """Check that a folder that says "up to date" can publish. Call it right after an edit.

    Return False if the folder says so for `NOTICE_SECONDS_MAX` without publishing the edit. The caller must keep the
    periodic scan from finding the edit.
    """
    started_at = time.monotonic()
    while not await is_published() and await is_up_to_date():
        if time.monotonic() - started_at > NOTICE_SECONDS_MAX:
            return False
        await asyncio.sleep(0.5)
    return True
