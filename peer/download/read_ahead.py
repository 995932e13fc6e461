"""Predicts which files of a version a program reads next, so that many small files share one round trip.

Two orders are recognized: that of the paths, and counting, as in `c/9`, `c/10` or `0.9`, `1.0`. Like the read-ahead
of an operating system, the window opens after a few files were read in such an order, and grows with the bytes that
were. A program that reads single or scattered files, or small parts of files, gets none. This module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from peer.caches import evict_oldest
from peer.manifest import Manifest
from peer.storage.cache import CHUNK_BYTES_MIN

AHEAD_BYTES_MIN: Final = 512 << 10
AHEAD_BYTES_MAX: Final = 8 << 20  # This much is wasted at most if the program stops.
GROWTH: Final = 4  # The window as a multiple of the bytes that were read in order.
FILES_IN_ORDER_MIN: Final = 2  # The files that must have followed another before the window opens.
FILE_BYTES_MAX: Final = 2 << 20  # Beside a larger file's transfer, a round trip matters little.
REMEMBERED_MAX: Final = 4 * AHEAD_BYTES_MAX // CHUNK_BYTES_MIN
RECENT_MAX: Final = 32  # Threads read neighbouring files in any order, so several count as the latest.
_NUMBER: Final = re.compile(r"[0-9]+")
_NUMBERS_MAX: Final = 6  # Only the last numbers of a path are tried, because other members choose the paths.

type _Order = Callable[[Manifest, int], int | None]  # Returns the number of the file after a file.


class FilePart(NamedTuple):
    """The bytes [start, end) of the file at index `number` of a manifest."""

    number: int
    start: int
    end: int


def charged_bytes(size_bytes: int) -> int:
    """Return how much of a window a range takes. The minimum bounds the number of files in a window."""
    return max(size_bytes, CHUNK_BYTES_MIN)


@dataclass(eq=False)
class ReadAhead:
    """Follows the reads of one version by all programs."""

    _manifest: Manifest

    def __post_init__(self) -> None:
        self._read_bytes: dict[int, int] = {}  # How much of each recent file was read, by its number.
        self._following: dict[int, _Order] = {}  # The successors of the recent files.
        self._predicted: dict[int, _Order] = {}  # The unread files that `note_read` has returned.
        self._files_in_order = self._bytes_in_order = 0
        self._due_bytes = 0  # The window advances when `_bytes_in_order` reaches this.

    def note_read(self, part: FilePart) -> list[FilePart]:
        """Record a read, and return the files to fetch now, in their expected order."""
        number, size_bytes = part.number, self._manifest.files[part.number].size_bytes
        before = self._read_bytes.get(number, 0)
        self._read_bytes[number] = after = before + part.end - part.start
        evict_oldest(self._read_bytes, RECENT_MAX)
        if size_bytes > FILE_BYTES_MAX or not before < size_bytes / 2 <= after:
            return []  # A file counts once, when half of it has been read.
        was_predicted = number in self._predicted
        order = self._predicted.pop(number, None) or self._following.get(number)
        for candidate in (_next_by_path, _next_by_count):
            if (successor := candidate(self._manifest, number)) is not None:
                self._following[successor] = candidate
        evict_oldest(self._following, 2 * RECENT_MAX)
        if order is None:
            self._files_in_order //= 2
            self._bytes_in_order //= 2
            return []
        self._files_in_order += 1
        self._bytes_in_order += charged_bytes(size_bytes)
        is_due = self._bytes_in_order >= self._due_bytes or not was_predicted
        return self._advance(number, order) if is_due and self._files_in_order >= FILES_IN_ORDER_MIN else []

    def _advance(self, number: int, order: _Order) -> list[FilePart]:
        """Move the window to follow a file, and return the files that are new in it."""
        left_bytes = max(AHEAD_BYTES_MIN, min(GROWTH * self._bytes_in_order, AHEAD_BYTES_MAX))
        self._due_bytes = self._bytes_in_order + left_bytes // 4
        parts = []
        while left_bytes > 0 and (successor := order(self._manifest, number)) is not None:
            number, size_bytes = successor, self._manifest.files[successor].size_bytes
            left_bytes -= charged_bytes(size_bytes)
            if size_bytes <= FILE_BYTES_MAX and number not in self._predicted:
                self._predicted[number] = order
                parts.append(FilePart(number, 0, size_bytes))
        evict_oldest(self._predicted, REMEMBERED_MAX)
        return parts


def _next_by_path(manifest: Manifest, number: int) -> int | None:
    return number + 1 if number + 1 < len(manifest.files) else None


def _next_by_count(manifest: Manifest, number: int) -> int | None:
    """Count like an odometer: raise the last number in the path that can be raised, and reset the later ones."""
    path = manifest.files[number].path
    for match in reversed(list(_NUMBER.finditer(path))[-_NUMBERS_MAX:]):
        raised, rest = (
            path[: match.start()] + str(int(match[0]) + 1).zfill(len(match[0])),
            path[match.end() :],
        )
        for candidate in dict.fromkeys((_NUMBER.sub("0", rest), _NUMBER.sub("1", rest), rest)):
            if (found := manifest.number_of(raised + candidate)) is not None:
                return found
    return None
