"""What the users have saved and destroyed, which follows from the disk before and after each of their changes.

Each save has a unique size, so a size in a version identifies the content. Its first line has the number of the
file, which stays the same when the file is edited or moved.
"""

from __future__ import annotations

import random
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from itertools import count
from typing import Final

from chaos_tests.folders.disks import Tree
from chaos_tests.folders.leaks import Secret

_SIZE_BYTES_MIN: Final = 100


def file_number(content: bytes | str) -> int | None:
    """Return the number of the file that has this content, or None for a link or a file that no user saved."""
    match = re.match(rb"file (\d+)\n", content) if isinstance(content, bytes) else None
    return int(match[1]) if match else None


def file_numbers(contents: Iterable[bytes]) -> list[int]:
    return [number for number in map(file_number, contents) if number is not None]


def is_recoverable(content: bytes, stored: Collection[bytes]) -> bool:
    """Return whether the content is one of the stored files, or a sequence of them, as chunks are."""
    if not content or content in stored:
        return True
    starts = (chunk for chunk in stored if chunk and content.startswith(chunk))
    return any(is_recoverable(content[len(chunk) :], stored) for chunk in starts)


class Ledger:
    def __init__(self) -> None:
        self.saves: dict[int, bytes] = {}  # Every content, by its size.
        self.must_survive: set[bytes] = set()
        self.authors: dict[bytes, str] = {}  # The device on which each content was saved.
        self.deleted: set[int] = set()  # The files that some user has deleted.
        self.paths: dict[int, set[str]] = defaultdict(set)  # The paths that each file has had on any device.
        self.secrets: list[Secret] = []
        self.purged_paths: dict[int, list[str]] = defaultdict(list)  # By the last version that had them.
        self._numbers = count(1)

    def next_number(self) -> int:
        """Return a number that makes a name unique."""
        return next(self._numbers)

    def new_text(self, text: str, encoding: str = "utf-8") -> bytes:
        """Return the content of a file with these lines. A comment at its end makes the size unique."""
        while len(content := text.encode(encoding)) in self.saves or not content:
            text += "#"
        self.saves[len(content)] = content
        return content

    def new_content(self, number: int | None = None, extra_bytes: int = 0) -> bytes:
        """Return the next content of the file with this number, or the first content of a new file."""
        serial = len(self.saves)
        size_bytes = _SIZE_BYTES_MIN + serial + extra_bytes
        while size_bytes in self.saves:
            size_bytes += 1
        header = f"file {serial if number is None else number}\n".encode()
        self.saves[size_bytes] = header + random.Random(serial).randbytes(size_bytes - len(header))
        return self.saves[size_bytes]

    def record_change(self, device: str, before: Collection[bytes], after: Collection[bytes]) -> None:
        """Record what a user did, given the files on the device before and after the change."""
        self.must_survive -= set(Counter(before) - Counter(after))
        for content in set(after) - set(before):
            self.must_survive.add(content)
            self.authors[content] = device
        self.deleted.update(Counter(file_numbers(before)) - Counter(file_numbers(after)))

    def record_paths(self, tree: Tree) -> None:
        for path, content in tree.items():
            if (number := file_number(content)) is not None:
                self.paths[number].add(path)

    def describe(self, number: int) -> str:
        return f"file {number} ({' or '.join(map(ascii, sorted(self.paths[number])))})"
