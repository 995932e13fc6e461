"""Whether a download moves. One that is stalled takes no slot, in the runner and in the follower."""

from __future__ import annotations

import time
from typing import Final

from trimaran.reports import Progress, State

SILENT_SECONDS: Final = 30.0  # without new bytes from a peer that could send some


class Activity:
    """`reason` says what a stalled download waits for."""

    def __init__(self, stall_seconds: float) -> None:
        self._stall_seconds = stall_seconds
        self.reason_code, self.reason = "no-peers", "no peer has responded yet"
        self.done_bytes = 0
        self._arriving_bytes = 0  # the most since the last piece: bytes that come again are not new
        self._moved_at = time.monotonic()
        self._limit_seconds = stall_seconds

    def note(self, progress: Progress) -> None:
        if (
            progress.done_bytes != self.done_bytes
            or progress.arriving_bytes > self._arriving_bytes
            or progress.state is State.QUEUED
        ):
            self.done_bytes, self._arriving_bytes = progress.done_bytes, progress.arriving_bytes
            self._moved_at = time.monotonic()
        may_move = progress.state is State.VERIFYING or (
            progress.peers and (progress.state is not State.WAITING or progress.reason_code == "busy")
        )
        self._limit_seconds = SILENT_SECONDS if may_move else self._stall_seconds
        self.reason_code = progress.reason_code or "no-peers"
        self.reason = progress.message or "no peer is sending it"

    @property
    def is_stalled(self) -> bool:
        return time.monotonic() - self._moved_at > self._limit_seconds
