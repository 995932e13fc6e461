"""Reports the progress of work on local files to the command that waits for it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final

from trimaran.reports import OnProgress, Progress, State
from trimaran.tasks import cancel_and_wait

PROGRESS_SECONDS: Final = 0.25


@dataclass(eq=False)
class ByteCount:
    """How far a job is. Its threads write this, and any thread may read it."""

    size_bytes: int = 0
    done_bytes: int = 0

    def add(self, size_bytes: int) -> None:
        self.done_bytes += size_bytes

    def progress(self, group: str, name: str, seconds: float, message: str = "") -> Progress:
        """Describe a job that has run for `seconds`."""
        done_bytes = min(self.done_bytes, self.size_bytes)
        rate = done_bytes / max(seconds, 1e-6)
        return Progress(
            group=group,
            name=name,
            state=State.HASHING,
            done_bytes=done_bytes,
            size_bytes=self.size_bytes,
            rate_bytes_per_second=rate,
            seconds_left=(self.size_bytes - done_bytes) / rate if rate else None,
            message=message,
        )


async def with_progress[T](
    work: Coroutine[Any, Any, T], describe: Callable[[float], Progress], on_progress: OnProgress
) -> T:
    """Run `work`, and report its progress regularly and at its end. `describe` gets the seconds since its start."""
    task, started_at = asyncio.create_task(work), time.monotonic()
    try:
        while not task.done():
            await asyncio.wait({task}, timeout=PROGRESS_SECONDS)
            on_progress(describe(time.monotonic() - started_at))
        return task.result()
    finally:
        await cancel_and_wait(task)
