"""Fair queuing for the watch hub: every account gets an equal turn, however many keys and streams it has.

Users, including access keys, are grouped by quota owner. Do not call `add` while iterating over `drain`.
"""

from __future__ import annotations

from collections.abc import Iterator


class FairQueue[T]:
    """A two-level round-robin queue. Owners take turns, and so do the users of each owner.

    A turn yields all items of that owner or user. The items of one user are in FIFO order.
    """

    def __init__(self) -> None:
        # Maps owner, then user, to an ordered set of items.
        self._owners: dict[str, dict[str, dict[T, None]]] = {}

    def add(self, owner: str, user: str, item: T) -> None:
        """Append an item. An item that is already queued keeps its position."""
        self._owners.setdefault(owner, {}).setdefault(user, {})[item] = None

    def drain(self) -> Iterator[T]:
        """Remove and yield the items. If the caller stops early, the current owner and user go last next time."""
        for owner in list(self._owners):
            # Reinserting a key moves it to the end of the dict.
            users = self._owners.pop(owner)
            self._owners[owner] = users
            for user in list(users):
                items = users.pop(user)
                users[user] = items
                for item in list(items):
                    del items[item]
                    yield item
                del users[user]
            del self._owners[owner]
