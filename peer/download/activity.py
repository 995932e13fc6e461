"""Stall detection for downloads. A stalled download gives up its slot in the queue."""

from __future__ import annotations

import time
from typing import Final

from trimaran.reports import Progress, State

SILENT_SECONDS: Final = 30.0  # The time without new bytes after which even a connected download is stalled.


class Activity:
    """Tracks when a download last made progress. Call `record_progress` regularly."""

    def __init__(self, stall_seconds: float) -> None:
        self._stall_seconds = stall_seconds
        self._done_bytes = 0
        # The most unverified bytes that were in flight since `_done_bytes` last changed. Only a new maximum
        # counts as progress, so that a peer cannot appear active by resending the same bytes.
        self._arriving_bytes = 0
        self._moved_at = time.monotonic()  # The time of the last progress.
        self._limit_seconds = stall_seconds  # The idle time after which the download is stalled.
        self._recorded_at: float | None = None
        # The time without new bytes, not counting time in the queue. Unlike `idle_seconds`, it keeps growing if a
        # peer repeatedly offers a piece that it cannot send, which queues the download each time.
        self.fruitless_seconds = 0.0

    def record_progress(self, progress: Progress) -> None:
        """Restart the idle timer if the download has new bytes or is queued, and choose the stall timeout.

        A download that has a source or is verifying local files gets `SILENT_SECONDS`. Any other download
        gets `stall_seconds`.
        """
        has_new_bytes = (
            progress.done_bytes != self._done_bytes or progress.arriving_bytes > self._arriving_bytes
        )
        now = time.monotonic()
        if has_new_bytes:
            self.fruitless_seconds = 0.0
        elif progress.state is not State.QUEUED and self._recorded_at is not None:
            self.fruitless_seconds += now - self._recorded_at
        self._recorded_at = now
        if has_new_bytes or progress.state is State.QUEUED:
            self._done_bytes, self._arriving_bytes = progress.done_bytes, progress.arriving_bytes
            self._moved_at = now
        has_source = progress.peers and (
            progress.state is not State.WAITING or progress.reason_code == "busy"
        )
        may_move = has_source or progress.state is State.VERIFYING
        self._limit_seconds = SILENT_SECONDS if may_move else self._stall_seconds

    @property
    def idle_seconds(self) -> float:
        return time.monotonic() - self._moved_at

    @property
    def is_stalled(self) -> bool:
        return self.idle_seconds > self._limit_seconds
