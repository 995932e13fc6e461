"""The backoff for announcements, listings and watches that have failed."""

import random
from typing import Final

from trimaran.network.backoff import backoff_seconds

RETRY_SECONDS: Final = 0.5
RETRY_SECONDS_MAX: Final = 10.0

jitter = random.Random()  # noqa: S311 - spreads the load


def retry_seconds(failures: int) -> float:
    """Return the delay, with jitter, after `failures` (1 or more) consecutive failures."""
    return backoff_seconds(failures, RETRY_SECONDS, RETRY_SECONDS_MAX, jitter)
