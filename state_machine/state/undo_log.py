"""An undo log for the in-memory state, which makes each command a transaction.

The log is physical: it records the previous value of each dict entry or attribute before that value changes.
A rollback only restores those values and runs no other code. It is therefore correct wherever the command was
interrupted, even between a row and its index.

Only changes that are made through this class are restored. A direct write to a table or an index would
survive the rejection of its command.
"""

from __future__ import annotations

from typing import Any, Final

from .meter import METER

_ABSENT: Final = object()


class UndoLog:
    """Records changes between `begin` and `commit` or `roll_back`. At other times, changes are made unrecorded."""

    __slots__ = ("_attributes", "_entries", "_is_recording")

    def __init__(self) -> None:
        self._is_recording = False
        self._entries: list[tuple[dict[str, Any], str, Any]] = []  # mapping, key, previous value
        self._attributes: list[tuple[object, str, Any]] = []  # owner, name, previous value

    @property
    def has_changes(self) -> bool:
        """Whether the current transaction has written or removed a dict entry."""
        return bool(self._entries)

    def begin(self) -> None:
        self._is_recording = True

    def commit(self) -> None:
        METER.accesses += len(self._entries)
        self._is_recording = False
        self._entries.clear()
        self._attributes.clear()

    def roll_back(self) -> None:
        """Restore all recorded values. A restored entry may have another position in its dict."""
        for mapping, key, previous in reversed(self._entries):
            if previous is _ABSENT:
                mapping.pop(key, None)
            else:
                mapping[key] = previous
        for owner, name, previous in reversed(self._attributes):
            setattr(owner, name, previous)
        self.commit()  # This only meters and clears the log, and ends the transaction.

    def put(self, mapping: dict[str, Any], key: str, value: object) -> None:
        if self._is_recording:
            self._entries.append((mapping, key, mapping.get(key, _ABSENT)))
        mapping[key] = value

    def remove(self, mapping: dict[str, Any], key: str) -> None:
        """Remove an entry. Raises `KeyError` if there is none."""
        if self._is_recording:
            self._entries.append((mapping, key, mapping[key]))
        del mapping[key]

    def on_rollback(self, owner: object, name: str, value: object) -> None:
        """Set an attribute to `value` if the current transaction is rolled back.

        Call this with the old value before assigning the attribute. Of several calls, the first one wins.
        Unlike a dict entry, an attribute does not count for `has_changes`.
        """
        if self._is_recording:
            self._attributes.append((owner, name, value))

    def add(self, counts: dict[str, int], key: str, change: int) -> None:
        """Change a counter. Counters that reach zero are removed."""
        total = counts.get(key, 0) + change
        if total != 0:
            self.put(counts, key, total)
        elif change != 0:  # Adding 0 to a missing counter leaves nothing to remove.
            self.remove(counts, key)

    def add_nested(self, counts: dict[str, dict[str, int]], outer: str, inner: str, change: int) -> None:
        """Change a counter with two keys. An outer key without counters is removed."""
        if outer not in counts:
            self.put(counts, outer, {})
        self.add(counts[outer], inner, change)
        if not counts[outer]:
            self.remove(counts, outer)
