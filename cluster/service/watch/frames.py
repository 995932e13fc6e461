"""Encodes watch events as server-sent events (SSE) for `WatchHub`.

The revision of a `Change` is the SSE id, from which a client resumes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import orjson

from cluster.service.watch.views import Scope, View, path_prefixes
from state_machine.events import Change, Event


def _encode_frame(revision: int, events: Iterable[Event]) -> bytes:
    """Encode the events of one revision as a server-sent event (WHATWG HTML, 9.2.5)."""
    document = {"revision": revision, "events": _documents(events)}
    return b"id: %d\ndata: %b\n\n" % (revision, orjson.dumps(document))


def _ahead_frame(events: Iterable[Event]) -> bytes:
    """Encode out-of-order revocations.

    The frame has no id and revision 0, so the client's position is unchanged.
    """
    return b"event: ahead\ndata: %b\n\n" % orjson.dumps(
        {"revision": 0, "events": [], "ahead": _documents(events)}
    )


def _documents(events: Iterable[Event]) -> list[dict[str, object]]:
    return [{"type": event.type, "path": event.path, "value": event.value} for event in events]


class Batch:
    """A run of changes, encoded once for all watchers with the same view and prefixes.

    With `is_ahead`, the changes are revocations that are sent out of order, in a single frame.
    """

    def __init__(self, changes: Sequence[Change], revision: int, *, is_ahead: bool = False) -> None:
        self.revision = revision  # The revision that a watcher has reached after this batch.
        self._changes = changes
        self._is_ahead = is_ahead
        self._encoded: dict[tuple[View, frozenset[str]], bytes] = {}
        events = [event for change in changes for event in change.events]
        self._work = len(events)  # Not yet reported by `take_work`.
        # The views that `encoded` takes must come from this scope. The scope caches them, so discard the
        # batch when the state changes.
        self.scope = Scope(events, min((change.revision for change in changes), default=revision))
        # Every prefix that matches an event. Watchers share more frames if they pass only these to `encoded`.
        self.prefixes = frozenset(prefix for event in events for prefix in path_prefixes(event.path))

    def take_work(self) -> int:
        """Return how many events were indexed or checked since the last call."""
        work, self._work = self._work, 0
        return work

    def encoded(self, view: View, prefixes: frozenset[str]) -> bytes:
        """Return the SSE frames for the events that match `prefixes` and are visible in `view`. Cached."""
        if (view, prefixes) not in self._encoded:
            visible_changes = []
            for change in self._changes:
                self._work += len(change.events)
                events = [
                    event
                    for event in change.events
                    if not prefixes.isdisjoint(path_prefixes(event.path))
                    and view.may_see(event, change.revision)
                ]
                if events:
                    visible_changes.append((change.revision, events))
            if self._is_ahead and visible_changes:
                data = _ahead_frame(event for _, events in visible_changes for event in events)
            else:
                data = b"".join(_encode_frame(revision, events) for revision, events in visible_changes)
            self._encoded[view, prefixes] = data
        return self._encoded[view, prefixes]
