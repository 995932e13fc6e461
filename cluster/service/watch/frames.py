"""Events as the bytes of a stream. `hub.py` writes them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import orjson

from cluster.service.watch.views import Scope, View, prefixes_of
from state_machine.events import Change, Event


def frame(revision: int, events: Iterable[Event]) -> bytes:
    """Encode the events of one revision as a server-sent event (WHATWG HTML, 9.2.5)."""
    document = {"revision": revision, "events": _documents(events)}
    return b"id: %d\ndata: %b\n\n" % (revision, orjson.dumps(document))


def _ahead_frame(events: Iterable[Event]) -> bytes:
    """It has no id and the revision 0, so that the caller's place in the stream stays."""
    return b"event: ahead\ndata: %b\n\n" % orjson.dumps(
        {"revision": 0, "events": [], "ahead": _documents(events)}
    )


def _documents(events: Iterable[Event]) -> list[dict[str, object]]:
    return [{"type": e.type, "path": e.path, "value": e.value} for e in events]


class Batch:
    """Changes from the history. They are encoded once for all watchers that see the same of them."""

    def __init__(self, changes: Sequence[Change], revision: int, *, is_ahead: bool = False) -> None:
        self.revision = revision  # that a watcher has then reached
        self._changes = changes
        self._is_ahead = is_ahead
        self._encoded: dict[tuple[View, frozenset[str]], bytes] = {}
        events = [event for change in changes for event in change.events]
        self._work = len(events)
        self.scope = Scope(events, min((change.revision for change in changes), default=revision))
        self.prefixes = frozenset(prefix for event in events for prefix in prefixes_of(event.path))

    def take_work(self) -> int:
        """Return how many events were indexed or checked since the last call."""
        work, self._work = self._work, 0
        return work

    def encoded(self, view: View, prefixes: frozenset[str]) -> bytes:
        """Return the events under these prefixes that the view allows."""
        if (view, prefixes) not in self._encoded:
            seen = []
            for change in self._changes:
                self._work += len(change.events)
                watched = (each for each in change.events if not prefixes.isdisjoint(prefixes_of(each.path)))
                if events := [each for each in watched if view.may_see(each, change.revision)]:
                    seen.append((change.revision, events))
            if self._is_ahead and seen:
                data = _ahead_frame(event for _, events in seen for event in events)
            else:
                data = b"".join(frame(revision, events) for revision, events in seen)
            self._encoded[view, prefixes] = data
        return self._encoded[view, prefixes]
