"""The head start of a first copy: in a crowd, a sharer sends each part once, and then gives the others time to pass it on.

The piece server (`sharing/server.py`) asks before it sends a piece, a manifest or chunk lists. Without this, the followers
of a small change would all get it from the sharer before they had heard of each other.

A part waits only after its first copy, and for seconds at most. So peers that cannot reach each other lose little, and so
do those whose first receiver passes nothing on. Two downloaders never wait.
"""

from __future__ import annotations

from typing import Final

MANIFEST: Final = -1  # parts besides the pieces, which have their index
LISTS: Final = -2
FEW_DOWNLOADERS: Final = 2
SECONDS_PER_DOWNLOADER: Final = 0.5  # for each beyond the few: the more there are, the more copies are saved
SECONDS_MAX: Final = 8.0
RETRY_AFTER_SECONDS: Final = 0.5  # not the whole wait: the downloader may want a piece that nobody has
CROWD_SECONDS: Final = 10.0  # a downloader counts for so long after a request
_DOWNLOADERS_MAX: Final = FEW_DOWNLOADERS + round(SECONDS_MAX / SECONDS_PER_DOWNLOADER)


class HeadStart:
    """For one swarm. Downloaders are named by their `peer_id`."""

    __slots__ = ("_asked_at", "_first_copies", "_is_over", "_sent")

    def __init__(self) -> None:
        self._is_over = False
        self._sent = 0  # a bit for each part
        # Both have the oldest first.
        self._asked_at: dict[str, float] = {}
        self._first_copies: dict[int, tuple[str, float]] = {}  # of recent parts: to whom, and when

    def end(self) -> None:
        """Let nobody wait any more. A peer that downloads the version is one of those that should pass it on."""
        self._is_over = True

    def count(self, downloader: str, now: float) -> None:
        """Note a request."""
        self._asked_at.pop(downloader, None)
        self._asked_at[downloader] = now
        if len(self._asked_at) > _DOWNLOADERS_MAX:
            del self._asked_at[next(iter(self._asked_at))]

    def may_send(self, downloader: str, part: int, now: float) -> bool:
        """Note a request, and return whether to answer it now. If so, the part counts as sent."""
        if self._is_over:
            return True
        self.count(downloader, now)
        copies = self._first_copies
        while copies and copies[oldest := next(iter(copies))][1] + SECONDS_MAX <= now:
            del copies[oldest]
        if not self._sent & (bit := 1 << part - LISTS):
            self._sent |= bit
            copies[part] = downloader, now
        receiver, sent_at = copies.get(part, (downloader, now))
        crowd = sum(now < asked_at + CROWD_SECONDS for asked_at in self._asked_at.values())
        return receiver == downloader or now >= sent_at + (crowd - FEW_DOWNLOADERS) * SECONDS_PER_DOWNLOADER
