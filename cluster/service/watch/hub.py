"""Fans out the state machine's events to the open watch streams.

The state machine calls `WatchHub.publish` once per revision, in order. The hub sends each event to every
watcher (one open stream) that subscribed to a prefix of the event's path and is authorized to see it
(`View`).

Like etcd's watchable store, the hub has two kinds of watchers:

- A *synced* watcher gets each event immediately, while the change is applied.
- A *lagging* watcher gets batches from `WatchHistory` through `catch_up`, in order and only as fast as it
  reads. A watcher lags after it resumes from an old revision, or when its send buffer is full. In a burst all
  watchers lag, because one write per event and watcher would saturate the node.

Lagging watchers also get revocations *ahead* of the normal order, so that a burst cannot delay them. Each
call of `catch_up` does a bounded amount of work, which is shared fairly between quota owners.

The hub guarantees the following:

- A removed member sees the removal, but no later event of the group. Ending a login closes its streams.
- A user sees only the events since the current membership began. This also hides the history of a deleted
  group from a new group with the same name.
- The total size of the send buffers is bounded. A slow stream is closed only if the client stops reading, the
  total is near its limit, or the history no longer has the stream's events.
- An error during delivery closes streams, but never stops the node.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Final, Literal, Protocol

import orjson

from cluster.api.logins import LoginClaims
from cluster.service.rate_limits import resolve_quota_owner
from cluster.service.settings import ServiceSettings
from cluster.service.watch.fair_queue import FairQueue
from cluster.service.watch.frames import Batch
from cluster.service.watch.history import HistoryGoneError, WatchHistory
from cluster.service.watch.swarm_rate import SwarmEventLimiter
from state_machine.events import Change
from state_machine.machine import StateMachine

log = logging.getLogger("cluster.service")

CloseReason = Literal["slow", "login-ended", "history-lost", "diverged", "stopping"]

_HINTS: Final[dict[CloseReason, str]] = {
    "slow": "This stream was read too slowly. Watch again from the last revision. If the response is 410, list "
    "the resources again first.",
    "login-ended": "This device is no longer logged in.",
    "history-lost": "This node loaded a snapshot, and no longer has the earlier events. List the resources "
    "again, then watch.",
    "diverged": "This node's state diverged, so its recent revisions are invalid. List the resources again, "
    "then watch.",
    "stopping": "This node is stopping. Watch from the last revision on another node.",
}
CATCH_UP_SECONDS: Final = 0.25  # The interval between calls of `catch_up` when there is no backlog.
# The budget for immediate deliveries in that interval. More than this is a burst.
_IMMEDIATE_DELIVERIES_MAX: Final = 2_000
# Events per watcher in one call of `catch_up`. This many file events take about 50 kB, which a revocation may
# have to wait for.
_BATCH_EVENTS_MAX: Final = 64
# One unit of work is checking one event for one watcher, which takes a few microseconds.
_STEP_WORK_MAX: Final = 20_000  # The work for all watchers together between two yields to the event loop.
_WRITE_WORK: Final = 10  # The fixed cost of one write.
_BYTES_PER_WORK: Final = 1024
_VISITS_MAX: Final = 500  # The watchers that a periodic task visits between two yields to the event loop.


class Sink(Protocol):
    """The connection of a watcher. `write` never blocks: it queues the bytes that cannot be sent yet."""

    def write(self, data: bytes) -> None: ...

    def queued_bytes(self) -> int: ...

    def is_closed(self) -> bool: ...

    def end(self) -> None:
        """Close the connection once the queued bytes are sent."""

    def abort(self) -> None:
        """Close the connection at once."""


@dataclass(slots=True, eq=False)
class Watcher:
    """One open watch stream, and its position in the sequence of revisions."""

    login: LoginClaims
    owner: str  # The quota owner. See `resolve_quota_owner`.
    prefixes: frozenset[str]
    sink: Sink
    # All events up to this revision have been written, so the client may resume from it. A synced watcher may
    # be further than this, because changes that it does not receive leave the field alone.
    revision: int
    # The revocations up to this revision were sent out of order. Matters only while it exceeds `revision`.
    ahead_revision: int
    full_heartbeats: int = 0  # Consecutive heartbeat rounds in which the send buffer was full.
    has_ended: bool = False
    # The watcher gets a heartbeat in its first round, and then every this many rounds.
    heartbeat_rounds: int = 1
    rounds: int = 0  # Heartbeat rounds since the stream was opened.

    @property
    def user(self) -> str:
        return self.login.user


def normalize_prefix(prefix: str) -> str | None:
    """Strip the trailing slash from a watch prefix, so that "/" becomes "". Returns None if it is invalid."""
    if not prefix.startswith("/") or "//" in prefix or len(prefix) > 1024:
        return None
    return prefix.rstrip("/")


class WatchHub:
    """All watchers of one node, and the event history. Use this class only on the event loop."""

    def __init__(
        self,
        machine: StateMachine,
        settings: ServiceSettings,
        is_logged_in: Callable[[LoginClaims], bool],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._is_logged_in = is_logged_in
        self._machine = machine
        self._settings = settings
        self._history = WatchHistory(settings, machine.revision)
        self._watchers: set[Watcher] = set()
        self._synced: set[Watcher] = set()  # The watchers that are not lagging.
        # The lagging watchers that wait for their turn in `catch_up`. They keep their place between calls.
        self._due_events = FairQueue[Watcher]()
        self._due_revocations = FairQueue[Watcher]()
        # Spent by `_deliver`, refilled when `catch_up` has no backlog. When it runs out, all watchers lag.
        self._immediate_budget = _IMMEDIATE_DELIVERIES_MAX
        self.swarm_rate = SwarmEventLimiter(monotonic)
        self._by_prefix: dict[str, set[Watcher]] = {}
        self._by_user: dict[str, set[Watcher]] = {}
        self._closing: set[Sink] = set()  # The sinks of ended streams that may still have unsent data.
        self._unsent_bytes = 0  # An upper bound on the bytes queued in all sinks. `_limit_unsent` recounts.
        # Metric: streams closed by the hub, by reason.
        self.ended_stream_counts: dict[str, int] = dict.fromkeys(_HINTS, 0)

    def __len__(self) -> int:
        return len(self._watchers)

    @property
    def floor(self) -> int:
        """The history has every event after this revision."""
        return self._history.floor

    def publish(self, change: Change) -> None:
        """Record and deliver the events of a new revision."""
        if self._history.floor < self._machine.state.timelines.era_revision:
            self.reset_history()  # No event describes a new era, so every client must list its resources again.
            return
        try:
            if events := tuple(filter(self.swarm_rate.admits, change.events)):
                change = Change(change.revision, events)
                self._history.add(change)
                if self._watchers:
                    self._deliver(change)
        except Exception:  # An exception such as MemoryError would otherwise stop the node.
            log.exception(
                "the events of revision %s could not be delivered; closing all streams", change.revision
            )
            self.reset_history()

    def reset_history(self) -> None:
        """Forget all events and close all streams, because some events are unknown, as after loading a snapshot."""
        self._history = WatchHistory(self._settings, self._machine.revision)
        self.end_all_streams("history-lost")

    def add(self, login: LoginClaims, prefixes: Collection[str], sink: Sink, since: int | None) -> Watcher:
        """Open a stream of the events after revision `since`, which defaults to the current revision.

        The node must already have applied `since`. The first batch of missed events is written immediately,
        followed by an SSE id with the watcher's revision. Raises `HistoryGoneError` if `since` is older than
        the history.
        """
        revision = self._machine.revision
        if since is None:
            since = revision
        assert since <= revision, "the caller has waited until this node reached the revision"
        if since < self._history.floor:
            raise HistoryGoneError
        watcher = Watcher(
            login,
            resolve_quota_owner(self._machine.state, login.user),
            frozenset(prefixes),
            sink,
            revision=since,
            ahead_revision=since,
        )
        self._watchers.add(watcher)
        self._by_user.setdefault(watcher.user, set()).add(watcher)
        for prefix in prefixes:
            self._by_prefix.setdefault(prefix, set()).add(watcher)
        self._send_events([watcher])
        self._send_revocations([watcher])
        if not watcher.has_ended:
            sink.write(b"id: %d\n\n" % watcher.revision)
        return watcher

    def remove(self, watcher: Watcher) -> None:
        """Unsubscribe a watcher without closing its connection. Idempotent."""
        if watcher.has_ended:
            return
        watcher.has_ended = True
        self._watchers.remove(watcher)
        self._synced.discard(watcher)
        _unindex(self._by_user, watcher.user, watcher)
        for prefix in watcher.prefixes:
            _unindex(self._by_prefix, prefix, watcher)

    def end_stream(self, watcher: Watcher, reason: CloseReason) -> None:
        """Close a stream with a final `end` event that gives the reason and a hint."""
        if watcher.has_ended:
            return
        self.remove(watcher)
        self.ended_stream_counts[reason] += 1
        document = {"revision": watcher.revision, "events": [], "reason": reason, "hint": _HINTS[reason]}
        try:
            watcher.sink.write(b"event: end\ndata: %b\n\n" % orjson.dumps(document))
            watcher.sink.end()
            self._closing.add(watcher.sink)
        except Exception:
            log.exception("a stream could not be closed cleanly")
            watcher.sink.abort()

    def remove_closed(self) -> None:
        for watcher in [watcher for watcher in self._watchers if watcher.sink.is_closed()]:
            self.remove(watcher)
            watcher.sink.end()
        self._closing = {sink for sink in self._closing if not sink.is_closed()}

    async def _open_watchers(self) -> AsyncIterator[Watcher]:
        """Iterate over the open watchers, and periodically yield to the event loop."""
        for number, watcher in enumerate(list(self._watchers), 1):
            if not watcher.has_ended:
                yield watcher
            if number % _VISITS_MAX == 0:
                await asyncio.sleep(0)

    async def heartbeat(self) -> None:
        """Send the heartbeats that are due, and close the streams that are not being read.

        A heartbeat has the watcher's revision. Call this only while the node has a quorum.
        """
        full_heartbeats_max = self._settings.unread_seconds / self._settings.heartbeat_seconds
        async for watcher in self._open_watchers():
            is_due = watcher.rounds % watcher.heartbeat_rounds == 0
            watcher.rounds += 1
            # Measuring every send buffer in every round would take a tenth of an idle node's CPU time.
            if is_due or watcher.full_heartbeats:
                watcher.full_heartbeats = watcher.full_heartbeats + 1 if self._is_full(watcher) else 0
            if watcher.full_heartbeats > full_heartbeats_max:
                self.end_stream(watcher, "slow")
            elif is_due:
                if watcher in self._synced:
                    watcher.revision = self._machine.revision
                self._write(watcher, b": hb\nid: %d\n\n" % watcher.revision)

    def _count_unsent(self, size: int) -> None:
        self._unsent_bytes += size
        if self._unsent_bytes > self._settings.watch_unsent_bytes_max:
            self._limit_unsent()

    def _limit_unsent(self) -> None:
        """Recount the unsent bytes.

        Above 3/4 of the limit, abort the largest streams until half is reached.
        """
        watchers = {watcher.sink: watcher for watcher in self._watchers}
        sizes = {sink: sink.queued_bytes() for sink in (*watchers, *self._closing)}
        self._unsent_bytes = sum(sizes.values())
        # Without this margin, a total just below the limit would trigger a recount on every write.
        if self._unsent_bytes <= self._settings.watch_unsent_bytes_max * 3 // 4:
            return
        for sink in sorted(sizes, key=lambda sink: sizes[sink], reverse=True):
            if (watcher := watchers.get(sink)) is not None:
                self.remove(watcher)
                self.ended_stream_counts["slow"] += 1
            sink.end()
            sink.abort()
            self._unsent_bytes -= sizes[sink]
            if self._unsent_bytes <= self._settings.watch_unsent_bytes_max // 2:
                return

    async def close_logged_out(self) -> None:
        """Close the streams whose login has ended without an event, because its access key has expired."""
        async for watcher in self._open_watchers():
            if not self._is_logged_in(watcher.login):
                self.end_stream(watcher, "login-ended")

    def end_all_streams(self, reason: CloseReason) -> None:
        for watcher in list(self._watchers):
            self.end_stream(watcher, reason)

    def _is_full(self, watcher: Watcher) -> bool:
        return watcher.sink.queued_bytes() > self._settings.watch_queue_bytes_max

    def _write(self, watcher: Watcher, data: bytes) -> None:
        """Write to a watcher's sink. This may close the stream, or other streams."""
        try:
            watcher.sink.write(data)
        except Exception:
            log.exception("closing a stream after a failed write")
            self.end_stream(watcher, "history-lost")
        self._count_unsent(len(data))

    def catch_up(self) -> bool:
        """Do a bounded amount of work for the lagging watchers. Returns whether more work is ready."""
        lagging = self._watchers - self._synced if len(self._synced) < len(self._watchers) else set()
        floor, latest = self._history.floor, self._machine.revision
        for watcher in lagging:
            # A watcher below the floor is queued even if it is full, so that `_send_events` closes it.
            if watcher.revision < floor or not self._is_full(watcher):
                self._due_events.add(watcher.owner, watcher.user, watcher)
        has_more = self._send_events(self._due_events.drain())
        # Revocations have their own queue and budget, so that a burst of other events cannot delay them.
        for watcher in lagging:
            if watcher.ahead_revision < latest and watcher not in self._synced:
                self._due_revocations.add(watcher.owner, watcher.user, watcher)
        has_more |= self._send_revocations(self._due_revocations.drain())
        if not has_more:
            self._immediate_budget = _IMMEDIATE_DELIVERIES_MAX
        return has_more

    def _send_events(self, watchers: Iterable[Watcher]) -> bool:
        """Send each watcher its next batch until the work budget is spent. Returns whether more is ready.

        A watcher that reaches the latest revision becomes synced. `watchers` is consumed only as far as the
        budget allows, so the rest of a `FairQueue` stays queued.
        """
        latest = self._machine.revision
        has_more = False
        work = 0
        batches: dict[int, Batch] = {}  # Watchers at the same revision share a batch.
        for watcher in watchers:
            if watcher.revision < self._history.floor:
                self.end_stream(watcher, "slow")
                work += _WRITE_WORK
            if not watcher.has_ended and not self._is_full(watcher):
                batch = batches.get(watcher.revision)
                if batch is None:
                    changes, is_complete = self._history.after(watcher.revision, _BATCH_EVENTS_MAX)
                    # The history omits revisions without events, so its end stands for `latest`.
                    batch = Batch(changes, latest if is_complete else changes[-1].revision)
                    batches[watcher.revision] = batch
                work += self._send(batch, watcher)
                watcher.revision, watcher.full_heartbeats = batch.revision, 0
                if batch.revision < latest:
                    has_more = True
                elif not watcher.has_ended:
                    self._synced.add(watcher)
            if work > _STEP_WORK_MAX:
                return True
        return has_more

    def _send_revocations(self, watchers: Iterable[Watcher]) -> bool:
        """Send lagging watchers their revocations out of order. Returns whether the work budget ran out."""
        latest, work = self._machine.revision, 0
        batches: dict[int, Batch] = {}
        for watcher in watchers:
            if watcher.has_ended or watcher in self._synced:
                continue
            after = max(watcher.revision, watcher.ahead_revision)
            if after not in batches:
                batches[after] = Batch(self._history.revocations_after(after), latest, is_ahead=True)
            work += self._send(batches[after], watcher)
            watcher.ahead_revision = latest
            if work > _STEP_WORK_MAX:
                return True
        return False

    def _send(self, batch: Batch, watcher: Watcher) -> int:
        """Write the part of a batch that the watcher subscribed to and may see.

        Returns the work units used.
        """
        work = 1
        if prefixes := watcher.prefixes & batch.prefixes:
            view = batch.scope.user_view(self._machine.state, watcher.user)
            work += len(view.known_groups)
            if data := batch.encoded(view, prefixes):
                self._write(watcher, data)
                work += _WRITE_WORK + len(data) // _BYTES_PER_WORK
        return work + batch.take_work()

    def _deliver(self, change: Change) -> None:
        """Write a new change to the synced watchers, and close the streams of any logins that it ends."""
        if self._immediate_budget <= 0:
            for watcher in list(self._synced):
                self._mark_lagging(watcher, change)
        batch = Batch([change], change.revision)
        watchers = {
            watcher
            for prefix in batch.prefixes
            if prefix in self._by_prefix
            for watcher in self._by_prefix[prefix] & self._synced
        }
        # This runs while the Raft log is applied, so a change that may be expensive is left to `catch_up`.
        is_expensive = len(watchers) * len(change.events) > _STEP_WORK_MAX
        for watcher in watchers:
            if watcher.has_ended:
                continue
            if is_expensive or self._is_full(watcher):
                self._mark_lagging(watcher, change)
            else:
                # The budget is in writes, not work units.
                self._immediate_budget -= max(1, self._send(batch, watcher) // _WRITE_WORK)
                watcher.revision = change.revision
        for event in change.events:
            if event.type == "logins.revoked":
                user = event.path.split("/")[2]  # The path is /users/{user}/logins.
                for watcher in list(self._by_user.get(user, ())):
                    if not self._is_logged_in(watcher.login):
                        self.end_stream(watcher, "login-ended")

    def _mark_lagging(self, watcher: Watcher, change: Change) -> None:
        """Leave `change` and all later changes to `catch_up`.

        The watcher must be synced, so that it has everything before `change`.
        """
        self._synced.discard(watcher)
        watcher.revision = change.revision - 1


def _unindex(index: dict[str, set[Watcher]], key: str, watcher: Watcher) -> None:
    index[key].remove(watcher)
    if not index[key]:
        del index[key]
