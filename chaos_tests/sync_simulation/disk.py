"""A model of one directory tree, with the operations of a user and of the updater."""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

from peer.paths import with_ancestors
from peer.storage.index import FOLDER, Row, Signature
from peer.storage.plan import FOLDER_ROW

TOP: Final = "top"  # The name of the share, and of every working copy.


class Entry(NamedTuple):
    """A file or directory. `stamp` identifies the action of a user that made a file, and serves as its mtime."""

    content: bytes
    executable: bool = False
    stamp: int = 0

    @property
    def signature(self) -> Signature:
        return Signature(1, self.stamp, 1)

    @lru_cache(maxsize=4096)  # noqa: B019 - entries are small, immutable values
    def as_row(self) -> Row:
        return FOLDER_ROW if self.content == FOLDER else Row(self.content, self.signature, self.executable)


DIRECTORY: Final = Entry(FOLDER)


class Disk(dict[str, Entry]):
    """Entries by path. Every entry's parent is a directory."""

    def subtree(self, path: str) -> list[str]:
        """Return the paths at and below `path`."""
        prefix = f"{path}/"
        return [other for other in self if other == path or other.startswith(prefix)]

    def make_parents(self, path: str) -> bool:
        """Create the missing parents of a path. Return False if a file is in the way."""
        for parent in reversed(with_ancestors([path.rpartition("/")[0]])):
            if self.setdefault(parent, DIRECTORY) != DIRECTORY:
                return False
        return True

    def rename(self, source: str, target: str) -> list[str]:
        """Move a subtree to a free path, and return its new paths."""
        moved = {target + path.removeprefix(source): self.pop(path) for path in self.subtree(source)}
        self.update(moved)
        return list(moved)
