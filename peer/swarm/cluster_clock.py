"""The cluster clock: this machine's clock, corrected by the trackers' clock where it is wrong.

Tokens expire by the trackers' clock. With this clock, a peer can judge them on a machine whose own
clock is hours off: the authorizer checks the tokens of other peers with it, and the credentials those of this peer.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Final

from cluster.api.tokens import SKEW_MS
from trimaran.formatting import format_count

log = logging.getLogger("trimaran.peer.clock")

_UNITS: Final = (
    (2 * 86_400_000, 86_400_000, "day"),
    (2 * 3_600_000, 3_600_000, "hour"),
    (0, 60_000, "minute"),
)


class ClusterClock:
    def __init__(self, *, wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000) -> None:
        self._wall_ms = wall_ms
        self.ahead_ms = 0  # this machine's clock against the trackers'; 0 while the difference is small
        self._offset_seconds: float | None = None  # of the trackers' clock against the monotonic one

    def now_ms(self) -> int:
        return self._wall_ms() - self.ahead_ms

    def trackers_seconds(self) -> float | None:
        """Return the trackers' Unix time, which setting this machine's clock does not change; None until one has told it.
        After the machine has slept, it may be behind."""
        return None if self._offset_seconds is None else time.monotonic() + self._offset_seconds

    def compare(self, tracker_ms: int) -> None:
        """Correct this clock by the time that a tracker has just sent."""
        self._offset_seconds = tracker_ms / 1000 - time.monotonic()
        ahead_ms = self._wall_ms() - tracker_ms
        if abs(ahead_ms) < SKEW_MS // 2:
            ahead_ms = 0
        is_known = abs(ahead_ms - self.ahead_ms) < SKEW_MS // 2
        self.ahead_ms = ahead_ms
        if self.error and not is_known:
            log.warning("%s; set it right", self.error)

    @property
    def error(self) -> str:
        """How wrong this machine's clock is, in words; "" if it is right."""
        if not self.ahead_ms:
            return ""
        difference_ms = abs(self.ahead_ms)
        unit_ms, unit = next((ms, name) for least_ms, ms, name in _UNITS if difference_ms >= least_ms)
        direction = "ahead of" if self.ahead_ms > 0 else "behind"
        difference = format_count(max(1, round(difference_ms / unit_ms)), unit)
        return f"this computer's clock is {difference} {direction} the trackers' clock"
