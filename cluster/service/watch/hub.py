"""The hub between the state machine and the open event streams.

The state machine calls `publish` once for each revision, in order (`state_machine/events.py` lists the events). The
hub sends each event to the watchers that asked for a prefix of its path and may see it. A watcher is one open stream;
`cluster/http/watch.py` gives each a `Sink`. The path determines the users who may see an event:

    /groups/{g}                       all who may see the group (`may_see_group`); its deletion, also its last members
    /groups/{g}/join-requests/{u}     the admins of the group, and u
    /groups/{g}/members/{u}           the members, and u, who may have been removed
    /groups/{g}/...                   the members
    /users/{u}/...                    u
    /keys/...                         everyone

The hub checks this while the event is applied. So the stream of a removed member shows the removal, and no later
event of the group. When a session ends, its streams end too.

`history.py` keeps the latest events for watchers that connect again. A user sees only
events since the present membership began. So a new member does not see what happened in the group before, and the owner of
a new group does not see what happened in a deleted group of the same name.

The unsent data of all streams together is limited. A failure while the hub tells a watcher ends that stream, and never
stops the node.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, Protocol

import orjson

from cluster.api.tokens import SessionClaims
from cluster.service.settings import ServiceSettings
from cluster.service.watch.history import HistoryGoneError, WatchHistory
from state_machine import queries
from state_machine.events import Change, Event
from state_machine.machine import StateMachine
from state_machine.rules.tracker_owners import may_see_group

log = logging.getLogger("cluster.service")

Cut = Literal["slow", "session-ended", "history-lost", "stopping"]

_HINTS: Final[dict[Cut, str]] = {
    "slow": "This stream was read too slowly. Watch again from the last revision. If the answer is 410, list the "
    "resources again first.",
    "session-ended": "The session has ended. Sign in again.",
    "history-lost": "This node loaded a snapshot, and does not know the events before it. List the resources again, "
    "then watch.",
    "stopping": "This node is stopping. Watch from the last revision at another node.",
}
_HISTORY_QUEUES_MAX: Final = 8  # a stream may begin with this many times `watch_queue_bytes_max` of history
_HISTORY_HEARTBEATS: Final = 240  # within which a watcher must have read the history, a minute by default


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
    prefixes: frozenset[str]
    sink: Sink
    revision: int  # all events up to this revision were written
    queue_bytes_max: int  # larger for a stream that began with much history; falls with each heartbeat
    history_bytes: int  # with which the stream began
    has_ended: bool = False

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


def frame(revision: int, events: Iterable[Event]) -> bytes:
    """Encode the events of one revision as a server-sent event (WHATWG HTML, 9.2.5)."""
    document = {
        "revision": revision,
        "events": [{"type": e.type, "path": e.path, "value": e.value} for e in events],
    }
    return b"id: %d\ndata: %b\n\n" % (revision, orjson.dumps(document))


class WatchHub:
    """All watchers of this node, and the history for new ones."""

    def __init__(self, machine: StateMachine, settings: ServiceSettings) -> None:
        self._machine = machine
        self._settings = settings
        self._history = WatchHistory(settings, machine.revision)
        self._watchers: set[Watcher] = set()
        self._by_prefix: dict[str, set[Watcher]] = {}
        self._by_user: dict[str, set[Watcher]] = {}
        self._ending: set[Sink] = set()  # of streams that this hub has ended, until they are closed
        self._unsent_bytes = 0  # at most so many bytes wait in all sinks; `_limit_unsent` counts again
        self.cuts: dict[str, int] = dict.fromkeys(_HINTS, 0)
        self._on_revision: Callable[[], None] = lambda: None

    def __len__(self) -> int:
        return len(self._watchers)

    def watchers_of(self, user: str) -> int:
        return len(self._by_user.get(user, ()))

    @property
    def floor(self) -> int:
        """The revision after which all events are kept."""
        return self._history.floor

    def count_events_after(self, revision: int) -> int:
        """Return how many events `add` would look at for a stream from that revision. Raises `HistoryGoneError`."""
        return sum(len(change.events) for change in self._history.after(revision))

    def on_revision_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` after each new revision."""
        self._on_revision = callback

    # --- history --------------------------------------------------------------------------------

    def publish(self, change: Change) -> None:
        """Deliver the events of a new revision. The state machine calls this when the state has just changed."""
        if change.events:
            try:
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

    def _forget_history(self) -> None:
        self._history = WatchHistory(self._settings, self._machine.revision)
        for watcher in list(self._watchers):
            self.cut(watcher, "history-lost")

    # --- watchers -------------------------------------------------------------------------------

    def add(
        self, session: SessionClaims, prefixes: Collection[str], sink: Sink, since: int | None
    ) -> Watcher:
        """Start a stream after revision `since`, by default the present one. The node must have reached `since`.

        Writes the history since then at once, followed by an event id with the present revision. Raises
        `HistoryGoneError`.
        """
        revision = self._machine.revision
        if since is None:
            since = revision
        assert since <= revision, "the caller has waited until this node reached the revision"
        prefixes = frozenset(prefixes)
        self._send_history(session.user, prefixes, sink, self._history.after(since))
        history_bytes = sink.queued_bytes()
        queue_bytes_max = self._settings.watch_queue_bytes_max + history_bytes
        watcher = Watcher(session, prefixes, sink, revision, queue_bytes_max, history_bytes)
        sink.write(b"id: %d\n\n" % revision)
        self._watchers.add(watcher)
        self._by_user.setdefault(watcher.user, set()).add(watcher)
        for prefix in prefixes:
            self._by_prefix.setdefault(prefix, set()).add(watcher)
        self._count_unsent(history_bytes)
        return watcher

    def remove(self, watcher: Watcher) -> None:
        """Send the watcher no further events. Can be called twice."""
        watcher.has_ended = True
        if watcher not in self._watchers:
            return
        self._watchers.remove(watcher)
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

    def heartbeat(self) -> None:
        """Tell all watchers that this node has a quorum, and which revision they have reached. End slow streams."""
        revision = self._machine.revision
        data = b": hb\nid: %d\n\n" % revision
        for watcher in list(self._watchers):
            if watcher.sink.queued_bytes() > watcher.queue_bytes_max:
                self.cut(watcher, "slow")
                continue
            if watcher.queue_bytes_max > self._settings.watch_queue_bytes_max:
                watcher.queue_bytes_max -= watcher.history_bytes // _HISTORY_HEARTBEATS + 1
            watcher.revision = revision
            watcher.sink.write(data)
        self._limit_unsent()

    def _count_unsent(self, size: int) -> None:
        self._unsent_bytes += size
        if self._unsent_bytes > self._settings.watch_unsent_bytes_max:
            self._limit_unsent()

    def _limit_unsent(self) -> None:
        """Count the unsent bytes of all streams. Above the limit, close those with the most, down to half the limit."""
        watchers = {watcher.sink: watcher for watcher in self._watchers}
        sizes = {sink: sink.queued_bytes() for sink in (*watchers, *self._ending)}
        self._unsent_bytes = sum(sizes.values())
        if self._unsent_bytes <= self._settings.watch_unsent_bytes_max:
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

    def end_sessions(self, now_ms: int, is_valid: Callable[[SessionClaims], bool]) -> None:
        """End the streams whose session has expired or was ended."""
        for watcher in list(self._watchers):
            if now_ms >= watcher.session.expires_at_ms or not is_valid(watcher.session):
                self.cut(watcher, "session-ended")

    def stop(self) -> None:
        for watcher in list(self._watchers):
            self.cut(watcher, "stopping")

    # --- delivery -------------------------------------------------------------------------------

    def _send_history(
        self, user: str, prefixes: frozenset[str], sink: Sink, changes: Sequence[Change]
    ) -> None:
        free_bytes = _HISTORY_QUEUES_MAX * self._settings.watch_queue_bytes_max - sink.queued_bytes()
        frames: list[bytes] = []
        for change in changes:
            events = [
                event
                for event in change.events
                if _is_watched(prefixes, event.path)
                and (user in event.former_members or self._may_see(user, event.path, change.revision))
            ]
            if events:
                frames.append(frame(change.revision, events))
                free_bytes -= len(frames[-1])
                if free_bytes < 0:
                    raise HistoryGoneError
        if frames:
            sink.write(b"".join(frames))

    def _may_see(self, user: str, path: str, revision: int) -> bool:
        """Whether the user may see an event of this revision."""
        parts = path.split("/", 4)
        match parts:
            case ["", "groups", group]:
                return may_see_group(self._machine.state, user, group)
            case ["", "groups", group, "join-requests", subject]:
                return subject == user or self._was_member(group, user, revision, is_admin=True)
            case ["", "groups", group, "links", _]:
                return self._was_member(group, user, revision, is_admin=True)
            case ["", "groups", _, "members", subject] if subject == user:
                return True
            case ["", "groups", group, *_]:
                return self._was_member(group, user, revision)
            case ["", "users", subject, *_]:
                return subject == user
            case ["", "keys", *_]:
                return True
        return False

    def _was_member(self, group: str, user: str, revision: int, *, is_admin: bool = False) -> bool:
        """Whether the user's present membership had begun at that revision. With `is_admin`, the user must be admin."""
        member = self._machine.state.members.get(group, user)
        return member is not None and member.epoch <= revision and not (is_admin and member.role == "member")

    def _deliver(self, change: Change) -> None:
        for watcher, data in self._frames(change):
            if watcher.has_ended:
                continue
            if watcher.sink.queued_bytes() + len(data) > watcher.queue_bytes_max:
                self.cut(watcher, "slow")  # it can begin again with the history, or list the resources
                continue
            try:
                watcher.sink.write(data)
            except Exception:
                log.exception("a stream could not be written, and ends")
                self.cut(watcher, "history-lost")
                continue
            watcher.revision = change.revision
            self._count_unsent(len(data))
        for event in change.events:
            if event.type in ("user.sessions_voided", "session.revoked"):
                for watcher in list(self._by_user.get(event.path.split("/")[2], ())):
                    if not self._is_valid(watcher.session):
                        self.cut(watcher, "session-ended")

    def _frames(self, change: Change) -> Iterator[tuple[Watcher, bytes]]:
        """Yield each watcher that gets events of a change, with these events encoded.

        An announcement can have thousands of events. So rights are checked once for each topic, and not for each event.
        """
        numbers: defaultdict[_Topic, list[int]] = defaultdict(list)  # of the events
        for number, event in enumerate(change.events):
            for prefix in _prefixes_of(event.path):
                if prefix in self._by_prefix:
                    numbers[_Topic(prefix, _rights_path(event.path), event.former_members)].append(number)
        topics: defaultdict[Watcher, list[_Topic]] = defaultdict(list)
        for topic in numbers:
            for watcher in self._by_prefix[topic.prefix]:
                user = watcher.user
                if user in topic.former_members or self._may_see(user, topic.rights_path, change.revision):
                    topics[watcher].append(topic)
        watchers: defaultdict[tuple[_Topic, ...], list[Watcher]] = defaultdict(list)
        for watcher, seen in topics.items():
            watchers[tuple(seen)].append(watcher)
        for shared, alike in watchers.items():
            chosen = sorted({number for topic in shared for number in numbers[topic]})
            data = frame(change.revision, [change.events[number] for number in chosen])
            for watcher in alike:
                yield watcher, data

    def _is_valid(self, session: SessionClaims) -> bool:
        return queries.is_session_valid(
            self._machine.state, session.user, session.session_id, session.epoch, session.expires_at_ms
        )


def _rights_path(path: str) -> str:
    """Return a path that the same users may see: one for all files and swarms of a group."""
    match path.split("/", 4):
        case ["", "groups", group, "files", _]:
            return f"/groups/{group}/files"
    return path


def _prefixes_of(path: str) -> Iterator[str]:
    while path:
        yield path
        path = path.rpartition("/")[0]
    yield ""


def _is_watched(prefixes: frozenset[str], path: str) -> bool:
    return any(prefix in prefixes for prefix in _prefixes_of(path))


def _discard(index: dict[str, set[Watcher]], key: str, watcher: Watcher) -> None:
    watchers = index.get(key)
    if watchers is not None:
        watchers.discard(watcher)
        if not watchers:
            del index[key]
