"""Deadlines for library calls. A context variable holds the deadline, so it needs no parameter on each method."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from trimaran.errors import UnfinishedError

_deadline: Final = ContextVar("deadline", default=math.inf)  # On the monotonic clock.


@contextmanager
def timeout(seconds: float) -> Iterator[None]:
    """Limit the total time of the calls in a `with` block. A nested block cannot extend the limit.

    At the deadline, the running call is cancelled as by Ctrl-C, and raises `UnfinishedError` (`timeout`). The limit
    applies to the current thread or asyncio task, and `asyncio.to_thread` passes it on.
    """
    token = _deadline.set(min(_deadline.get(), time.monotonic() + seconds))
    try:
        yield
    finally:
        _deadline.reset(token)


def check_deadline() -> float | None:
    """Raise `UnfinishedError` if the deadline has passed. Return the seconds left, or None without a deadline."""
    seconds = _deadline.get() - time.monotonic()
    if seconds <= 0:
        raise UnfinishedError(
            "The call timed out. It may have taken effect, and its progress is kept.",
            code="timeout",
            outcome="indefinite",
            hint="Repeat the call to continue.",
        )
    return None if seconds == math.inf else seconds
