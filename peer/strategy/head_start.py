"""Flash-crowd protection: the publisher sends each part once, then briefly defers other requests for that part.

A *part* is what a peer requests: a piece, the manifest or the chunk lists.

The delay lets the first receiver forward the part. Without it, all devices would fetch a small change from
the publisher before they discover each other. The delay grows with the number of downloaders, up to
`SECONDS_MAX`, so little is lost if the first receiver forwards nothing. With at most two downloaders there is
no delay.

The piece server calls `HeadStart.may_send` for each part.

Times are monotonic seconds.
"""

from __future__ import annotations

from typing import Final

from peer.caches import evict_oldest

MANIFEST: Final = -1  # Pieces use their index as the part id. The other parts have negative ids.
LISTS: Final = -2
FEW_DOWNLOADERS: Final = 2
SECONDS_PER_DOWNLOADER: Final = 0.5  # Added for each downloader beyond `FEW_DOWNLOADERS`.
SECONDS_MAX: Final = 8.0
# Shorter than the delay, because the downloader may also need an unsent piece.
RETRY_AFTER_SECONDS: Final = 0.5
CROWD_SECONDS: Final = 10.0  # A downloader counts as active for this long after a request.
_DOWNLOADERS_MAX: Final = FEW_DOWNLOADERS + round(SECONDS_MAX / SECONDS_PER_DOWNLOADER)


class HeadStart:
    """The head-start state of one swarm. Downloaders are identified by `peer_id`."""

    __slots__ = ("_asked_at", "_first_copies", "_is_over", "_sent")

    def __init__(self) -> None:
        self._is_over = False
        self._sent = 0  # A bitmask of the parts that were sent at least once.
        # Both dictionaries are ordered oldest first.
        self._asked_at: dict[str, float] = {}  # The time of each downloader's last request.
        # Maps a recently sent part to its first receiver and send time.
        self._first_copies: dict[int, tuple[str, float]] = {}

    def end(self) -> None:
        """Disable the delay permanently. A peer that downloads the version should forward it without delay."""
        self._is_over = True

    def count(self, downloader: str, now: float) -> None:
        self._asked_at.pop(downloader, None)
        self._asked_at[downloader] = now
        evict_oldest(self._asked_at, _DOWNLOADERS_MAX)

    def may_send(self, downloader: str, part: int, now: float) -> bool:
        """Record a request, and return whether to serve it now. If so, the part counts as sent."""
        if self._is_over:
            return True
        self.count(downloader, now)
        self._forget_old_copies(now)
        bit = 1 << (part - LISTS)  # `LISTS` is the lowest part id.
        if not self._sent & bit:  # The first request for a part is always served.
            self._sent |= bit
            self._first_copies[part] = downloader, now
            return True
        if part not in self._first_copies:  # The part was first sent at least `SECONDS_MAX` ago.
            return True
        first_receiver, sent_at = self._first_copies[part]
        downloaders = sum(now < asked_at + CROWD_SECONDS for asked_at in self._asked_at.values())
        # This is at most `SECONDS_MAX`, because `count` remembers only `_DOWNLOADERS_MAX` downloaders.
        delay_seconds = (downloaders - FEW_DOWNLOADERS) * SECONDS_PER_DOWNLOADER
        return first_receiver == downloader or now >= sent_at + delay_seconds

    def _forget_old_copies(self, now: float) -> None:
        while self._first_copies:
            oldest = next(iter(self._first_copies))
            _, sent_at = self._first_copies[oldest]
            if now < sent_at + SECONDS_MAX:
                break
            del self._first_copies[oldest]
