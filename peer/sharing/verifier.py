"""Verifies that this device's disk has some files now, for a device that is about to discard them.

Only *persistent* copies count: unchanged files of working copies, and the objects of a replica. The trash, the history
store and the version cache evict files without asking anyone. The index only says where to look: every chunk is read
from the disk and hashed.

Two devices may discard the same file at once, and each must not rely on the other. A device therefore stops vouching
for a file *before* it asks for it, until it has deleted the file or given up. Every confirmation then comes from a
device that had not begun to discard the file when it was asked, so no chain of confirmations can form a cycle.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Collection, Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from peer.home.records import GroupKey
from peer.storage.rows import ContentLocation, Signature
from peer.storage.store import NO_RESOURCES, LastTree, Store, has_chunk
from peer.swarm.messages import FileRef, Verified, VerifyBody
from trimaran.chunks import ChunkListError
from trimaran.system.durable_files import drop_cache
from trimaran.system.files import file_status
from trimaran.tasks import assert_on_event_loop

_LOCATIONS_MAX: Final = 4  # The most copies of one file that are tried.


class Verifier:
    def __init__(self, store: Store) -> None:
        self._store = store
        # The group and the file hashes of each running `discarding` block. Threads read this, so it is only replaced.
        self._discarded: tuple[tuple[GroupKey, Collection[bytes]], ...] = ()

    @contextmanager
    def discarding(self, group: GroupKey, file_hashes: Collection[bytes]) -> Iterator[None]:
        """Vouch for none of these files inside the block."""
        assert_on_event_loop()
        entry = group, file_hashes
        self._discarded += (entry,)
        try:
            yield
        finally:
            self._discarded = tuple(other for other in self._discarded if other is not entry)

    def verify(self, group: GroupKey, asked: VerifyBody, seconds_max: float) -> Verified:
        """Verify the files in order, for about `seconds_max`, but at least one chunk. Blocks. Raises OSError."""
        deadline = time.monotonic() + seconds_max
        # This precedes the lookup, so that a file which has left the list is also gone from the index and the disk.
        discarded = [file_hashes for key, file_hashes in self._discarded if key == group]
        wanted = {
            file_hash
            for file_hash, _ in asked.files
            if not any(file_hash in file_hashes for file_hashes in discarded)
        }
        places = self._store.persistent_locations(group, wanted)
        intact: list[bool] = []
        with LastTree() as folders:
            for file in asked.files:
                file_hash, size_bytes = file
                start = 0 if intact else asked.offset
                copies = places.get(file_hash, ())
                end = self._verify_file(group, file, copies, asked.originals, start, deadline, folders)
                if end is not None and end < size_bytes:
                    return Verified(intact, end)
                intact.append(end is not None)
                if time.monotonic() >= deadline:
                    break
        return Verified(intact, 0)

    def _verify_file(
        self,
        group: GroupKey,
        file: FileRef,
        places: Sequence[ContentLocation],
        originals: Container[tuple[int, int]],
        start: int,
        deadline: float,
        folders: LastTree,
    ) -> int | None:
        """Return the offset up to which a copy is intact from `start` on, or None if each copy is damaged or missing."""
        file_hash, size_bytes = file
        # A false size must not cast doubt on the real file.
        places = [place for place in places if place.size_bytes == size_bytes][:_LOCATIONS_MAX]
        chunks = None
        with suppress(ChunkListError):
            chunks = self._store.chunks(group, file_hash, size_bytes) if places else None
        if chunks is None:
            return None
        for place in places:
            try:
                with self._store.open(place, folders) as descriptor:
                    found = Signature.from_stat(file_status(descriptor))
                    if (found.inode, found.mtime_ns) in originals:
                        continue  # This is the caller's own file, and not a copy.
                    if found.size_bytes != size_bytes:
                        raise OSError(errno.EIO, "its size has changed")
                    if not start:
                        drop_cache(descriptor)
                    for number in chunks.starting_in(start, size_bytes):
                        chunk = chunks[number]
                        if not has_chunk(descriptor, chunk, size_bytes):
                            raise OSError(errno.EIO, "its content has changed")
                        if time.monotonic() >= deadline:
                            return chunk.offset + chunk.length
                    return size_bytes
            except OSError as error:
                if error.errno in NO_RESOURCES:
                    raise
                self._store.mark_suspect(place)
        return None
