from __future__ import annotations

import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Mapping
from typing import Any
from weakref import WeakValueDictionary


def evict_oldest(entries: dict[Any, Any], entries_max: int) -> None:
    """Delete the entries that were inserted first, until at most `entries_max` are left."""
    while len(entries) > entries_max:
        del entries[next(iter(entries))]


class LruCache[T]:
    """A thread-safe LRU cache, bounded by total weight. The newest entry is never evicted.

    `parts_of` returns the weight of each part of a value. A part that several values share counts once.
    """

    def __init__(self, weight_max: int, parts_of: Callable[[T], Mapping[object, int]]) -> None:
        self._weight_max = weight_max
        self._parts_of = parts_of
        self._weight = 0
        self._references: Counter[object] = Counter()  # The number of values that have each part.
        self._values: OrderedDict[Hashable, T] = OrderedDict()
        self._lock = threading.Lock()
        # A key's lock keeps threads from loading its value twice. A load can take seconds, so it must not block
        # the other keys.
        self._key_locks: WeakValueDictionary[Hashable, threading.Lock] = WeakValueDictionary()

    def get(self, key: Hashable, load: Callable[[], T | None]) -> T | None:
        if (value := self._cached(key)) is not None:
            return value
        with self._lock:
            key_lock = self._key_locks.setdefault(key, threading.Lock())
        with key_lock:
            if (value := self._cached(key)) is None and (value := load()) is not None:
                self._insert(key, value)
            return value

    def _cached(self, key: Hashable) -> T | None:
        with self._lock:
            if (value := self._values.get(key)) is not None:
                self._values.move_to_end(key)
            return value

    def _insert(self, key: Hashable, value: T) -> None:
        with self._lock:
            self._values[key] = value
            parts = self._parts_of(value)
            self._weight += sum(weight for part, weight in parts.items() if part not in self._references)
            self._references.update(parts.keys())
            while self._weight > self._weight_max and len(self._values) > 1:
                self._remove_parts(self._values.popitem(last=False)[1])

    def _remove_parts(self, value: T) -> None:
        for part, weight in self._parts_of(value).items():
            self._references[part] -= 1
            if not self._references[part]:
                del self._references[part]
                self._weight -= weight
