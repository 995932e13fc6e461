"""Samples the daemon's tasks, and names those that have failed or stalled.

The watchdog counts samples instead of seconds, so a laptop's sleep or a starved process is no stall. A stalled task is
in one of three situations:

- It waits for a job. The disk may still answer, and a thread cannot be interrupted, so the task is only named.
- It is a service, which is then restarted.
- It was told to stop, and does not. For a service or a whole engine, only a new process can help, so the watchdog
  calls `on_stuck`.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from peer.supervision.jobs import Job, job_owner, unfinished_jobs
from peer.supervision.stacks import AwaitStack, await_stack, format_all_stacks, format_task, idle
from trimaran.tasks import wait_for_event

log = logging.getLogger("trimaran.peer")

# With the default interval, a stall is named after 20 to 25 seconds. That outlasts any request to the trackers.
STALLED_SAMPLES: Final = 4
ALL_FOLDERS: Final = "/"  # The scope of a task on which every synced folder depends.


@dataclass(eq=False)
class WatchedTask:
    """A service or an operation, and what the watchdog knows about it."""

    name: str  # A noun phrase for messages, such as "the file watcher".
    task: asyncio.Task[Any]
    scope: str = ""  # The path at and below which sync depends on this task, or "" if it does not.
    is_stop: bool = False  # Whether the task stops other tasks, which must not take long.
    restart: Callable[[], None] | None = None  # Interrupts a service. None for other tasks.
    failure: str = ""  # Why a service was last restarted, as the predicate of a sentence.
    failure_expires_at: float = 0.0  # The monotonic time until which `failure` is reported.
    stall: str = ""  # How the task is stalled, as the predicate of a sentence, or "".
    position: object = None  # Where the task and its jobs were in the latest sample.
    unchanged_samples: int = 0

    @property
    def problem(self) -> str:
        """A sentence without a full stop that says what is wrong with the task, or ""."""
        predicate = self.stall or (self.failure if time.monotonic() < self.failure_expires_at else "")
        return f"{self.name} {predicate}" if predicate else ""

    def affects(self, path: str) -> bool:
        """Return whether the sync of a path, or of anything below it, depends on this task."""
        scope, path = self.scope.rstrip("/") + "/", path.rstrip("/") + "/"
        return bool(self.scope) and (scope.startswith(path) or path.startswith(scope))


class Watchdog:
    """Watches the tasks of one daemon. Use it only on the event loop."""

    def __init__(self, interval_seconds: float) -> None:
        self.interval_seconds = interval_seconds
        # Called after each sample in which a service or an engine does not stop, unless any job is unfinished.
        self.on_stuck: Callable[[], None] = lambda: None
        self.watched: dict[WatchedTask, None] = {}  # An ordered set.
        # The subset that has ever had a problem, so that a status report does not visit every task.
        self._troubled: dict[WatchedTask, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    @contextmanager
    def watching(self, name: str, *, scope: str = "", is_stop: bool = False) -> Iterator[WatchedTask]:
        """Watch the current task inside the block. `WatchedTask` describes the arguments."""
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        watched, previous_owner = WatchedTask(name, task, scope, is_stop), job_owner.get()
        self.watched[watched] = None
        job_owner.set(task)
        if self._timer is None:
            self._timer = loop.call_later(self.interval_seconds, self._sample_all)
        try:
            yield watched
        finally:
            job_owner.set(previous_owner)
            del self.watched[watched]
            self._troubled.pop(watched, None)

    def record_failure(self, watched: WatchedTask, failure: str, seconds: float) -> None:
        """Report the failure of a service for this many seconds, or until the service ends."""
        watched.failure, watched.failure_expires_at = failure, time.monotonic() + seconds
        watched.stall, watched.unchanged_samples = "", 0
        self._troubled[watched] = None

    def problems(self, path: str = "") -> list[str]:
        """Describe the tasks that are failing or stalled now. With `path`, only those on which its sync depends."""
        relevant = (watched for watched in self._troubled if not path or watched.affects(path))
        return list(dict.fromkeys(watched.problem for watched in relevant if watched.problem))

    def _sample_all(self) -> None:
        self._timer = None
        if not self.watched:
            return
        self._timer = asyncio.get_running_loop().call_later(self.interval_seconds, self._sample_all)
        jobs: defaultdict[asyncio.Task[Any] | None, list[Job]] = defaultdict(list)
        for job in unfinished_jobs():
            jobs[job.owner].append(job)
        frames = sys._current_frames() if jobs else {}
        is_stuck = False
        for watched in self.watched:
            stack, own_jobs = await_stack(watched.task), jobs.get(watched.task, ())
            position = stack.awaited, {job.position(frames) for job in own_jobs}
            # A lock's holder may have long work on the disk. Without any job, such a wait is a deadlock.
            is_queued = bool(jobs) and stack.is_in(asyncio.Lock.acquire, asyncio.Semaphore.acquire)
            if position != watched.position or is_queued or _is_idle(watched, stack):
                watched.position, watched.unchanged_samples, watched.stall = position, 0, ""
                continue
            watched.unchanged_samples += 1
            if watched.unchanged_samples >= STALLED_SAMPLES:
                is_stuck |= self._handle_stall(watched, has_jobs=bool(own_jobs))
        if is_stuck and not jobs:
            self.on_stuck()

    def _handle_stall(self, watched: WatchedTask, *, has_jobs: bool) -> bool:
        """Name or restart a stalled task. Return whether only a new process can help."""
        is_new = not watched.stall
        is_stuck = not has_jobs and (watched.is_stop or watched.task.cancelling() > 0)
        if has_jobs:
            watched.stall = "is waiting for a disk that does not respond"
            if is_new:
                log.warning("%s\n%s", watched.problem, format_task(watched.task))
        elif is_stuck:
            watched.stall = "does not finish" if watched.is_stop else "does not stop"
            if is_new:
                log.error("%s\n%s", watched.problem, format_all_stacks(watched.task.get_loop()))
        elif watched.restart is not None:
            log.error("%s has hung, and is restarted\n%s", watched.name, format_task(watched.task))
            watched.stall, watched.unchanged_samples = "has hung", 0
            watched.restart()
        else:
            # An operation may wait for a peer or a hook, and has its own way to report that.
            return False
        self._troubled[watched] = None
        # A cancelled operation may be finishing work that must not be cut off, and that waits for a busy tracker.
        return is_stuck and (watched.is_stop or watched.restart is not None)


def _is_idle(watched: WatchedTask, stack: AwaitStack) -> bool:
    is_stopping = watched.is_stop or watched.task.cancelling() > 0
    return not is_stopping and stack.is_in(idle, asyncio.sleep, wait_for_event)
