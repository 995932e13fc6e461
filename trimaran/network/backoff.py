"""Capped exponential backoff with optional jitter."""

from __future__ import annotations

import random


def backoff_seconds(
    failures: int, first_seconds: float, seconds_max: float, jitter: random.Random | None = None
) -> float:
    """Return the delay after `failures` (1 or more) consecutive failures. The delay doubles each time.

    With `jitter`, the delay is reduced by a random amount of up to half, so that clients that failed together
    do not retry together.
    """
    seconds = min(first_seconds * 2.0 ** min(failures - 1, 64), seconds_max)
    return seconds if jitter is None else seconds * jitter.uniform(0.5, 1.0)
