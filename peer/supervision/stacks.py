"""Finds out what a suspended task is waiting for. `Task.get_stack` shows only the outermost coroutine."""

from __future__ import annotations

import asyncio
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable
from types import FrameType
from typing import Any, NamedTuple


async def idle[T](waiting: Awaitable[T]) -> T:
    """Await something that may take any amount of time, so that the wait does not count as a stall.

    `asyncio.sleep` and `wait_for_event` need no such wrapper.
    """
    return await waiting


class AwaitStack(NamedTuple):
    """The chain of `await` expressions at which a task is suspended."""

    frames: list[FrameType]  # The outermost coroutine comes first.
    # What the innermost coroutine awaits. Every `await` creates a new object, so its identity shows progress.
    awaited: object

    def is_in(self, *functions: Callable[..., Any]) -> bool:
        """Return whether the task is inside a call of any of these coroutine functions."""
        codes = [function.__code__ for function in functions]
        return any(frame.f_code in codes for frame in self.frames)


def await_stack(task: asyncio.Task[Any]) -> AwaitStack:
    """Return where a task is suspended. The chain ends at a future or at an asynchronous generator."""
    frames = []
    awaited: Any = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        frames.append(frame)
        awaited = awaited.cr_await
    return AwaitStack(frames, awaited)


def format_task(task: asyncio.Task[Any]) -> str:
    """Return a task's stack in the format of a traceback. It contains no values, and so no secrets."""
    summary = traceback.StackSummary.extract((frame, frame.f_lineno) for frame in await_stack(task).frames)
    return f"{task.get_name()}:\n{''.join(summary.format())}"


def format_all_stacks(loop: asyncio.AbstractEventLoop) -> str:
    """Return the stacks of all tasks and threads. Any thread may call this."""
    stacks = [format_task(task) for task in asyncio.all_tasks(loop)]
    frames = sys._current_frames()
    for thread in threading.enumerate():
        if thread.ident in frames:
            stacks.append(f"{thread.name}:\n{''.join(traceback.format_stack(frames[thread.ident]))}")
    return "".join(stacks)
