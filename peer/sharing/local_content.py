"""Answers a `HoldingsBody`: how much of some files and manifests this device may have.

Other devices conclude from the answers that content is gone, so in doubt the device has it. Unlike in `Verifier`, every
copy that the device would serve counts, and an unmodified one is not read. A modified file is read from its end, where
nearly every kind of edit shows.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Container, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass

from peer.home.records import GroupKey
from peer.manifest import FileEntry
from peer.storage.rows import ContentLocation, FileStatus
from peer.storage.store import Store
from peer.swarm.messages import Holdings, HoldingsBody
from peer.swarm.swarm import Swarms
from trimaran.chunks import ChunkListError, buffer_for, is_hole
from trimaran.tasks import finish_in_thread


async def _nothing_unsettled(_group: GroupKey, _share_id: int, _file_hashes: Set[bytes]) -> Set[bytes]:
    return frozenset()


@dataclass(eq=False)
class LocalContent:
    """Use only from the event loop."""

    _store: Store
    _swarms: Swarms
    _seconds_max: float  # How long one answer may read modified files.

    def __post_init__(self) -> None:
        # Each returns whether a version of a share is being published, and may not be offered yet.
        self.is_publishing: list[Callable[[GroupKey, int], bool]] = []
        # Returns those of the files that a share's working copies may have, although the index does not say so.
        self.unsettled_files: Callable[[GroupKey, int, Set[bytes]], Awaitable[Set[bytes]]] = (
            _nothing_unsettled
        )
        self._lock = asyncio.Lock()

    async def answer(self, group: GroupKey, asked: HoldingsBody) -> Holdings:
        """Raises OSError."""
        if any(is_publishing(group, asked.share_id) for is_publishing in self.is_publishing):
            return Holdings([0] * len(asked.files), [True] * len(asked.manifest_ids))
        swarms = [self._swarms.get((group, manifest_id)) for manifest_id in asked.manifest_ids]
        manifests = [swarm is not None and bool(swarm.names) for swarm in swarms]
        async with self._lock:  # Requests take at most one thread.
            unsettled = await self.unsettled_files(group, asked.share_id, {file[0] for file in asked.files})
            return Holdings(await finish_in_thread(self._starts, group, asked, unsettled), manifests)

    def _starts(self, group: GroupKey, asked: HoldingsBody, unsettled: Container[bytes]) -> list[int]:
        """Blocks."""
        deadline, store = time.monotonic() + self._seconds_max, self._store
        files = [FileEntry("", size_bytes, file_hash) for file_hash, size_bytes, _ in asked.files]
        places = store.locations(group, files)
        # A replica whose disk is unmounted has no locations to read from.
        replica = store.replicas.get(group)
        stored = (
            dict(replica.locate([file.file_hash for file in files], for_reading=False)) if replica else {}
        )
        starts = []
        for file, (file_hash, _, end) in zip(files, asked.files, strict=True):
            copies = places.get(file_hash, [])
            is_unmodified = any(place.status is FileStatus.UNCHANGED for place in copies)
            if is_unmodified or file_hash in stored or file_hash in unsettled:
                starts.append(0)
            else:
                starts.append(self._start_of_run(group, file, end, copies, deadline) if copies else end)
        return starts

    def _start_of_run(
        self, group: GroupKey, file: FileEntry, end: int, places: Sequence[ContentLocation], deadline: float
    ) -> int:
        """Return the offset from which modified copies have all chunks up to `end`. Blocks.

        After the deadline, only one chunk is read, and the asker continues from there.
        """
        chunks = None
        with suppress(ChunkListError):
            chunks = self._store.chunks(group, file.file_hash, file.size_bytes)
        if chunks is None:
            return end
        for number in reversed(chunks.starting_in(0, end)):
            chunk = chunks[number]
            if is_hole(chunk, file.size_bytes):
                continue
            if self._store.read(places, [chunk], buffer_for([chunk]), may_lack=True):
                return min(end, chunk.offset + chunk.length)
            if time.monotonic() >= deadline:
                return chunk.offset
        return 0
