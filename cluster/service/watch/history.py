"""The history of events: the latest changes, kept for streams that are behind, or connect again.

`hub.py` adds each change, and asks for those that a stream has not got. A stream that cannot get them lists the
resources again.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from itertools import islice, takewhile
from typing import Final

from cluster.service.settings import ServiceSettings
from state_machine.events import Change, Event

_EVENT_BYTES: Final = 200  # the approximate memory of an event without its value
_FIELD_BYTES: Final = 120  # the approximate memory of a field of the value
_USER_REVOCATIONS: Final = frozenset({"member.removed", "tokens.revoked", "group.deleted"})
_FILE_REVOCATIONS: Final = frozenset({"file.removed", "version.removed"})
_FILE_REVOCATIONS_MAX: Final = (
    64  # the latest; thousands of them must not stand before the removal of a member
)


class HistoryGoneError(Exception):
    """The history after the requested revision is no longer kept."""


class WatchHistory:
    """Has all events after the revision `floor`."""

    def __init__(self, settings: ServiceSettings, floor: int) -> None:
        self.floor = floor
        self._settings = settings
        self._kept: deque[tuple[Change, int]] = deque()
        self._kept_bytes = 0
        # With their revisions, the oldest first. Those of users by path, because the latest covers the earlier ones.
        self._user_revocations: dict[str, tuple[int, Event]] = {}
        self._file_revocations: deque[tuple[int, Event]] = deque(maxlen=_FILE_REVOCATIONS_MAX)

    def add(self, change: Change) -> None:
        size = 0
        for event in change.events:  # an estimate, because measuring exactly would take too long
            size += _EVENT_BYTES + 2 * len(event.path) + _FIELD_BYTES * len(event.value or ())
            size += _FIELD_BYTES * len(event.former_members)
            if event.type in _USER_REVOCATIONS:
                self._user_revocations.pop(event.path, None)
                self._user_revocations[event.path] = change.revision, event
            elif event.type in _FILE_REVOCATIONS:
                self._file_revocations.append((change.revision, event))
        self._kept.append((change, size))
        self._kept_bytes += size
        settings = self._settings
        while (
            len(self._kept) > settings.watch_kept_changes_max
            or self._kept_bytes > settings.watch_kept_bytes_max
        ):
            oldest, size = self._kept.popleft()
            self._kept_bytes -= size
            self.floor = oldest.revision
            for event in oldest.events:
                if self._user_revocations.get(event.path, (0,))[0] == oldest.revision:
                    del self._user_revocations[event.path]

    def after(self, revision: int, events_max: int) -> tuple[list[Change], bool]:
        """Return the next changes after a revision that is not below `floor`, and whether they are all.

        A change is never split, so the last one may pass `events_max`.
        """
        first = bisect_right(self._kept, revision, key=lambda kept: kept[0].revision)
        changes: list[Change] = []
        for change, _ in islice(self._kept, first, None):
            if events_max <= 0:
                return changes, False
            changes.append(change)
            events_max -= len(change.events)
        return changes, True

    def revocations_after(self, revision: int) -> list[Change]:
        """Return the latest revocations after a revision, each as a change. Those of users are first."""
        return [
            Change(at, (event,))
            for kept in (self._user_revocations.values(), self._file_revocations)
            for at, event in takewhile(lambda each: each[0] > revision, reversed(kept))
        ]
