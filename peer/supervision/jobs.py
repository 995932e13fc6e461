"""A thread pool that records its jobs, so that the watchdog can tell a hung disk from a long scan."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final

# The watched task to which new jobs belong. Its child tasks inherit the value.
job_owner: Final[ContextVar[asyncio.Task[Any] | None]] = ContextVar("job_owner", default=None)


@dataclass(eq=False)
class Job:
    """A function that is running in a thread, or waiting for one."""

    owner: asyncio.Task[Any] | None
    thread_id: int | None = None  # None while all threads of the pool are busy.
    progress: int = 0  # The number of calls of `note_progress`.

    def position(self, frames: Mapping[int, FrameType]) -> object:
        """Return a value that stays equal while the job is in one system call. `frames` is by thread id."""
        frame = frames.get(self.thread_id) if self.thread_id is not None else None
        return self, self.progress, frame, frame and frame.f_lasti


_unfinished: Final[set[Job]] = set()  # Threads change this set, so iterate only over copies of it.
_thread_state: Final = threading.local()


def unfinished_jobs() -> set[Job]:
    """Return the jobs of all `JobPool` objects in this process."""
    return _unfinished.copy()


def note_progress() -> None:
    """Record that the calling thread's job is advancing, although it may keep running the same instruction."""
    if (job := getattr(_thread_state, "job", None)) is not None:
        job.progress += 1


class JobPool(ThreadPoolExecutor):
    """A thread pool whose work is listed in `unfinished_jobs`."""

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        job = Job(job_owner.get())

        def run() -> T:
            job.thread_id, _thread_state.job = threading.get_ident(), job
            try:
                return function(*args, **kwargs)
            finally:
                _thread_state.job = None

        future = super().submit(run)
        _unfinished.add(job)
        future.add_done_callback(lambda _: _unfinished.discard(job))
        return future
