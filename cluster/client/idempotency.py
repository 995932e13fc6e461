"""Generation of idempotency keys, with which the cluster executes a retried write at most once.

A key is a UUIDv7 and so contains a timestamp. Trackers reject keys that are dated in the future. If the local
clock is off by more than a minute, new keys therefore use the trackers' time, estimated from the `Date`
header of their responses.
"""

from __future__ import annotations

import secrets
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

from trimaran.wall_clock import unix_ms

_DIFFERENCE_MS_MAX = 60_000
# How far the local clock is ahead of the trackers. Global, because all clients share the same system clock.
_ahead_ms = 0


def update_clock_offset(date: str | None) -> None:
    """Update the clock offset from the `Date` header of a tracker's response. An invalid date is ignored."""
    global _ahead_ms
    try:
        sent_at = parsedate_to_datetime(date or "")
    except ValueError:
        return
    ahead_ms = round((datetime.now(UTC) - sent_at).total_seconds() * 1000)
    _ahead_ms = ahead_ms if abs(ahead_ms) > _DIFFERENCE_MS_MAX else 0


def _tracker_ms() -> int:
    return unix_ms() - _ahead_ms


def new_idempotency_key(*, wall_milliseconds: Callable[[], int] = _tracker_ms) -> str:
    """Return a new key: a UUIDv7 (RFC 9562, section 5.7), which is 48 bits of wall clock followed by random bits."""
    value = (wall_milliseconds() & ((1 << 48) - 1)) << 80
    value |= 0x7 << 76 | secrets.randbits(12) << 64
    value |= 0b10 << 62 | secrets.randbits(62)
    return str(uuid.UUID(int=value))
