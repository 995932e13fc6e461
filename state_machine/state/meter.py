"""Measures the work that is done on the state, in row accesses.

The tables count each row that is read, and the undo log counts each table or index entry that is written. A
new rule or query is therefore metered without any annotation. One access takes roughly half a microsecond.

The count depends on caches, on the order of rows and on the build, so it differs between nodes. It must never
affect the outcome of a command. A rule that bounds its own work uses sizes in the state instead, through a
`WorkBudget`.

The tracker service charges the count to the caller's rate limits. `METER` is shared by the whole process, and
is not thread-safe.
"""

from __future__ import annotations

from collections.abc import ItemsView, Iterable, Iterator, Mapping, ValuesView
from typing import Final


class Meter:
    """A monotonic counter, like a CPU clock.

    The cost of code without an `await` is the difference of two readings.
    """

    __slots__ = ("accesses",)

    def __init__(self) -> None:
        self.accesses = 0


METER: Final = Meter()


def metered[V](rows: Iterable[V]) -> Iterator[V]:
    """Yield the rows and count each one. A loop that ends early pays only for what it has read."""
    for row in rows:
        METER.accesses += 1
        yield row


class Rows[V](Mapping[str, V]):
    """A read-only view of a dict that meters lookups and iteration, but not `len`."""

    __slots__ = ("_rows",)

    def __init__(self, rows: dict[str, V]) -> None:
        self._rows = rows

    def __len__(self) -> int:
        return len(self._rows)

    def __contains__(self, key: object) -> bool:
        METER.accesses += 1
        return key in self._rows

    def __getitem__(self, key: str) -> V:
        METER.accesses += 1
        return self._rows[key]

    def __iter__(self) -> Iterator[str]:
        return metered(self._rows)

    def items(self) -> ItemsView[str, V]:
        return _Items(self)

    def values(self) -> ValuesView[V]:
        return _Values(self)

    def newest_first(self) -> Iterator[tuple[str, V]]:
        """Yield the items in reverse order of insertion. The order is only a heuristic, and differs between nodes."""
        return metered(reversed(self._rows.items()))

    def select(self, keys: Iterable[str]) -> dict[str, V]:
        """Return the rows that exist for these keys. This is much faster than one lookup for each key."""
        rows = self._rows
        return {key: rows[key] for key in metered(keys) if key in rows}


class _Items[V](ItemsView[str, V]):
    _mapping: Rows[V]

    def __iter__(self) -> Iterator[tuple[str, V]]:
        return metered(self._mapping._rows.items())


class _Values[V](ValuesView[V]):
    _mapping: Rows[V]

    def __iter__(self) -> Iterator[V]:
        return metered(self._mapping._rows.values())
