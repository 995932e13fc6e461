"""A bounded in-memory buffer of recent changes, for watchers that lag or reconnect.

As after a compaction in etcd, a client whose revision is no longer in the buffer must list the resources again.

Revocations are indexed separately, so that the hub can send them to a lagging watcher ahead of its backlog.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from itertools import islice
from typing import Final

from cluster.service.settings import ServiceSettings
from state_machine.events import Change, Event

_EVENT_BYTES: Final = 200  # The approximate memory use of an event without its value.
_FIELD_BYTES: Final = 120  # The approximate memory use of one field of the value.
_USER_REVOCATIONS: Final = frozenset({"member.removed", "tokens.revoked", "group.deleted"})
_FILE_REVOCATIONS: Final = frozenset({"file.removed", "version.removed"})
# Only the latest file revocations are sent early, so that thousands of them cannot delay a member's removal.
_FILE_REVOCATIONS_MAX: Final = 64


class HistoryGoneError(Exception):
    """The history after the requested revision is no longer kept."""


class WatchHistory:
    """Holds every event after revision `floor`. Evicting the oldest change raises `floor`."""

    def __init__(self, settings: ServiceSettings, floor: int) -> None:
        self.floor = floor
        self._settings = settings
        self._changes: deque[tuple[Change, int]] = deque()  # Each change with its estimated size in bytes.
        self._size_bytes = 0
        # Indexes of the revocations, as (revision, event), oldest first. User revocations are keyed by path,
        # because a later revocation supersedes an earlier one.
        self._user_revocations: dict[str, tuple[int, Event]] = {}
        self._file_revocations: deque[tuple[int, Event]] = deque(maxlen=_FILE_REVOCATIONS_MAX)

    def add(self, change: Change) -> None:
        """Append a change, and evict the oldest changes while the buffer is over its count or size limit."""
        size = 0
        for event in change.events:  # The size is an estimate, because measuring it would be too slow.
            size += _EVENT_BYTES + 2 * len(event.path) + _FIELD_BYTES * len(event.value or ())
            size += _FIELD_BYTES * len(event.former_members)
            file = event.value.get("file", event.value) if isinstance(event.value, dict) else {}
            size += 2 * _FIELD_BYTES * len(file.get("tags", ()))
            if event.type in _USER_REVOCATIONS:
                self._user_revocations.pop(event.path, None)
                self._user_revocations[event.path] = change.revision, event
            elif event.type in _FILE_REVOCATIONS:
                self._file_revocations.append((change.revision, event))
        self._changes.append((change, size))
        self._size_bytes += size
        settings = self._settings
        while (
            len(self._changes) > settings.watch_history_changes_max
            or self._size_bytes > settings.watch_history_bytes_max
        ):
            oldest, size = self._changes.popleft()
            self._size_bytes -= size
            self.floor = oldest.revision
            for event in oldest.events:
                revocation = self._user_revocations.get(event.path)
                if revocation is not None and revocation[0] == oldest.revision:
                    del self._user_revocations[event.path]

    def after(self, revision: int, events_max: int) -> tuple[list[Change], bool]:
        """Return the next changes after `revision`, and whether they reach the end of the history.

        `revision` must be at least `floor`. A change is never split, so the result may exceed `events_max`.
        """
        first = bisect_right(self._changes, revision, key=lambda entry: entry[0].revision)
        changes: list[Change] = []
        for change, _ in islice(self._changes, first, None):
            if events_max <= 0:
                return changes, False
            changes.append(change)
            events_max -= len(change.events)
        return changes, True

    def revocations_after(self, revision: int) -> list[Change]:
        """Return the revocations after `revision`, one per change.

        User revocations come first, and each kind is ordered newest first. Of the file revocations, only the
        latest `_FILE_REVOCATIONS_MAX` are included.
        """
        changes = []
        for revocations in (self._user_revocations.values(), self._file_revocations):
            for revoked_at, event in reversed(revocations):
                if revoked_at <= revision:
                    break
                changes.append(Change(revoked_at, (event,)))
        return changes
