"""Detects a disk that hangs or crawls, and makes its node give way to the others.

Only the sync thread blocks on such a disk, so the node can still act. It times the thread's operations, and
tells the other nodes while they take long. A node with a fast disk sends nothing.

A disk is *slow* while a recent operation has taken `SLOW_SECONDS`. That is only a warning. The disk is *stalled*
in two cases:

* The other voters have a majority of much faster disks, so the cluster is better off without this node.
  Equally slow disks are therefore never stalled.
* One operation has taken `FROZEN_SECONDS`, so the node cannot claim to work, whatever the others do.

A stalled node is not ready, and does not stand for election. In the first case, it also transfers leadership.
It still votes and replicates as fast as its disk allows. None of this affects Raft's safety.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from typing import Final, NamedTuple

from cluster.consensus import DiskState
from cluster.raft.algorithm.state import RaftState
from cluster.raft.membership.leadership_transfer import LeadershipTransfer
from cluster.raft.messages import DiskReport

log = logging.getLogger("cluster.raft")

SLOW_SECONDS: Final = 5.0
FROZEN_SECONDS: Final = 20.0
# How long a finished operation counts as recent, so that a crawling disk is not healthy between operations.
_RECENT_SECONDS: Final = 15.0
# One operation makes up to four syncs, so a smaller factor could tell equal disks apart.
_MUCH_FASTER_FACTOR: Final = 5
# Shorter operations are much faster than any slow one, so they are neither remembered nor reported.
_NOTABLE_SECONDS: Final = SLOW_SECONDS / _MUCH_FASTER_FACTOR
_REPORT_INTERVAL_SECONDS: Final = 0.25
_REPORT_LIFETIME_SECONDS: Final = 2.0
# A longer gap between two ticks means that the whole process was suspended, which is not the disk's fault.
_TICK_GAP_SECONDS_MAX: Final = 1.0
# Each leadership transfer pauses writes, so one that has failed is not repeated at once.
_TRANSFER_INTERVAL_SECONDS: Final = 5.0


class _Finished(NamedTuple):
    at: float
    seconds: float


class _Received(NamedTuple):
    at: float
    report: DiskReport


class DiskHealth:
    """Sets `RaftState.stalled_nodes` on every tick. Times are seconds on the runtime's monotonic clock."""

    def __init__(self, state: RaftState, transfer: LeadershipTransfer) -> None:
        self._state = state
        self._transfer = transfer
        self.operation_age_seconds = 0.0  # The age of the sync thread's current operation; 0 if it is idle.
        self._operation: object | None = None
        self._recent: deque[_Finished] = deque()  # The notable recent operations, oldest first.
        self._disk_state = DiskState.OK
        self._received: dict[str, _Received] = {}  # The unexpired reports, by node id.
        self._ticked_at = state.runtime.now()
        self._report_at = -math.inf  # The earliest time for the next report.
        self._transfer_at = -math.inf  # The earliest time for the next leadership transfer.

    def state_of(self, node_id: str) -> DiskState:
        """Return the state of this node's disk, or the state that another node reports."""
        if node_id == self._state.node_id:
            return self._disk_state
        received = self._received.get(node_id)
        return DiskState.OK if received is None else received.report.state

    def on_report(self, node_id: str, report: DiskReport) -> None:
        self._received[node_id] = _Received(self._state.runtime.now(), report)

    def tick(self, now: float) -> None:
        self._measure(now)
        is_quiet = self.operation_age_seconds < _NOTABLE_SECONDS and not self._recent and not self._received
        if is_quiet and self._disk_state is DiskState.OK:
            return
        state = self._state
        self._received = {
            node_id: received
            for node_id, received in self._received.items()
            if now - received.at < _REPORT_LIFETIME_SECONDS
        }
        longest_seconds = max([self.operation_age_seconds, *(finished.seconds for finished in self._recent)])
        # A finished operation can prolong a stall, but not begin one. After all disks were slow, the last node to
        # forget that would otherwise take itself for the only slow one.
        was_stalled = self._disk_state is DiskState.STALLED
        is_outpaced = self._is_outpaced(longest_seconds if was_stalled else self.operation_age_seconds)
        if is_outpaced or self.operation_age_seconds >= FROZEN_SECONDS:
            self._set_disk_state(DiskState.STALLED, longest_seconds)
        elif longest_seconds >= SLOW_SECONDS:
            self._set_disk_state(DiskState.SLOW, longest_seconds)
        else:
            self._set_disk_state(DiskState.OK, longest_seconds)
        state.stalled_nodes = {
            node_id
            for node_id in (state.node_id, *state.others)
            if self.state_of(node_id) is DiskState.STALLED
        }
        if longest_seconds >= _NOTABLE_SECONDS and now >= self._report_at:
            self._report_at = now + _REPORT_INTERVAL_SECONDS
            for node_id in state.others:
                state.host.send(node_id, DiskReport(self._disk_state, longest_seconds))
        if is_outpaced and state.is_leader and now >= self._transfer_at:
            self._transfer_at = now + _TRANSFER_INTERVAL_SECONDS
            # The outcome is ignored, because a later tick tries again if this node still leads.
            self._transfer.start(None, self._transfer_at, lambda *_: None)

    def _measure(self, now: float) -> None:
        """Update the age of the current operation and the list of recent ones, to the precision of a tick."""
        operation = self._state.runtime.syncer.current_operation
        if operation is not self._operation:
            if self.operation_age_seconds >= _NOTABLE_SECONDS:
                self._recent.append(_Finished(now, self.operation_age_seconds))
            self._operation, self.operation_age_seconds = operation, 0.0
        elif operation is not None:
            self.operation_age_seconds += min(now - self._ticked_at, _TICK_GAP_SECONDS_MAX)
        self._ticked_at = now
        while self._recent and now - self._recent[0].at > _RECENT_SECONDS:
            self._recent.popleft()

    def _is_outpaced(self, own_seconds: float) -> bool:
        """Whether `own_seconds` is slow, and the connected voters with much faster disks are a majority."""
        state = self._state
        if own_seconds < SLOW_SECONDS:
            return False
        faster_count = 0
        for node_id in state.other_voters:
            received = self._received.get(node_id)
            seconds = 0.0 if received is None else received.report.longest_seconds
            if state.host.is_connected(node_id) and seconds * _MUCH_FASTER_FACTOR <= own_seconds:
                faster_count += 1
        return faster_count > (len(state.other_voters) + int(state.is_voter)) / 2

    def _set_disk_state(self, disk_state: DiskState, seconds: float) -> None:
        if disk_state is self._disk_state:
            return
        self._disk_state = disk_state
        # The report must precede a leadership transfer, or the successor would count this node as working.
        self._report_at = -math.inf
        if disk_state is DiskState.STALLED:
            log.error(
                "the disk is stalled: a write has taken %.0f s, so this node is not ready until the disk recovers",
                seconds,
            )
        elif disk_state is DiskState.SLOW:
            log.warning("the disk is slow: a write has taken %.0f s, so changes may time out", seconds)
        else:
            log.info("the disk has recovered")
