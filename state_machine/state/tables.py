"""Tables of immutable rows with copy-on-write: a table can be frozen in constant time.

`State` (`state.py`) keeps its rows in these tables, and `snapshot.py` freezes them.

A table consists of shards, which are plain dicts. `freeze` returns the present shards and starts a new
generation; the first write to a shard of an older generation copies the shard. So frozen shards never
change, and a snapshot can be written from them while commands are applied.

The CRC-32 of a key selects its shard. `hash()` differs between processes, and the order of iteration must
not. Within a shard the order is that of insertion, which snapshots preserve.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, Generic, TypeVar
from zlib import crc32

V = TypeVar("V")

_NO_ROWS: Final[Mapping[str, object]] = {}


class Table(Generic[V]):
    """One row for each key."""

    # The rows are not tracked by the garbage collector, so the shards are not tracked either.
    __slots__ = ("_generation", "_generations", "_mask", "_shards", "_size")

    def __init__(self, shards: int = 256) -> None:
        assert shards & (shards - 1) == 0, "the number of shards is a power of two"
        self._mask = shards - 1
        self._generation = 0
        self._generations = [0] * shards  # of each shard: written in place while it is the present one
        self._shards: list[dict[str, V]] = [{} for _ in range(shards)]
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def __contains__(self, key: str) -> bool:
        return self.get(key) is not None

    def get(self, key: str) -> V | None:
        try:
            return self._shards[crc32(key.encode()) & self._mask].get(key)
        except UnicodeEncodeError:  # a lone surrogate from a URL; no key has one
            return None

    def put(self, key: str, row: V) -> None:
        shard = self._writable(key)
        before = len(shard)
        shard[key] = row
        self._size += len(shard) - before

    def drop(self, key: str) -> V:
        """Remove and return a row. Raises `KeyError` when there is none."""
        row = self._writable(key).pop(key)
        self._size -= 1
        return row

    def drop_where(self, ends: Callable[[str, V], bool]) -> int:
        """Remove the rows for whose key and row `ends` is true. Return how many."""
        keys = [key for key, row in self.items() if ends(key, row)]
        for key in keys:
            self.drop(key)
        return len(keys)

    def items(self) -> Iterator[tuple[str, V]]:
        """Yield all rows, in the same order in every process. The table must not change until the last row."""
        for shard in self._shards:
            yield from shard.items()

    def items_by_shard(self) -> Iterator[Iterable[tuple[str, V]]]:
        """Yield all rows, one shard at a time. The table may change between two shards, not while one is read."""
        for number in range(len(self._shards)):
            # If a snapshot has replaced the table since, `free_rows` has removed shards.
            if number < len(self._shards):
                yield self._shards[number].items()

    def freeze(self) -> tuple[dict[str, V], ...]:
        """Return the present shards, which no longer change."""
        self._generation += 1
        return tuple(self._shards)

    def free_rows(self, rows_max: int) -> bool:
        """Free some rows of a table that is no longer used. Return False once it is empty."""
        while self._shards:
            shard = self._shards[-1]
            # A shard of an older generation may belong to a frozen view, and is freed with that view.
            while shard and self._generations[-1] == self._generation:
                if rows_max == 0:
                    return True
                shard.popitem()
                rows_max -= 1
            self._shards.pop()
            self._generations.pop()
        return False

    def _writable(self, key: str) -> dict[str, V]:
        number = crc32(key.encode()) & self._mask
        shard = self._shards[number]
        if self._generations[number] != self._generation:
            shard = self._shards[number] = shard.copy()
            self._generations[number] = self._generation
        return shard


class NestedTable(Generic[V]):
    """Rows by an outer and an inner key, such as the members of a group or the peers of a swarm."""

    __slots__ = ("_outer", "_size", "_was_frozen", "_written")

    def __init__(self, shards: int = 256) -> None:
        self._outer: Table[dict[str, V]] = Table(shards)
        self._size = 0
        self._was_frozen = False
        self._written: set[str] = set()  # outer keys whose rows were copied or made since the latest freeze

    def __len__(self) -> int:
        return self._size

    def rows(self, outer: str) -> Mapping[str, V]:
        """Return the rows under one outer key. The mapping may change with the table: copy it to keep it."""
        rows = self._outer.get(outer)
        return _NO_ROWS if rows is None else rows  # type: ignore[return-value]

    def get(self, outer: str, inner: str) -> V | None:
        table = self._outer  # `Table.get` inlined: this is the most frequent call of all
        try:
            rows = table._shards[crc32(outer.encode()) & table._mask].get(outer)
        except UnicodeEncodeError:
            return None
        return None if rows is None else rows.get(inner)

    def put(self, outer: str, inner: str, row: V) -> None:
        rows = self._writable(outer)
        before = len(rows)
        rows[inner] = row
        self._size += len(rows) - before

    def put_all(self, outer: str, rows: dict[str, V]) -> None:
        """Add many rows under one outer key. The table keeps the dict itself: do not use it afterwards."""
        if self._outer.get(outer) is None:
            self._outer.put(outer, rows)
            if self._was_frozen:
                self._written.add(outer)
            self._size += len(rows)
            return
        for inner, row in rows.items():
            self.put(outer, inner, row)

    def drop(self, outer: str, inner: str) -> V:
        """Remove and return a row. Raises `KeyError` when there is none."""
        rows = self._writable(outer)
        row = rows.pop(inner)
        self._size -= 1
        if not rows:
            self._outer.drop(outer)
        return row

    def drop_all(self, outer: str) -> None:
        rows = self._outer.get(outer)
        if rows is not None:
            self._size -= len(rows)
            self._outer.drop(outer)

    def items(self) -> Iterator[tuple[str, dict[str, V]]]:
        return self._outer.items()

    def freeze(self) -> tuple[dict[str, dict[str, V]], ...]:
        self._was_frozen = True
        self._written = set()
        return self._outer.freeze()

    def free_rows(self, rows_max: int) -> bool:
        """Do the same as `Table.free_rows`, but count outer keys: most have few rows."""
        return self._outer.free_rows(rows_max)

    def _writable(self, outer: str) -> dict[str, V]:
        rows = self._outer.get(outer)
        if rows is None:
            rows = {}
        elif not self._was_frozen or outer in self._written:
            return rows
        else:
            rows = rows.copy()
        self._outer.put(outer, rows)
        if self._was_frozen:
            self._written.add(outer)
        return rows
