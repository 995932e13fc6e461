"""The history of events: the latest changes, kept for streams that connect again.

`hub.py` adds each change, and asks for those that a new stream has missed. A stream that cannot get them lists the
resources again.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from cluster.service.settings import ServiceSettings
from state_machine.events import Change

_EVENT_BYTES: Final = 200  # the approximate memory of an event without its value
_FIELD_BYTES: Final = 120  # the approximate memory of a field of the value


class HistoryGoneError(Exception):
    """The history after the requested revision is no longer kept, or is too long to be sent."""


class WatchHistory:
    """Has all events after the revision `floor`."""

    def __init__(self, settings: ServiceSettings, floor: int) -> None:
        self.floor = floor
        self._settings = settings
        self._kept: deque[tuple[Change, int]] = deque()
        self._kept_bytes = 0

    def add(self, change: Change) -> None:
        size = 0
        for event in change.events:  # an estimate, because measuring exactly would take too long
            size += _EVENT_BYTES + 2 * len(event.path) + _FIELD_BYTES * len(event.value or ())
            size += _FIELD_BYTES * len(event.former_members)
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

    def after(self, revision: int) -> list[Change]:
        """Return the changes after a revision. Raises `HistoryGoneError`."""
        if revision < self.floor:
            raise HistoryGoneError
        changes = []
        for change, _ in reversed(self._kept):  # from the newest, because most streams resume after moments
            if change.revision <= revision:
                break
            changes.append(change)
        return changes[::-1]
