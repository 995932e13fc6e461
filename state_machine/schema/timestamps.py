"""Timestamps: their range in commands, and their conversion from Unix milliseconds to RFC 3339."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Annotated, Final

from msgspec import Meta

Milliseconds = Annotated[int, Meta(ge=-(2**62), le=2**62)]
"""A time or duration in a command.

Decoding enforces the bounds, so that sums still fit a snapshot's 64-bit integers.
"""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_LAST_MS: Final = 253_402_300_799_999  # The end of the year 9999, the latest time in RFC 3339.


@lru_cache(maxsize=1024)  # A response or an event often repeats a timestamp.
def rfc3339(at_ms: int) -> str:
    """Format a time in UTC with milliseconds. Times outside the years 1970 to 9999 are clamped."""
    moment = _EPOCH + timedelta(milliseconds=min(max(at_ms, 0), _LAST_MS))
    return moment.isoformat(timespec="milliseconds")[: -len("+00:00")] + "Z"
