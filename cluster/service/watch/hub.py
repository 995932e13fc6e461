"""The hub between the state machine and the open event streams.

The state machine calls `publish` once for each revision, in order (`state_machine/events.py` lists the events). The
hub sends each event to the watchers that asked for a prefix of its path and may see it. A watcher is one open stream;
`cluster/http/watch.py` gives each a `Sink`. `views.py` says who may see an event.

The hub checks this while the event is applied. So the stream of a removed member shows the removal, and no later
event of the group. When a session ends, its streams end too.

An event is written at once to the watchers that keep up. A watcher falls *behind* when its connection is full, and all
do in a burst, when writing each event to each watcher would take all of the node's time. `catch_up` then gives them the
events from `history.py`, in order, many in one write, and only as fast as they read. Revocations are also sent *ahead* of
that order, so they wait for no burst. A stream ends for slowness only if it is not read, or its events are no longer kept.

One call of `catch_up` does a bounded amount of work for all watchers together, and their owners take turns.

Watchers that connect again begin behind. A user sees only
events since the present membership began. So a new member does not see what happened in the group before, and the owner of
a new group does not see what happened in a deleted group of the same name.

The unsent data of all streams together is limited. A failure while the hub tells a watcher ends that stream, and never
stops the node.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, Protocol

import orjson

from cluster.api.tokens import SessionClaims
from cluster.service.budget import owner_of
from cluster.service.settings import ServiceSettings
from cluster.service.watch.fair_queue import FairQueue
from cluster.service.watch.frames import Batch, frame
from cluster.service.watch.history import HistoryGoneError, WatchHistory
from cluster.service.watch.swarm_rate import SwarmRate
from cluster.service.watch.views import Scope, prefixes_of, rights_path
from state_machine import queries
from state_machine.events import Change
from state_machine.machine import StateMachine

log = logging.getLogger("cluster.service")

Cut = Literal["slow", "session-ended", "history-lost", "diverged", "stopping"]

_HINTS: Final[dict[Cut, str]] = {
    "slow": "This stream was read too slowly. Watch again from the last revision. If the answer is 410, list the "
    "resources again first.",
    "session-ended": "The session has ended. Sign in again.",
    "history-lost": "This node loaded a snapshot, and does not know the events before it. List the resources again, "
    "then watch.",
    "diverged": "This node's state was wrong, and so were its recent revisions. List the resources again, then watch.",
    "stopping": "This node is stopping. Watch from the last revision at another node.",
}
CATCH_UP_SECONDS: Final = 0.2  # between two calls of `catch_up` while it has nothing to do
_AT_ONCE_WATCHERS_MAX: Final = 2_000  # that are looked at for new events within that time; more is a burst
_BATCH_EVENTS_MAX: Final = 100  # for one watcher in one call of `catch_up`
# The unit of work is checking one event for one watcher, which takes a few microseconds.
_STEP_WORK_MAX: Final = 20_000  # for all watchers together, before other tasks may run
_WRITE_WORK: Final = 10
_BYTES_PER_WORK: Final = 1024
_VISITS_MAX: Final = 500  # watchers that a periodic task visits before other tasks may run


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
    session: SessionClaims
    owner: str  # see `budget.owner_of`
    prefixes: frozenset[str]
    sink: Sink
    revision: int  # all events up to this revision were written
    ahead_revision: int  # the revocations up to this revision were written, too
    full_heartbeats: int = 0  # in a row, at which its connection was full
    has_ended: bool = False
    heartbeat_rounds: int = 1  # it gets a heartbeat in one of so many rounds, and in its first round
    rounds: int = 0

    @property
    def user(self) -> str:
        return self.session.user


class _Topic(NamedTuple):
    """Events of one change that go to the same watchers."""

    prefix: str
    rights_path: str
    former_members: frozenset[str]


def normal_prefix(prefix: str) -> str | None:
    """Return a resource path without a slash at its end, "" for "/", or None when `prefix` is no resource path."""
    if not prefix.startswith("/") or "//" in prefix or len(prefix) > 1024:
        return None
    return prefix.rstrip("/")


class WatchHub:
    """All watchers of this node, and the history for new ones."""

    def __init__(
        self,
        machine: StateMachine,
        settings: ServiceSettings,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._machine = machine
        self._settings = settings
        self._history = WatchHistory(settings, machine.revision)
        self._watchers: set[Watcher] = set()
        self._current: set[Watcher] = set()  # those that are not behind
        self._due_events = FairQueue[Watcher]()
        self._due_revocations = FairQueue[Watcher]()
        self._at_once_left = _AT_ONCE_WATCHERS_MAX
        self.swarm_rate = SwarmRate(monotonic)
        self._by_prefix: dict[str, set[Watcher]] = {}
        self._by_user: dict[str, set[Watcher]] = {}
        self._ending: set[Sink] = set()  # of streams that this hub has ended, until they are closed
        self._unsent_bytes = 0  # at most so many bytes wait in all sinks; `_limit_unsent` counts again
        self.cuts: dict[str, int] = dict.fromkeys(_HINTS, 0)
        self._on_revision: Callable[[], None] = lambda: None

    def __len__(self) -> int:
        return len(self._watchers)

    @property
    def floor(self) -> int:
        """The revision after which all events are kept."""
        return self._history.floor

    def on_revision_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` after each new revision."""
        self._on_revision = callback

    # --- history --------------------------------------------------------------------------------

    def publish(self, change: Change) -> None:
        """Deliver the events of a new revision. The state machine calls this when the state has just changed."""
        if change.events:
            try:
                if events := tuple(filter(self.swarm_rate.admits, change.events)):
                    change = Change(change.revision, events)
                    self._history.add(change)
                    if self._watchers:
                        self._deliver(change)
            except Exception:  # such as a MemoryError; raised here, it would stop the node
                log.exception(
                    "the events of revision %s could not be delivered; all streams end", change.revision
                )
                self._forget_history()
        self._on_revision()

    def restored(self) -> None:
        """End all streams, because a snapshot has replaced the state, and the events in between are not known."""
        self._forget_history()
        self._on_revision()

    def invalidate(self) -> None:
        """End all streams, because this node's state has diverged. No other node can continue them."""
        for watcher in list(self._watchers):
            self.cut(watcher, "diverged")

    def _forget_history(self) -> None:
        self._history = WatchHistory(self._settings, self._machine.revision)
        for watcher in list(self._watchers):
            self.cut(watcher, "history-lost")

    # --- watchers -------------------------------------------------------------------------------

    def add(
        self, session: SessionClaims, prefixes: Collection[str], sink: Sink, since: int | None
    ) -> Watcher:
        """Start a stream after revision `since`, by default the present one. The node must have reached `since`.

        Writes the first events since then at once, followed by an event id. Raises `HistoryGoneError`.
        """
        revision = self._machine.revision
        if since is None:
            since = revision
        assert since <= revision, "the caller has waited until this node reached the revision"
        if since < self._history.floor:
            raise HistoryGoneError
        watcher = Watcher(
            session, owner_of(self._machine.state, session.user), frozenset(prefixes), sink, since, since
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
        """Send the watcher no further events. Can be called twice."""
        watcher.has_ended = True
        if watcher not in self._watchers:
            return
        self._watchers.remove(watcher)
        self._current.discard(watcher)
        _discard(self._by_user, watcher.user, watcher)
        for prefix in watcher.prefixes:
            _discard(self._by_prefix, prefix, watcher)

    def cut(self, watcher: Watcher, reason: Cut) -> None:
        """End a stream with a last event, which gives the reason and advice."""
        if watcher.has_ended:
            return
        self.remove(watcher)
        self.cuts[reason] += 1
        document = {"revision": watcher.revision, "events": [], "reason": reason, "hint": _HINTS[reason]}
        try:
            watcher.sink.write(b"event: end\ndata: %b\n\n" % orjson.dumps(document))
            watcher.sink.end()
            self._ending.add(watcher.sink)
        except Exception:
            log.exception("a stream could not be ended in order")
            watcher.sink.abort()

    def remove_closed(self) -> None:
        """Remove the watchers whose connections are closed."""
        for watcher in [watcher for watcher in self._watchers if watcher.sink.is_closed()]:
            self.remove(watcher)
            watcher.sink.end()
        self._ending = {sink for sink in self._ending if not sink.is_closed()}

    async def _each_watcher(self) -> AsyncIterator[Watcher]:
        """Yield the open watchers, and let other tasks run in between."""
        for number, watcher in enumerate(list(self._watchers), 1):
            if not watcher.has_ended:
                yield watcher
            if number % _VISITS_MAX == 0:
                await asyncio.sleep(0)

    async def heartbeat(self) -> None:
        """Tell all watchers that this node has a quorum, and which revision they have reached. End slow streams."""
        full_heartbeats_max = self._settings.unread_seconds / self._settings.heartbeat_seconds
        async for watcher in self._each_watcher():
            watcher.full_heartbeats = watcher.full_heartbeats + 1 if self._is_full(watcher) else 0
            if watcher.full_heartbeats > full_heartbeats_max:
                self.cut(watcher, "slow")
            elif watcher.rounds % watcher.heartbeat_rounds == 0:
                if watcher in self._current:
                    watcher.revision = self._machine.revision
                watcher.sink.write(b": hb\nid: %d\n\n" % watcher.revision)
            watcher.rounds += 1
        self._limit_unsent()

    def _count_unsent(self, size: int) -> None:
        self._unsent_bytes += size
        if self._unsent_bytes > self._settings.watch_unsent_bytes_max:
            self._limit_unsent()

    def _limit_unsent(self) -> None:
        """Count the unsent bytes of all streams. Near the limit, close those with the most, down to half the limit."""
        watchers = {watcher.sink: watcher for watcher in self._watchers}
        sizes = {sink: sink.queued_bytes() for sink in (*watchers, *self._ending)}
        self._unsent_bytes = sum(sizes.values())
        # Without a margin, streams that stay just below the limit would make each write count all streams again.
        if self._unsent_bytes <= self._settings.watch_unsent_bytes_max * 3 // 4:
            return
        for sink in sorted(sizes, key=lambda sink: sizes[sink], reverse=True):
            if (watcher := watchers.get(sink)) is not None:
                self.remove(watcher)
                self.cuts["slow"] += 1
            sink.end()
            sink.abort()
            self._unsent_bytes -= sizes[sink]
            if self._unsent_bytes <= self._settings.watch_unsent_bytes_max // 2:
                return

    async def end_sessions(self, now_ms: int, is_valid: Callable[[SessionClaims], bool]) -> None:
        """End the streams whose session has expired or was ended."""
        async for watcher in self._each_watcher():
            if now_ms >= watcher.session.expires_at_ms or not is_valid(watcher.session):
                self.cut(watcher, "session-ended")

    def stop(self) -> None:
        for watcher in list(self._watchers):
            self.cut(watcher, "stopping")

    # --- delivery -------------------------------------------------------------------------------

    def _is_full(self, watcher: Watcher) -> bool:
        return watcher.sink.queued_bytes() > self._settings.watch_queue_bytes_max

    def _write(self, watcher: Watcher, data: bytes) -> bool:
        """Return whether the stream goes on."""
        try:
            if data:
                watcher.sink.write(data)
        except Exception:
            log.exception("a stream could not be written, and ends")
            self.cut(watcher, "history-lost")
        self._count_unsent(len(data))
        return not watcher.has_ended

    def catch_up(self) -> bool:
        """Do a bounded amount of work for the watchers that are behind. Return whether more can be done at once."""
        behind = self._watchers - self._current if len(self._current) < len(self._watchers) else set()
        floor, present = self._history.floor, self._machine.revision
        for watcher in behind:
            if watcher.revision < floor or not self._is_full(watcher):
                self._due_events.add(watcher.owner, watcher.user, watcher)
        has_more = self._send_events(self._due_events.drain())
        # Revocations have their own queue and budget, so that they wait for no burst of other events.
        for watcher in behind:
            if watcher.ahead_revision < present and watcher not in self._current:
                self._due_revocations.add(watcher.owner, watcher.user, watcher)
        has_more |= self._send_revocations(self._due_revocations.drain())
        if not has_more:
            self._at_once_left = _AT_ONCE_WATCHERS_MAX
        return has_more

    def _send_events(self, watchers: Iterable[Watcher]) -> bool:
        """Give each watcher its next batch until the budget is spent. Return whether more can be sent at once."""
        present, has_more, work = self._machine.revision, False, 0
        batches: dict[int, Batch] = {}  # by the revision after which they begin
        for watcher in watchers:
            if watcher.revision < self._history.floor:
                self.cut(watcher, "slow")
                work += _WRITE_WORK
            if not watcher.has_ended and not self._is_full(watcher):
                if (batch := batches.get(watcher.revision)) is None:
                    changes, is_all = self._history.after(watcher.revision, _BATCH_EVENTS_MAX)
                    batch = Batch(changes, present if is_all else changes[-1].revision)
                    batches[watcher.revision] = batch
                work += self._send(batch, watcher)
                watcher.revision, watcher.full_heartbeats = batch.revision, 0
                if batch.revision < present:
                    has_more = True
                elif not watcher.has_ended:
                    self._current.add(watcher)
            if work > _STEP_WORK_MAX:
                return True
        return has_more

    def _send_revocations(self, watchers: Iterable[Watcher]) -> bool:
        """Send revocations ahead of the order until the budget is spent. Return whether it was."""
        present, work = self._machine.revision, 0
        batches: dict[int, Batch] = {}
        for watcher in watchers:
            if watcher.has_ended or watcher in self._current:
                continue
            after = max(watcher.revision, watcher.ahead_revision)
            if after not in batches:
                batches[after] = Batch(self._history.revocations_after(after), present, is_ahead=True)
            work += self._send(batches[after], watcher)
            watcher.ahead_revision = present
            if work > _STEP_WORK_MAX:
                return True
        return False

    def _send(self, batch: Batch, watcher: Watcher) -> int:
        """Write the events of a batch that the watcher gets. Return the work that this took."""
        work = 1
        if prefixes := watcher.prefixes & batch.prefixes:
            view = batch.scope.view_of(self._machine.state, watcher.user)
            work += len(view.known_groups)
            if data := batch.encoded(view, prefixes):
                self._write(watcher, data)
                work += _WRITE_WORK + len(data) // _BYTES_PER_WORK
        return work + batch.take_work()

    def _deliver(self, change: Change) -> None:
        if self._at_once_left <= 0:
            for watcher in list(self._current):
                self._fall_behind(watcher, change)
        for watcher, data in self._frames(change):
            if watcher.has_ended:
                continue
            if self._is_full(watcher):
                self._fall_behind(watcher, change)
            elif self._write(watcher, data):
                watcher.revision = change.revision
        for event in change.events:
            if event.type in ("user.sessions_voided", "session.revoked"):
                for watcher in list(self._by_user.get(event.path.split("/")[2], ())):
                    if not self._is_valid(watcher.session):
                        self.cut(watcher, "session-ended")

    def _fall_behind(self, watcher: Watcher, change: Change) -> None:
        self._current.discard(watcher)
        watcher.revision = change.revision - 1

    def _frames(self, change: Change) -> Iterator[tuple[Watcher, bytes]]:
        """Yield each current watcher that gets events of a change, with these events encoded.

        A change can have thousands of events. So rights are checked once for each topic, and not for each event.
        """
        numbers: defaultdict[_Topic, list[int]] = defaultdict(list)  # of the events
        for number, event in enumerate(change.events):
            for prefix in prefixes_of(event.path):
                if prefix in self._by_prefix:
                    numbers[_Topic(prefix, rights_path(event.path), event.former_members)].append(number)
        topics: defaultdict[Watcher, list[_Topic]] = defaultdict(list)
        examples = {topic: change.events[each[0]] for topic, each in numbers.items()}
        scope = Scope(examples.values(), change.revision)
        if sum(len(self._by_prefix[topic.prefix]) for topic in examples) > _STEP_WORK_MAX:
            # This runs while the log is applied, so a change with many topics and watchers is left to `catch_up`.
            for prefix in {topic.prefix for topic in examples}:
                for watcher in self._by_prefix[prefix] & self._current:
                    self._fall_behind(watcher, change)
            return
        for topic, example in examples.items():
            for watcher in self._by_prefix[topic.prefix] & self._current:
                self._at_once_left -= 1
                if scope.view_of(self._machine.state, watcher.user).may_see(example, change.revision):
                    topics[watcher].append(topic)
        watchers: defaultdict[tuple[_Topic, ...], list[Watcher]] = defaultdict(list)
        for watcher, seen in topics.items():
            watchers[tuple(seen)].append(watcher)
        encoding_work = sum(len(numbers[topic]) for shared in watchers for topic in shared)
        self._at_once_left -= encoding_work // _WRITE_WORK
        if encoding_work > _STEP_WORK_MAX:
            for watcher in topics:
                self._fall_behind(watcher, change)
            return
        for shared, alike in watchers.items():
            chosen = sorted({number for topic in shared for number in numbers[topic]})
            data = frame(change.revision, [change.events[number] for number in chosen])
            for watcher in alike:
                yield watcher, data

    def _is_valid(self, session: SessionClaims) -> bool:
        return queries.is_session_valid(
            self._machine.state, session.user, session.session_id, session.epoch, session.expires_at_ms
        )


def _discard(index: dict[str, set[Watcher]], key: str, watcher: Watcher) -> None:
    watchers = index.get(key)
    if watchers is not None:
        watchers.discard(watcher)
        if not watchers:
            del index[key]
