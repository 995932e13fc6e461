"""A wall clock that corrects for skew between this device and the trackers.

Tokens expire by the trackers' clock. With this correction, a device whose clock is hours off can still judge
its own tokens and those of other peers.

Token verification tolerates a clock error of `SKEW_MS`, so an error below half of that is not corrected. Use
`now_ms` for tokens, and `tracker_time_seconds` where a wrong system clock must have no effect at all.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Final

from cluster.api.tokens import SKEW_MS
from trimaran.formatting import format_count
from trimaran.wall_clock import unix_ms

log = logging.getLogger("trimaran.peer.clock")

# Each entry is (smallest difference that uses the unit, length of the unit, name), in milliseconds.
_UNITS: Final = (
    (2 * 86_400_000, 86_400_000, "day"),
    (2 * 3_600_000, 3_600_000, "hour"),
    (0, 60_000, "minute"),
)


class ClusterClock:
    """The trackers' time, as estimated from the timestamps passed to `update_skew`."""

    def __init__(self, *, wall_ms: Callable[[], int] = unix_ms) -> None:
        self._wall_ms = wall_ms
        self.ahead_ms = 0  # Local time minus tracker time, or 0 while the skew is small.
        self._offset_seconds: float | None = None  # Tracker time minus the local monotonic time.
        # Called when the trackers' time has jumped, because their clock was set or this device has slept.
        self.on_jump: Callable[[], None] = lambda: None

    def now_ms(self) -> int:
        """Return the local Unix time in milliseconds, corrected for skew."""
        return self._wall_ms() - self.ahead_ms

    def tracker_time_seconds(self) -> float | None:
        """Return the trackers' Unix time, or None before the first `update_skew`.

        Changes to the system clock do not affect it, but it may lag after the device has been suspended.
        """
        return None if self._offset_seconds is None else time.monotonic() + self._offset_seconds

    def update_skew(self, tracker_ms: int) -> None:
        """Update the skew from a timestamp that a tracker has just sent, and warn if the skew is new."""
        expected_seconds = self.tracker_time_seconds()
        self._offset_seconds = tracker_ms / 1000 - time.monotonic()
        ahead_ms = self._wall_ms() - tracker_ms
        if abs(ahead_ms) < SKEW_MS // 2:
            ahead_ms = 0
        is_known = abs(ahead_ms - self.ahead_ms) < SKEW_MS // 2
        self.ahead_ms = ahead_ms
        if self.error and not is_known:
            log.warning("%s; correct the system time", self.error)
        if expected_seconds is not None and abs(tracker_ms - expected_seconds * 1000) >= SKEW_MS // 2:
            self.on_jump()

    @property
    def error(self) -> str:
        """A user-facing description of the skew, or "" if it is negligible."""
        if not self.ahead_ms:
            return ""
        difference_ms = abs(self.ahead_ms)
        unit_ms, unit = next((ms, name) for least_ms, ms, name in _UNITS if difference_ms >= least_ms)
        direction = "ahead of" if self.ahead_ms > 0 else "behind"
        difference = format_count(max(1, round(difference_ms / unit_ms)), unit)
        return f"this device's clock is {difference} {direction} the trackers' clock"
