"""Chooses the *base* of a piece request: the bytes of another version that the missing chunks probably resemble.

A base is named by a manifest id and ranges, and never by content hashes, so the sender authorizes it like any request
for that version. A poor choice only costs bytes, because every received chunk is verified.

An *anchor* is an offset in a new file together with the offset of the same bytes in its old file. The ends of the files
and the unchanged chunks are anchors. Where every chunk has changed, a response that was large yields another one.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby, islice
from typing import Final, NamedTuple

from peer.home.records import GroupKey
from peer.manifest import FileEntry, Manifest
from peer.paths import conflict_original_path
from peer.storage.staging import Missing
from peer.storage.store import Store
from peer.swarm.deltas import base_bytes_max, read_base
from peer.swarm.messages import BASE_RANGES_MAX, Base, Range
from peer.swarm.pieces import merge_ranges
from trimaran.chunks import ChunkList

MARGIN_BYTES: Final = 128 << 10  # How far content may be from its estimated place in the old file.
ANCHOR_CHUNKS_MAX: Final = 32  # How far from the missing chunks an unchanged one is looked for.
SEARCH_BYTES_MAX: Final = 8 << 20  # How far from its estimated place received content is looked for.
SAMPLE_BYTES: Final = 64
SAMPLES: Final = 4
RENAME_PAGES_MAX: Final = 32
SKIPPED_REQUESTS_MAX: Final = 32
# Other members choose the paths, so this must not backtrack.
_VERSION_NUMBER: Final = re.compile(r"(?<![0-9a-f])[a-f]*+[0-9][0-9a-f]*")

type _Anchor = tuple[int, int]


class HeldBase(NamedTuple):
    """A base, and the bytes of each of its ranges. They stay in memory, so a response can always be decoded."""

    named: Base
    parts: list[memoryview]


@dataclass(eq=False)
class Bases:
    """The bases for one download. `choose` and `learn` block, and the other methods belong to the event loop."""

    _store: Store
    _group: GroupKey
    _old: Manifest
    _new: Manifest
    _read_seconds: float

    def __post_init__(self) -> None:
        self._misses: Counter[str] = Counter()  # By peer id: the consecutive bases that it has not used.
        self._skips: Counter[str] = Counter()  # By peer id: how many of the next requests get no base.
        self._learned: dict[bytes, tuple[_Anchor, ...]] = {}  # By the hash of the new file.

    def is_due(self, peer_id: str) -> bool:
        """Count a request, and return whether it should have a base."""
        self._skips[peer_id] -= 1
        return self._skips[peer_id] < 0

    def record(self, peer_id: str, *, is_used: bool) -> None:
        """Back off from a peer that ignores bases, lacks them, or finds them unrelated."""
        misses = self._misses[peer_id] = 0 if is_used else self._misses[peer_id] + 1
        self._skips[peer_id] = min(SKIPPED_REQUESTS_MAX, 2**misses // 8)

    def choose(self, missing: Sequence[Missing]) -> HeldBase | None:
        """Read the base for the missing chunks of a piece, if this device has any of it. Raises OSError."""
        wanted = (
            (self._old.start_of(number) + start, self._old.start_of(number) + end)
            for entry, items in groupby(missing, lambda item: item.entry)
            if (number := self._predecessor(entry)) is not None
            for start, end in self._ranges_in(self._old.files[number], entry, list(items))
        )
        ranges = list(dict.fromkeys(islice(wanted, BASE_RANGES_MAX)))
        parts = self._read(ranges, base_bytes_max(self._new))
        named = Base(self._old.id, [ranges[index] for index in parts])
        return HeldBase(named, list(parts.values())) if parts else None

    def learn(
        self, asked: Sequence[Missing], parts: Sequence[tuple[int, memoryview]], sent_bytes: int
    ) -> None:
        """If a response was larger than a delta should be, look for its bytes in their old file. Raises OSError."""
        data_bytes = sum(len(data) for _, data in parts)
        # What hardly compresses is rarely related, and searching it would slow down a fast link.
        if not data_bytes / 16 < sent_bytes < data_bytes * 3 / 4:
            return
        part_start, data = max(parts, key=lambda part: len(part[1]))
        item = next((item for item in asked if item.start == part_start), None)
        if item is None:
            return
        new, start = item.entry, item.chunk.offset
        data = data[: new.size_bytes - start]
        if len(data) < MARGIN_BYTES or (number := self._predecessor(new)) is None:
            return
        old, reach = self._old.files[number], min(SEARCH_BYTES_MAX, new.size_bytes // 16)
        guess = _interpolated(*self._anchors_around(old, new, start, ()), start)
        low, high = max(0, guess - reach), min(old.size_bytes, guess + len(data) + reach)
        old_start = self._old.start_of(number)
        window = b"".join(self._read([(old_start + low, old_start + high)], 4 * SEARCH_BYTES_MAX).values())
        for offset in range(0, len(data) - SAMPLE_BYTES, len(data) // SAMPLES):
            sample = data[offset : offset + SAMPLE_BYTES]
            if (at := window.find(sample)) >= 0 and window.find(sample, at + 1) < 0:
                learned = self._learned.get(new.file_hash, ())
                self._learned[new.file_hash] = (*learned, (start + offset, low + at))
                return

    def _read(self, ranges: Sequence[Range], bytes_max: int) -> dict[int, memoryview]:
        return read_base(self._store, self._group, self._old, ranges, bytes_max, self._read_seconds)

    def _predecessor(self, new: FileEntry) -> int | None:
        """Return the number of the old file with the same path, or else with the most similar one."""
        if (number := self._old.number_of(new.path)) is not None:
            return number
        path = next(filter(None, map(self._old_paths.get, _likenesses(new.path))), None)
        return None if path is None else self._old.number_of(path)

    @cached_property
    def _old_paths(self) -> dict[tuple[str, str], str]:
        """The paths in the old version's changed pages, by `_likenesses`."""
        pages = self._old.pages_not_in(self._new)[:RENAME_PAGES_MAX]
        paths = (file.path for page in pages for file in page.entries.files if file.size_bytes)
        return {key: path for path in paths for key in _likenesses(path)}

    def _ranges_in(self, old: FileEntry, new: FileEntry, missing: Sequence[Missing]) -> list[Range]:
        """Return the ranges of the old file that have probably turned into the missing chunks."""
        if old.size_bytes <= MARGIN_BYTES:
            return [(0, old.size_bytes)]
        (_, old_chunks), (_, chunks) = self._store.with_chunks(self._group, (old, new))
        if old_chunks is None or chunks is None:
            return []
        ranges = []
        for _, numbered in groupby(enumerate(missing), lambda pair: pair[1].number - pair[0]):
            run = [item for _, item in numbered]
            start, end = run[0].chunk.offset, run[-1].chunk.offset + run[-1].chunk.length
            unchanged = _unchanged_around(old_chunks, chunks, run[0].number, run[-1].number)
            before, after = self._anchors_around(old, new, start, unchanged)
            if after[1] < before[1]:  # Content has moved, so only the first anchor helps.
                after = new.size_bytes, old.size_bytes
            # The file may have grown or shrunk evenly, or only at its end.
            for low, high in (
                (_interpolated(before, after, start), _interpolated(before, after, end)),
                (start + before[1] - before[0], end + before[1] - before[0]),
            ):
                high = min(high, low + 2 * (end - start))
                ranges.append((max(before[1], low - MARGIN_BYTES), min(after[1], high + MARGIN_BYTES)))
        return merge_ranges(sorted((start, end) for start, end in ranges if start < end))

    def _anchors_around(
        self, old: FileEntry, new: FileEntry, offset: int, unchanged: Iterable[_Anchor]
    ) -> tuple[_Anchor, _Anchor]:
        anchors = [
            (0, 0),
            (new.size_bytes, old.size_bytes),
            *unchanged,
            *self._learned.get(new.file_hash, ()),
        ]
        return max(one for one in anchors if one[0] <= offset), min(one for one in anchors if one[0] > offset)


def _likenesses(path: str) -> Iterator[tuple[str, str]]:
    """Yield what a renamed file may have kept, most telling first. Many paths contain a version, a date or a hash."""
    folder, _, name = (conflict_original_path(path) or path).rpartition("/")
    folder = _VERSION_NUMBER.sub("", folder)
    yield folder, name
    yield folder, _VERSION_NUMBER.sub("/", name)
    yield "/", name


def _interpolated(before: _Anchor, after: _Anchor, offset: int) -> int:
    return before[1] + (offset - before[0]) * (after[1] - before[1]) // (after[0] - before[0])


def _unchanged_around(old: ChunkList, new: ChunkList, first: int, last: int) -> Iterator[_Anchor]:
    """Yield the end of the nearest unchanged chunk before `first`, and the start of the nearest one after `last`."""
    for numbers, is_before in ((range(first - 1, -1, -1), True), (range(last + 1, len(new)), False)):
        for number in numbers[:ANCHOR_CHUNKS_MAX]:
            chunk = new[number]
            if (same := old.find_near(chunk.digest, number * len(old) // len(new))) is not None:
                yield chunk.offset + is_before * chunk.length, same.offset + is_before * chunk.length
                break
