"""Explains why an RPC call has not finished, so that no command waits without a word."""

from __future__ import annotations

import asyncio
from types import FrameType
from typing import Final

from cluster.client.tracker_pool import TrackerPool
from peer.rpc.host import Host
from peer.session.local import LocalSession
from peer.storage.threads import FileThreads
from peer.supervision.stacks import await_stack, idle
from peer.supervision.watchdog import Watchdog

# What a call waits for while it is inside each of these functions. The innermost function counts.
_CAUSES: Final = {
    asyncio.to_thread.__code__: "the disk",
    FileThreads.run.__code__: "the disk",
    TrackerPool.call.__code__: "the trackers",
    TrackerPool.call_one.__code__: "the trackers",
    TrackerPool.status.__code__: "the trackers",
    LocalSession.start_engine.__code__: "the engine to start",
    Host.reconfigure.__code__: "the engine to restart",
    Host.session.__code__: "the engine to restart",
}


class WaitSampler:
    """Samples the task of one call at regular intervals."""

    def __init__(self, task: asyncio.Task[None], watchdog: Watchdog, *, reports_progress: bool) -> None:
        """`reports_progress` means that the method has callbacks, through which it explains its own waits."""
        self._task = task
        self._watchdog = watchdog
        self._reports_progress = reports_progress
        self._previous_frames: list[FrameType] = []

    def sample(self) -> str:
        """Return a sentence that says what the call has been waiting for since the previous sample, or ""."""
        stack = await_stack(self._task)
        previous, self._previous_frames = self._previous_frames, stack.frames
        if not previous or stack.is_in(idle):
            return ""
        # A call that merely polls is in another frame each time.
        unchanged = [frame for frame in reversed(stack.frames) if frame in previous]
        cause = next((_CAUSES[frame.f_code] for frame in unchanged if frame.f_code in _CAUSES), "")
        if problems := self._watchdog.problems():
            return f"Still waiting. The daemon has a problem: {problems[0]}."
        if not cause and self._reports_progress:
            return ""
        return f"Waiting for {cause or 'the daemon to complete this command'}..."
