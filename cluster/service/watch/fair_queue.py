"""A queue of watchers in which accounts take turns, however many access keys and streams each has."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Generic, TypeVar

T = TypeVar("T")


class FairQueue(Generic[T]):
    """A hierarchical round robin: owners take turns, and so do the users of one owner. Each user's items are FIFO."""

    def __init__(self) -> None:
        self._owners: dict[str, dict[str, dict[T, None]]] = {}

    def add(self, owner: str, user: str, item: T) -> None:
        """Append an item. One that is queued already keeps its place."""
        self._owners.setdefault(owner, {}).setdefault(user, {})[item] = None

    def drain(self) -> Iterator[T]:
        """Remove and yield the items. If the caller stops early, the current owner and user go last next time."""
        for owner in list(self._owners):
            users = self._owners[owner] = self._owners.pop(owner)
            for user in list(users):
                items = users[user] = users.pop(user)
                for item in list(items):
                    del items[item]
                    yield item
                del users[user]
            del self._owners[owner]
