"""Checks that the watch receives revocations, while this peer uploads.

With the timers for homes, a tracker that is cut off from the leader keeps sending heartbeats for ten seconds. Shorter
timers would cost every idle laptop traffic. A peer that uploads therefore sends a linearizable read to the tracker of
its watch every second, which succeeds only if that tracker has applied every committed write. If another tracker
responds first, and has a later revision, the watch moves there.

Trackers on servers stop their heartbeats in time, and a sole tracker cannot be cut off, so neither is checked.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from peer.tracker.group_watch import GroupWatch
from trimaran.network.dialing import race
from trimaran.tasks import wait_for_event

INTERVAL_SECONDS: Final = 1.0  # The pause between two checks.
HEAD_START_SECONDS: Final = 0.5  # How long the tracker of the watch may take before all others are asked too.
CHECK_SECONDS_MAX: Final = 5.0  # The timeout of a check, which covers a slow link.
# How long an upload waits for the first check. Without a quorum no check succeeds, and uploads must continue.
WAIT_SECONDS_MAX: Final = 2.0


@dataclass(eq=False)
class WatchCheck:
    """Runs the checks of one watch, from the start of an upload until all have ended. Use only from the event loop."""

    _client: TrackerClient
    _watch: GroupWatch
    _is_outage: Callable[[], bool]

    def __post_init__(self) -> None:
        self.is_uploading: Callable[[], bool] = lambda: False
        self._wanted = asyncio.Event()  # Set if an upload has started since the latest check ended.
        self._wanted_at = 0.0  # When the first such upload started, on the monotonic clock.
        self._checked = asyncio.Event()  # Set from the end of the first check until the checks stop.

    async def wait_until_checked(self) -> None:
        """Call this before each upload. It waits only if the checks were not running already."""
        if not self._client.has_home_timers:
            return
        if not self._wanted.is_set():
            self._wanted.set()
            self._wanted_at = time.monotonic()
        if not self._checked.is_set():
            await wait_for_event(self._checked, self._wanted_at + WAIT_SECONDS_MAX - time.monotonic())

    async def run(self) -> None:
        while True:
            if not self._wanted.is_set() and not self.is_uploading():
                self._checked.clear()
                await wait_for_event(self._wanted)
            if not self._is_outage():  # In an outage, the watch tries all trackers anyway.
                with suppress(OSError):  # This includes the timeout.
                    async with asyncio.timeout(CHECK_SECONDS_MAX):
                        await self._check()
            self._wanted.clear()
            self._checked.set()
            await asyncio.sleep(INTERVAL_SECONDS)

    async def _check(self) -> None:
        """Make sure that the watch gets the writes that are committed now. Raises `OSError` if no tracker has a quorum."""
        watched = self._watch.tracker or self._client.ranked_trackers[0]
        attempts = [partial(self._read_revision, watched)]
        if others := [partial(self._read_revision, url) for url in self._client.trackers if url != watched]:
            attempts.append(partial(race, others, 0, lambda _: None))
        tracker, revision = await race(attempts, HEAD_START_SECONDS, lambda _: None)
        if tracker != watched:
            await self._watch.catch_up(tracker, revision)

    async def _read_revision(self, tracker: str) -> tuple[str, int]:
        try:
            return tracker, (await self._client.send_to(tracker, t.Whoami())).revision
        except TrackerError as error:
            raise ConnectionError(error.message) from error
