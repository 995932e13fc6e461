"""The reading of one version: gives readers the bytes of a range, and has a driver fetch the chunks that this peer lacks.

A reader takes one block after another from the store. After the first chunk that is absent, it *wants* that one, and
those in a window ahead of it. The driver fetches what all readers want into the cache, the nearest first. The window
moves only when the reader takes a block, and grows with what it has taken. `readings.py` opens and ends readings.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from peer.bitfield import mask_of
from peer.chunks import Chunk, ChunkList, is_hole
from peer.download import errors
from peer.download.download import DownloadContext
from peer.download.driver import DownloadDriver
from peer.errors import banned_error
from peer.manifest import FileEntry, Manifest
from peer.sharing.fetcher import Responders
from peer.storage.cache import CHUNK_BYTES_MIN
from peer.storage.staging import Missing, checked_chunks
from peer.storage.store import existing
from peer.strategy import events as ev
from peer.swarm.swarm import Swarm
from trimaran.errors import TrimaranError

WINDOW_BYTES_MIN: Final = 512 << 10
WINDOWS_BYTES_MAX: Final = 24 << 20  # of all readers together; less than the cache keeps in memory
WINDOW_SHARE: Final = 0.25  # of what was taken in order. So much is fetched in vain if the reader stops.
STEPS_PER_WINDOW: Final = 4  # about; each step of a window costs a call to a thread and to the database
BLOCK_BYTES_MAX: Final = 2 << 20
RESTING_MAX: Final = 16  # places at which a read has ended, and the next one may go on
LOOK_SECONDS: Final = 1.0  # a waiting reader looks again whether a download has brought its chunks
# Bytes that are not verified yet prolong the patience at this rate. So a slow link is no error, and a trickle is one.
SLOW_BYTES_PER_SECOND: Final = 8192.0


@dataclass(slots=True, eq=False)
class _Run:
    """One way of a reader through a file, which may take many calls. Offsets are within the file, unless a comment says otherwise."""

    number: int  # of the file in the manifest
    position: int
    taken_bytes: int = 0
    looked_until: int | None = None  # for chunks to want; None while no chunk was absent
    wanted: dict[int, Missing] = field(default_factory=dict)  # by their start in the joined files


class Reading:
    """The sink of its driver. For the event loop only."""

    is_missing_in_memory = True

    def __init__(
        self,
        context: DownloadContext,
        swarm: Swarm,
        manifest: Manifest,
        answered: Responders,
        count_readers: Callable[[], int],
        on_received: Callable[[int], None],
    ) -> None:
        self.swarm = swarm
        self.manifest = manifest
        self.answered = answered
        self.error: TrimaranError | None = None  # set by `end`
        self.used_at = time.monotonic()
        self.call_count = 0  # of reads that use it now; `readings.py` counts
        self._context = context
        self._count_readers = count_readers
        self._on_received = on_received
        self._driver: DownloadDriver | None = None
        self._runs: set[_Run] = set()
        self._resting: list[_Run] = []  # the oldest first
        self._missing: dict[int, dict[int, Missing]] = {}  # by piece and start
        self._arrived: deque[Missing] = deque()  # from the threads
        self._has_news = asyncio.Event()

    @property
    def name(self) -> str:
        """One under which the trackers list the version."""
        return next(iter(self.swarm.known_names), "")

    def end(self, error: TrimaranError) -> None:
        """Let the readers raise an error. Call `stop` next."""
        self.error = error
        self._wake_readers()

    async def stop(self) -> None:
        if self._driver is not None:
            await self._context.drivers.stop(self._driver)

    def check(self) -> None:
        if self.error is not None:
            raise self.error.with_traceback(None)

    # --- readers --------------------------------------------------------------------------------

    async def read(
        self, number: int, chunks: ChunkList, start: int, end: int, *, reads_whole_range: bool
    ) -> AsyncGenerator[memoryview]:
        """Yield a range of a file, which is not empty and lies within it. Raises TrimaranError, and OSError."""
        resting = (each for each in self._resting if (each.number, each.position) == (number, start))
        if (run := next(resting, None)) is not None:
            self._resting.remove(run)
        run = run or _Run(number, start)
        self._runs.add(run)
        # Only a reader that goes on where it was gets more than it has asked for.
        last = chunks.size_bytes if run.taken_bytes else end
        # Who names an end will take all up to it. A browser asks for the rest of a video, and takes little.
        sure_end = end if end < chunks.size_bytes else 0
        try:
            while run.position < end:
                window_bytes = max(int(WINDOW_SHARE * run.taken_bytes), sure_end - run.position)
                if reads_whole_range:  # unless `head` ends it; so the window only doubles
                    window_bytes = max(window_bytes, min(run.position - start, end - run.position))
                share_bytes = WINDOWS_BYTES_MAX // self._count_readers()
                window_bytes = max(WINDOW_BYTES_MIN, min(window_bytes, share_bytes))
                block_end = min(end, run.position + min(window_bytes // 2, BLOCK_BYTES_MAX))
                block = [chunks[each] for each in chunks.covering(run.position, block_end)]
                data = await self._read_some(run, chunks, block, min(last, run.position + window_bytes))
                taken = range(block[0].offset, block[0].offset + len(data))
                data = data[run.position - taken.start : end - taken.start]
                self.check()
                run.position += len(data)
                run.taken_bytes += len(data)
                yield data
        finally:
            if run.position == end < chunks.size_bytes:
                self._resting.append(run)
            else:
                self._runs.remove(run)
            if len(self._resting) > RESTING_MAX:
                self._runs.remove(self._resting.pop(0))
            self._tell_driver()

    async def _read_some(
        self, run: _Run, chunks: ChunkList, block: list[Chunk], window_end: int
    ) -> memoryview:
        """Return the first chunks of a block, at least one."""
        entry, first = (
            self.manifest.files[run.number],
            self.manifest.starts[run.number] + block[0].offset,
        )
        moved_at, received_bytes = time.monotonic(), self._received_bytes
        if run.looked_until is not None:
            await self._want(run, chunks, [], window_end)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_SECONDS):
                    while first in run.wanted and self.error is None:
                        await self._has_news.wait()
            self.check()
            if data := self._context.store.cache.in_memory(self.swarm.group, block):
                return data
            data = _buffer_for(block)
            if not (absent := await asyncio.to_thread(self._read_here, entry, block, data)):
                return data
            await self._want(run, chunks, absent, window_end)
            if absent[0] != block[0]:
                return data[: absent[0].offset - block[0].offset]
            # It also moves while the peers that have its chunk are busy with those of other readers.
            if self._received_bytes > received_bytes and self._is_offered(first):
                moved_at, received_bytes = time.monotonic(), self._received_bytes
            self._check_patience(time.monotonic() - moved_at)

    async def _want(self, run: _Run, chunks: ChunkList, absent: list[Chunk], window_end: int) -> None:
        """Want the absent chunks of the present block, and those up to the end of the window."""
        entry, origin = self.manifest.files[run.number], self.manifest.starts[run.number]
        piece_bytes = self.manifest.piece_bytes
        if window_end - run.position > 2 * piece_bytes and window_end < entry.size_bytes:
            window_end -= (origin + window_end) % piece_bytes  # so that a piece takes one request
        looked_until = max(run.looked_until or 0, run.position)
        step_bytes = window_end - looked_until
        if not absent and (step_bytes <= 0 or looked_until - run.position > STEPS_PER_WINDOW * step_bytes):
            return
        run.looked_until = max(looked_until, window_end)
        if looked_until < window_end:
            absent = absent + await asyncio.to_thread(
                self._find_absent, entry, chunks, looked_until, window_end
            )
        passed = origin + chunks[chunks.covering(run.position, run.position + 1)[0]].offset
        run.wanted = {start: each for start, each in run.wanted.items() if start >= passed}
        for chunk in absent:
            if not self._context.store.cache.has(self.swarm.group, chunk):  # it may have arrived meanwhile
                number = chunks.covering(chunk.offset, chunk.offset + 1)[0]
                run.wanted[origin + chunk.offset] = Missing(origin + chunk.offset, entry, number, chunk)
        self._tell_driver()

    @property
    def _received_bytes(self) -> int:
        return self._driver.received_bytes if self._driver is not None else 0

    def _is_offered(self, start: int) -> bool:
        driver = self._driver
        return driver is not None and driver.scheduler.picker.copies(start // driver.piece_bytes) > 0

    def _check_patience(self, waited_seconds: float) -> None:
        context, driver, group = self._context, self._driver, self.swarm.group.name
        if context.authorizer.is_banned(group, context.peer_id):
            raise banned_error(group, context.peer_id)
        if driver is None:
            return
        if driver.done.done():
            driver.done.result()
        own_limit = context.download_limiter.bytes_per_second
        slowest = min(SLOW_BYTES_PER_SECOND, own_limit / 4) if own_limit else SLOW_BYTES_PER_SECOND
        arriving_bytes = sum(each.received_bytes for each in driver.scheduler.requests)
        if waited_seconds > context.timings.give_up_seconds + arriving_bytes / slowest:
            reason = driver.wait_message or "the peers that have these bytes are stalled or too slow"
            raise errors.not_readable(group, self.name, reason)

    def _wake_readers(self) -> None:
        self._has_news.set()
        self._has_news = asyncio.Event()

    # --- what this peer has; these block --------------------------------------------------------

    def _read_here(self, entry: FileEntry, chunks: list[Chunk], buffer: memoryview | None) -> list[Chunk]:
        """Read chunks into a buffer of zeros that begins with the first. Return the absent ones.

        Without a buffer, only find these out; the caller has looked into the cache.
        """
        store, group, base = self._context.store, self.swarm.group, chunks[0].offset
        left: Sequence[Chunk] = [each for each in chunks if not is_hole(each, entry.size_bytes)]
        if left and buffer is not None:
            left = store.cache.read(group, left, buffer[left[0].offset - base :])
        if left and (places := existing(store.places(group, [entry.file_hash]).get(entry.file_hash, ()))):
            if buffer is None:
                buffer = _buffer_for(chunks)
            left = store.read(places, left, buffer[left[0].offset - base :], may_lack=True)
        absent = dict.fromkeys(left)
        for chunk, data in store.read_from_others(group, entry.file_hash, left):
            if buffer is not None:
                buffer[chunk.offset - base : chunk.offset - base + chunk.length] = data
            del absent[chunk]
        return list(absent)

    def _find_absent(self, entry: FileEntry, chunks: ChunkList, start: int, end: int) -> list[Chunk]:
        cache, absent = self._context.store.cache, []
        for at in range(start, end, 2 * BLOCK_BYTES_MAX):
            listed = (chunks[each] for each in chunks.beginning_in(at, min(end, at + 2 * BLOCK_BYTES_MAX)))
            if block := [each for each in listed if not cache.has(self.swarm.group, each)]:
                absent += self._read_here(entry, block, None)
        return absent

    # --- the driver -----------------------------------------------------------------------------

    def _tell_driver(self) -> None:
        """Tell it which pieces are wanted now. The first wanted chunk starts it."""
        distances: dict[int, int] = {}
        missing: dict[int, dict[int, Missing]] = {}
        for run in self._runs:
            for start, each in run.wanted.items():
                index, distance = start // self.manifest.piece_bytes, each.chunk.offset - run.position
                missing.setdefault(index, {})[start] = each
                distances[index] = min(distance, distances.get(index, distance))
        self._missing = missing
        if self.error is not None or (self._driver is None and not missing):
            return
        drivers = self._context.drivers
        if self._driver is None:
            needed = mask_of(missing), self.swarm.all_pieces
            self._driver = drivers.start(self.swarm, self, needed, {}, self.answered, self._on_answer)
        self._driver.feed(ev.Wanted(tuple(sorted(distances, key=distances.__getitem__))))
        drivers.hold(self._driver, is_held=not missing)

    def _on_answer(self, _index: int, _is_complete: bool) -> None:
        while self._arrived:
            arrived = self._arrived.popleft()
            self._on_received(arrived.chunk.length)
            for run in self._runs:
                run.wanted.pop(arrived.start, None)
        self._tell_driver()
        self._wake_readers()

    def missing_in(self, index: int) -> list[Missing]:
        return [each for _, each in sorted(self._missing.get(index, {}).items())]

    def receive(
        self, index: int, parts: Sequence[tuple[int, memoryview]], asked: list[Missing] | None = None
    ) -> tuple[int, bool]:
        found, is_complete = checked_chunks(asked or (), parts)
        size_bytes = sum(each.chunk.length for each, _ in found)
        if found:
            # The answer itself is kept if it is just these chunks. A copy would cost more than their hashes.
            (first, data), last = found[0], found[-1][0]
            is_one_run = last.start + last.chunk.length - first.start == size_bytes <= len(data)
            if not is_one_run or len(memoryview(data.obj)) > size_bytes + CHUNK_BYTES_MIN:
                data = memoryview(b"".join(part[: each.chunk.length] for each, part in found))
            self._context.store.cache.put(
                self.swarm.key, [each.chunk for each, _ in found], data[:size_bytes]
            )
            self._arrived.extend([each for each, _ in found])
        return size_bytes, is_complete

    def sync(self) -> None:
        """The cache need not survive a power failure."""


def _buffer_for(chunks: Sequence[Chunk]) -> memoryview:
    return memoryview(bytearray(chunks[-1].offset + chunks[-1].length - chunks[0].offset))
