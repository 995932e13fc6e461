"""Reads the *base* of a piece request: bytes of another version, against which the response may be compressed.

Both peers read it in the same way. The caller must have authorized the requester for that version. The functions block.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from peer.home.records import GroupKey
from peer.manifest import Manifest
from peer.storage.rows import FileStatus
from peer.storage.store import LastTree, Store
from peer.swarm.messages import Range
from trimaran.chunks import buffer_for

BASE_BYTES_MAX: Final = 8 << 20  # The window of a zstd frame.


def base_bytes_max(manifest: Manifest) -> int:
    """Return how much a peer reads at most for the base of one piece of this version."""
    return min(BASE_BYTES_MAX, 2 * manifest.piece_bytes + (1 << 20))


def read_base(
    store: Store, group: GroupKey, old: Manifest, ranges: Sequence[Range], bytes_max: int, seconds_max: float
) -> dict[int, memoryview]:
    """Return the verified bytes of the ranges that this device has, by their index. Raises OSError as `Store.read` does.

    A range must lie within one file. Whole chunks are read, and count towards `bytes_max`.
    """
    deadline = time.monotonic() + seconds_max
    found = [
        (index, start - file_start, end - file_start, entry)
        for index, (start, end) in enumerate(ranges)
        if start < end <= old.size_bytes and time.monotonic() < deadline
        for _, file_start, entry in old.files_in(start, start + 1)
        if end - file_start <= entry.size_bytes
    ]
    entries = [entry for *_, entry in found]
    places, parts = store.locations(group, entries), {}
    with LastTree() as folders:
        for (index, start, end, entry), (_, chunk_list) in zip(
            found, store.with_chunks(group, entries), strict=True
        ):
            if time.monotonic() >= deadline:
                break
            if chunk_list is None or end - start > bytes_max or not places.get(entry.file_hash):
                continue
            chunks = [chunk_list[number] for number in chunk_list.covering(start, end)]
            if (read_bytes := sum(chunk.length for chunk in chunks)) > bytes_max:
                continue
            bytes_max -= read_bytes
            buffer, offset = buffer_for(chunks), chunks[0].offset
            # A base is optional, so a failed read must not have the file checked. Another program may just have it open.
            hints = [replace(place, status=FileStatus.CHANGED) for place in places[entry.file_hash]]
            if not store.read(hints, chunks, buffer, folders, may_lack=True):
                parts[index] = buffer[start - offset : end - offset]
    return parts
