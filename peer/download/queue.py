"""The download queue that `get`, synced folders and replicas share.

A download needs a slot to request pieces. The queue is fair between the authors of versions, so that one
member's slow or unavailable shares cannot block those of the others.
"""

from __future__ import annotations

import asyncio
import heapq
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from typing import Final, NamedTuple

from peer.download.download import Download
from peer.settings import Timings

# The most automatic downloads of one lane that may have started, including stalled and slow ones.
OPEN_PER_AUTHOR_MAX: Final = 32


class _Lane(NamedTuple):
    """The key of a subqueue. Downloads compete for slots only within their account."""

    account: str  # As in `Download`.
    author: str


class _Ticket(NamedTuple):
    """A queue entry. Tickets compare field by field, and the smallest is served first."""

    is_new: bool  # False for a started download that has lost its slot, which therefore goes first.
    has_failed: bool
    size_bytes: int
    number: int  # The arrival order. It is unique, so `download` is never compared.
    download: Download


class DownloadQueue:
    """Grants slots to downloads, and takes them back from stalled ones. Use only from the event loop.

    Commands, sync and replicas each have `slots` slots. This is a soft limit: every lane may use one
    slot regardless, and a download stops counting after `Timings.turn_seconds`, although it keeps running.
    """

    def __init__(self, slots: int, timings: Timings) -> None:
        self._slots = slots
        self._timings = timings
        self._numbers = count()
        self._lanes: dict[_Lane, list[_Ticket]] = {}  # Heaps. Tickets of ended downloads are skipped lazily.
        # The downloads that are waiting for a slot. Each event is set when the slot is granted.
        self._waiting: dict[Download, asyncio.Event] = {}
        # The downloads that have started, with the monotonic time at which each got its slot, or None if it
        # has lost the slot by stalling.
        self._open: dict[Download, float | None] = {}
        self._next_round: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def wait_for_slot(self, download: Download, *, has_failed: bool) -> AsyncIterator[None]:
        """Wait until a download may start. Small ones go first, and those that have failed before go last."""
        try:
            await self._enqueue(download, has_failed=has_failed).wait()
            yield
        finally:
            self._waiting.pop(download, None)
            self._open.pop(download, None)
            self._schedule(0)

    def _enqueue(self, download: Download, *, has_failed: bool = False) -> asyncio.Event:
        """Add a ticket for a download, and return the event that is set when it gets a slot."""
        is_new, size_bytes = download not in self._open, download.version.size_bytes
        ticket = _Ticket(is_new, has_failed, size_bytes, next(self._numbers), download)
        heapq.heappush(self._lanes.setdefault(_lane_of(download), []), ticket)
        granted = self._waiting[download] = asyncio.Event()
        self._schedule(0)
        return granted

    def _schedule(self, delay_seconds: float) -> None:
        """Schedule the next round, replacing any round that is already scheduled."""
        if self._next_round is not None:
            self._next_round.cancel()
        self._next_round = asyncio.get_running_loop().call_later(delay_seconds, self._run_round)

    def _run_round(self) -> None:
        """Take the slots of stalled downloads, queue those that could continue, and grant the free slots."""
        for download, granted_at in self._open.items():
            download.activity.record_progress(download.progress())
            if download.is_stalled:
                self._open[download] = None
            elif granted_at is None and download not in self._waiting:
                self._enqueue(download)
        self._grant_slots()
        for download, granted_at in self._open.items():
            # A stalled download keeps asking its peers, because nothing else shows that a silent one is back.
            is_probing = download.is_stalled and download.driver is not None and download.driver.has_source
            download.set_suspended(granted_at is None and not is_probing)
        if self._open:
            self._schedule(self._timings.stall_seconds / 4)

    def _grant_slots(self) -> None:
        """Grant slots to waiting downloads in priority order, until no lane is eligible."""
        now = time.monotonic()
        started = Counter(map(_lane_of, self._open))
        moving = Counter(
            _lane_of(download)
            for download, granted_at in self._open.items()
            if granted_at is not None and now - granted_at < self._timings.turn_seconds
        )
        while (lane := self._next_lane(started, moving)) is not None:
            ticket = heapq.heappop(self._lanes[lane])
            self._open[ticket.download] = now
            self._waiting.pop(ticket.download).set()
            started[lane] += ticket.is_new
            moving[lane] += 1

    def _next_lane(self, started: Counter[_Lane], moving: Counter[_Lane]) -> _Lane | None:
        """Return the lane whose first ticket gets the next slot, or None if no lane is eligible.

        For each lane, `started` counts the open downloads, and `moving` counts those that occupy a slot. A
        lane without a slot may take one even if all slots are in use.
        """
        used_slots = Counter(lane.account for lane in moving.elements())
        eligible = []
        for lane, tickets in list(self._lanes.items()):
            while tickets and tickets[0].download not in self._waiting:
                heapq.heappop(tickets)
            if not tickets:
                del self._lanes[lane]
                continue
            is_full = tickets[0].is_new and started[lane] >= OPEN_PER_AUTHOR_MAX and lane.account
            if not is_full and (not moving[lane] or used_slots[lane.account] < self._slots):
                eligible.append(lane)
        return min(eligible, key=lambda lane: self._lanes[lane][0], default=None)


def _lane_of(download: Download) -> _Lane:
    return _Lane(download.account, download.version.shared_by)
