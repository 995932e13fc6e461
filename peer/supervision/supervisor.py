"""Starts services, and restarts them after a failure or a hang, like a one-for-one supervisor in Erlang/OTP."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final

from peer.supervision.watchdog import STALLED_SAMPLES, Watchdog, WatchedTask
from trimaran.errors import TrimaranError
from trimaran.network.backoff import backoff_seconds
from trimaran.safe_logs import redact_secrets
from trimaran.tasks import AsyncCallback, TaskSet

log = logging.getLogger("trimaran.peer")

RESTART_SECONDS: Final = 1.0  # The delay before the first restart.
RESTART_SECONDS_MAX: Final = 10.0
HEALTHY_SECONDS: Final = 300.0  # After this long without a failure, the next one counts as the first.
MESSAGE_CHARS_MAX: Final = 200


class Supervisor(TaskSet):
    """The tasks of one owner, who cancels them when it stops. `start` runs a task without supervision."""

    def __init__(self, watchdog: Watchdog) -> None:
        super().__init__()
        self.watchdog = watchdog

    def supervise(self, name: str, service: AsyncCallback, *, scope: str = "") -> asyncio.Task[None]:
        """Run a service until it returns or the task is cancelled. `WatchedTask` describes `name` and `scope`.

        The service is called again after an exception or a hang, so it must not lose the work that it had begun. It
        must wait for work in `asyncio.sleep`, `wait_for_event` or `idle`, because any other long wait is a hang.
        """
        task = self.start(self._keep_running(name, service, scope))
        task.set_name(name)
        return task

    async def _keep_running(self, name: str, service: AsyncCallback, scope: str) -> None:
        failures = 0
        with self.watchdog.watching(name, scope=scope) as watched:
            while True:
                started_at = time.monotonic()
                if (failure := await _run_once(watched, service)) is None:
                    return
                # The service may have replaced its cancellation with another exception.
                if watched.task.cancelling():
                    raise asyncio.CancelledError
                failures = failures + 1 if time.monotonic() - started_at < HEALTHY_SECONDS else 1
                delay_seconds = backoff_seconds(failures, RESTART_SECONDS, RESTART_SECONDS_MAX)
                # A restarted service needs a moment to catch up. If it keeps failing, it is trusted again only
                # when another hang would have been noticed.
                probation_samples = STALLED_SAMPLES + 2 if failures > 1 else 1
                probation_seconds = probation_samples * self.watchdog.interval_seconds
                self.watchdog.record_failure(watched, failure, delay_seconds + probation_seconds)
                await asyncio.sleep(delay_seconds)


async def _run_once(watched: WatchedTask, service: AsyncCallback) -> str | None:
    """Run a service. Return None if it returns, and otherwise what went wrong, as the predicate of a sentence."""
    interruption = asyncio.timeout(None)
    try:
        async with interruption:
            watched.restart = lambda: interruption.reschedule(0)
            await service()
    except Exception as error:
        if interruption.expired():
            return "has hung, and is being restarted"
        failure = f"has failed, and is being restarted: {_describe(error)}"
        # A persistent failure is logged only once.
        if failure != watched.failure or time.monotonic() > watched.failure_expires_at + HEALTHY_SECONDS:
            if isinstance(error, OSError):  # The cause is outside the program, such as a full disk.
                log.warning("%s %s", watched.name, failure)
            else:
                log.exception("%s %s", watched.name, failure)
        return failure
    finally:
        watched.restart = None
    return None


def _describe(error: Exception) -> str:
    if isinstance(error, TrimaranError):
        text = error.message.removesuffix(".")
    elif isinstance(error, OSError) and error.strerror:
        text = error.strerror
    else:
        text = f"unexpected error ({type(error).__name__})"
    return redact_secrets(text)[:MESSAGE_CHARS_MAX]
