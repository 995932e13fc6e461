"""Timestamps: their range in commands, and their conversion from milliseconds since the Unix epoch to RFC 3339.

The HTTP handlers call `rfc3339` for their answers, and the rules for their events.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Annotated, Final

from msgspec import Meta

Milliseconds = Annotated[int, Meta(ge=-(2**62), le=2**62)]
"""A time or duration in a command. Decoding enforces the bounds, so that a rule can add to it and still store the sum
in a snapshot, whose integers have 64 bits."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_LAST_MS: Final = 253_402_300_799_999  # the end of the year 9999, the last that RFC 3339 can write


@lru_cache(maxsize=1024)  # one answer or event often repeats the same timestamp
def rfc3339(at_ms: int) -> str:
    """Format in UTC with milliseconds. Times before 1970 or after 9999 become the nearest that can be written."""
    moment = _EPOCH + timedelta(milliseconds=min(max(at_ms, 0), _LAST_MS))
    return moment.isoformat(timespec="milliseconds")[: -len("+00:00")] + "Z"
