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

    def record_progress(self, progress: Progress) -> None:
        """Restart the idle timer if the download has new bytes or is queued, and choose the stall timeout.

        A download that has a source or is verifying local files gets `SILENT_SECONDS`. Any other download
        gets `stall_seconds`.
        """
        has_new_bytes = (
            progress.done_bytes != self._done_bytes or progress.arriving_bytes > self._arriving_bytes
        )
        if has_new_bytes or progress.state is State.QUEUED:
            self._done_bytes, self._arriving_bytes = progress.done_bytes, progress.arriving_bytes
            self._moved_at = time.monotonic()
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
