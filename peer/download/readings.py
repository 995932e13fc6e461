"""Range reads of versions that are not downloaded, as for `cat`, `Client.open` and previews.

A `Reading` fetches the chunks of one version into the read cache, which is private to this peer. The chunks stay
cached after the reading has closed, but are dropped at once if the user loses access to the version, or it leaves
the history.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Container, Coroutine, Hashable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from cluster.client.errors import TrackerError
from peer.caches import evict_oldest
from peer.download import errors
from peer.download.drivers import Drivers
from peer.download.read_ahead import FilePart
from peer.download.reading import Reading
from peer.errors import is_rejection, translate_tracker_error
from peer.home.records import GroupKey
from peer.manifest import Manifest, ManifestError
from peer.sharing.fetcher import Fetcher, FetchRequest, Responders
from peer.sharing.gone import failing_if_gone
from peer.sharing.offers import Offers
from peer.storage.store import Store
from peer.storage.withdrawn import WithdrawnContent
from peer.strategy.bandwidth import DisplayRate
from peer.swarm.swarm import SwarmKey
from peer.tracker.agent import TrackerAgent
from peer.tracker.group_view import GroupView
from trimaran.chunks import SMALL_BYTES_MAX, ChunkList, ChunkListError
from trimaran.errors import DeniedError, TrimaranError, UnfinishedError
from trimaran.reports import Entry
from trimaran.tasks import TaskSet

READERS_MAX: Final = 128  # Concurrent calls of `read`.
READINGS_MAX: Final = 16  # Open readings. More stay open only while they are in use.
VERSIONS_MAX: Final = 1024  # Versions with chunks in the cache.
SHARES_MAX: Final = 16  # Shares that are remembered for one manifest. The oldest is dropped first.
IDLE_SECONDS: Final = 30.0  # After this time without a call, a reading closes its connections.
REPEATED_WAIT_SECONDS: Final = 5.0  # For a read while nothing has arrived since another one timed out.
UNUSED_SECONDS: Final = 86_400.0  # After this time without a call, a version leaves the cache.
TIDY_SECONDS: Final = 5.0  # The interval between calls of `tidy`.


class Span(NamedTuple):
    """The bytes [start, end) of a file. `end` may be past the end of the file."""

    entry: Entry
    start: int
    end: int


@dataclass(slots=True)
class _CachedVersion:
    """A version that is being read, or has chunks in the read cache."""

    names: dict[int, str] = field(default_factory=dict)  # The names of the shares it was read from, by id.
    # The files that were read, whose chunk lists must stay in the home.
    file_hashes: set[bytes] = field(default_factory=set)
    used_at: float = 0.0  # On the monotonic clock. It is set when the reading closes.


@dataclass(eq=False)
class Readings:
    """All readings of this peer. Use only from the event loop."""

    _agent: TrackerAgent
    _store: Store
    _offers: Offers
    _fetcher: Fetcher
    _drivers: Drivers
    _tasks: TaskSet

    def __post_init__(self) -> None:
        self.received_bytes = 0  # The verified bytes that other peers have sent for reads.
        self._rate = DisplayRate()
        self._open: dict[SwarmKey, Reading] = {}
        self._cached: dict[SwarmKey, _CachedVersion] = {}  # Every key of `_open` is also in here.
        self._reader_count = 0
        self._given_up_at: dict[SwarmKey, float] = {}  # When a read last timed out, until bytes arrive.
        self._shared_tasks: dict[Hashable, asyncio.Task[None]] = {}  # The shared work of `_once`.
        self._closing = TaskSet()
        self._error: TrimaranError | None = None  # Set by `stop`. Every later read raises it.
        self._agent.views.subscribe(self._view_changed)

    def bytes_per_second(self) -> int:
        return self._rate.bytes_per_second(time.monotonic())

    def cached_content(self) -> tuple[set[str], set[bytes]]:
        """Return the manifest ids and file hashes of what is being read or is cached."""
        manifest_ids = {manifest_id for _, manifest_id in self._cached}
        file_hashes = {file_hash for cached in self._cached.values() for file_hash in cached.file_hashes}
        return manifest_ids, file_hashes

    def _count(self, key: SwarmKey, size_bytes: int) -> None:
        self._given_up_at.pop(key, None)
        self.received_bytes += size_bytes
        self._rate.add(size_bytes, time.monotonic())

    # --- reading --------------------------------------------------------------------------------

    async def read(
        self, span: Span, *, reads_whole_range: bool, upcoming: Sequence[Span] | None, answered: Responders
    ) -> AsyncGenerator[memoryview]:
        """Yield the bytes of a span in blocks. Raises `TrimaranError` and `OSError`.

        `reads_whole_range` says that the caller intends to consume the whole range, so more is read ahead.
        `upcoming` are spans of the same version to prefetch. With None, they are predicted. `answered` has the peers
        to ask first, if this is the first read of the version.
        """
        entry, start, end = span
        if self._reader_count >= READERS_MAX:
            raise UnfinishedError(
                f"The daemon is already serving {READERS_MAX} reads.",
                code="busy",
                hint="Try again when one of them has finished.",
            )
        self._reader_count += 1
        try:
            async with self.opened(entry, answered) as reading:
                key = reading.swarm.key
                if (number := reading.manifest.number_of(entry.path)) is None:
                    raise errors.no_such_file(entry)
                if (file := reading.manifest.files[number]).size_bytes != entry.size_bytes:
                    raise ManifestError("its size differs from the group's listing")
                withdrawn = self._store.withdrawn_from(key[0], entry.file_id)
                if withdrawn.is_enforced and await asyncio.to_thread(
                    withdrawn.blocks, file.file_hash, file.size_bytes
                ):
                    raise errors.BlockedFileError(entry, entry.path)
                name, end = self._name_of(key, entry) or reading.name, min(end, file.size_bytes)
                if upcoming is None:
                    ahead = reading.read_ahead.note_read(FilePart(number, min(start, end), end))
                else:
                    ahead = _parts_of(reading.manifest, upcoming)
                if ahead and (unlisted := await reading.prefetch(ahead, withdrawn)):
                    reading.check()
                    self._prefetch_with_lists(key, reading, name, unlisted, withdrawn)
                if start < end:
                    chunks = await self._chunks(key, reading, number, name)
                    async with aclosing(
                        reading.read(number, chunks, start, end, reads_whole_range=reads_whole_range)
                    ) as blocks:
                        async for block in blocks:
                            yield block
        finally:
            self._reader_count -= 1

    @asynccontextmanager
    async def opened(self, entry: Entry, answered: Responders) -> AsyncIterator[Reading]:
        """Yield the reading of an entry's version, even if its share was renamed. Raises `TrimaranError` and `OSError`."""
        key, reading = (GroupKey(entry.group, entry.group_id), entry.manifest_id), None
        try:
            is_named = self._name_of(key, entry) is not None
            # This is a loop because the reading may be closed again before this task resumes.
            while not is_named or key not in self._open:
                await self._once((key, entry.name), lambda: self._begin(key, entry, answered))
                is_named = True
            reading = self._open[key]
            reading.call_count += 1
            self.check_access(key[0])
            yield reading
        except (ManifestError, ChunkListError) as error:
            raise errors.bad_manifest(entry, error) from error
        except UnfinishedError:
            self._given_up_at[key] = time.monotonic()
            evict_oldest(self._given_up_at, VERSIONS_MAX)
            raise
        finally:
            if reading is not None:
                reading.call_count -= 1
                reading.used_at = time.monotonic()

    def _patience_seconds(self, key: SwarmKey) -> float:
        """Return how long a read waits for a version. A program that walks a mount must not wait in full for each file."""
        seconds = self._agent.timings.give_up_seconds
        has_given_up = key in self._given_up_at and time.monotonic() - self._given_up_at[key] < IDLE_SECONDS
        return min(seconds, REPEATED_WAIT_SECONDS) if has_given_up else seconds

    def _prefetch_with_lists(
        self, key: SwarmKey, reading: Reading, name: str, parts: list[FilePart], withdrawn: WithdrawnContent
    ) -> None:
        """Fetch the chunk lists of some files together in the background, and then prefetch their parts."""

        async def prefetch() -> None:
            # A reader that needs one of the files tries again, and reports the error.
            with suppress(TrimaranError, ChunkListError, OSError):
                request = self._request_for(key, reading, name, patience_seconds=0)
                await self._fetcher.chunk_lists(
                    request, reading.manifest, sorted({part.number for part in parts})
                )
                await reading.prefetch(parts, withdrawn)

        self._start_shared(object(), prefetch())

    def _request_for(
        self, key: SwarmKey, reading: Reading, name: str, patience_seconds: float
    ) -> FetchRequest:
        return FetchRequest(
            key[0], name, key[1], lambda *_: reading.check(), patience_seconds, answered=reading.answered
        )

    def _start_shared(self, key: Hashable, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._shared_tasks[key] = self._tasks.start(work)
        task.add_done_callback(lambda done: self._forget_task(key, done))
        return task

    async def _once(self, key: Hashable, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work`, or wait for the running work with the same key. Every caller gets its error."""
        if self._error is None:
            if (task := self._shared_tasks.get(key)) is None or task.done():
                task = self._start_shared(key, work())
            await asyncio.wait({task})
            if self._error is None:
                return task.result()
        raise self._error.with_traceback(None)

    def _forget_task(self, key: Hashable, task: asyncio.Task[None]) -> None:
        if self._shared_tasks.get(key) is task:
            del self._shared_tasks[key]
        if not task.cancelled():
            task.exception()  # Retrieve the error, because all callers may have left.

    def _name_of(self, key: SwarmKey, entry: Entry) -> str | None:
        """Return the current name of an entry's share, or None if it is not known to list the version."""
        cached = self._cached.get(key)
        return None if cached is None else cached.names.get(entry.file_id)

    async def _begin(self, key: SwarmKey, entry: Entry, answered: Responders) -> None:
        """Open the reading of a version, or add a share to it. Shares with the same manifest use one reading."""
        (group, manifest_id), share_id = key, entry.file_id
        if (name := self._name_of(key, entry)) is None:
            await self.ensure_token(group.name)
            self.check_access(group)
            share_id, name = await self._find_share(key, entry)
        request = FetchRequest(
            group,
            name,
            manifest_id,
            lambda *_: self.check_access(group),
            self._patience_seconds(key),
            answered=answered,
        )
        manifest = await self._fetcher.manifest(request)
        await self._offers.withdrawn_content(group, share_id)
        self.check_access(group)
        cached = self._cached.setdefault(key, _CachedVersion())
        cached.names[share_id] = name
        evict_oldest(cached.names, SHARES_MAX)
        if key not in self._open:
            self._close_idle(READINGS_MAX - 1)
            swarm = self._offers.swarm_of(key, manifest.pieces)
            swarm.read_names = cached.names.values()  # A live view, which follows renames.
            self._open[key] = Reading(
                self._store,
                self._drivers,
                self._fetcher.gone,
                partial(self._patience_seconds, key),
                swarm,
                manifest,
                request.answered,
                lambda: self._reader_count,
                partial(self._count, key),
            )
        self._agent.views.track(group, share_id)
        # The version may have been withdrawn while its manifest was being fetched.
        self._view_changed(self._agent.views.get(group), [share_id])
        if key not in self._open:
            raise errors.version_gone(group.name, name)

    async def ensure_token(self, group: str) -> None:
        """Get a token for the group. During an outage, an expired token is enough to read local content."""
        agent = self._agent
        is_known = agent.credentials.group_id(group) is not None
        try:
            if not (is_known and agent.is_outage_confirmed):
                await agent.ensure_token(group)
        except TrackerError as error:
            if is_rejection(error) or not is_known:
                raise translate_tracker_error(error) from error
        agent.join_group(group)

    async def _find_share(self, key: SwarmKey, entry: Entry) -> tuple[int, str]:
        """Return the id and the current name of the share that lists an entry's version.

        If no tracker responds, the entry is trusted. Raises `TrimaranError` if the group does not list the
        version.
        """
        (group, manifest_id), views = key, self._agent.views
        view = views.get(group)
        if (head := view.by_name(entry.name)) is not None:
            versions = view.history(head.share_id) if view.is_loaded else None
            if any(version.manifest_id == manifest_id for version in versions or [head]):
                return head.share_id, head.name
        try:
            response = await self._agent.fail_fast(
                self._agent.client.list_versions(group.name, entry.name, file_id=entry.file_id)
            )
        except TrackerError as error:
            if error.code == "not-found":
                raise errors.version_gone(group.name, entry.name) from error
            if is_rejection(error):
                raise translate_tracker_error(error) from error
            return entry.file_id, entry.name
        head = response.versions[-1]
        views.apply(group, head)
        if all(version.manifest_id != manifest_id for version in response.versions):
            raise errors.version_gone(group.name, entry.name)
        return head.share_id, head.name

    async def _chunks(self, key: SwarmKey, reading: Reading, number: int, name: str) -> ChunkList:
        """Return the chunk list of the file at index `number` of the manifest, and fetch it if necessary."""
        entry = reading.manifest.files[number]
        if entry.size_bytes <= SMALL_BYTES_MAX:
            return ChunkList.of_small_file(entry.size_bytes, entry.file_hash)
        if cached := self._cached.get(key):
            cached.file_hashes.add(entry.file_hash)
        for is_fetched in (False, True):
            chunks = await asyncio.to_thread(self._store.chunks, key[0], entry.file_hash, entry.size_bytes)
            reading.check()
            if chunks is not None:
                return chunks
            if not is_fetched:
                request = self._request_for(key, reading, name, self._patience_seconds(key))
                fetch = partial(self._fetcher.chunk_lists, request, reading.manifest, [number])
                async with failing_if_gone(partial(reading.require_content, entry), lambda: True):
                    await self._once((key, number), fetch)
        raise ChunkListError("a chunk list in the home is corrupt")

    # --- access ---------------------------------------------------------------------------------

    def check_access(self, group: GroupKey) -> None:
        """Raise `TrimaranError` if reads have stopped, access is lost, or another group now has this name."""
        if self._error is not None:
            raise self._error.with_traceback(None)
        if self._agent.credentials.require_group(group.name) != group:
            raise DeniedError(
                f"This file belongs to a deleted group. Another group now has the name {group.name}.",
                code="withdrawn",
                hint="Open the file again by its name.",
            )

    def permissions_changed(self) -> None:
        """End the readings in groups to which the user has lost access."""
        for key in list(self._cached):
            try:
                self.check_access(key[0])
            except TrimaranError as error:
                self._end(key, error)

    def _view_changed(self, view: GroupView, share_ids: Container[int] | None) -> None:
        """Apply renames, and end the reading of a version once none of its shares lists it.

        `share_ids` are the shares that have changed, or None if any share may have.
        """
        if not view.is_loaded:
            return
        for key, cached in [(key, cached) for key, cached in self._cached.items() if key[0] == view.key]:
            for share_id, name in list(cached.names.items()):
                if share_ids is not None and share_id not in share_ids:
                    continue
                if not is_unlisted(view, share_id, key[1]):
                    head = view.shares.get(share_id)
                    cached.names[share_id] = name if head is None else head.name
                    continue
                del cached.names[share_id]
                if not cached.names:
                    self._end(key, errors.version_gone(view.key.name, name))

    # --- closing --------------------------------------------------------------------------------

    async def run_cleanup(self) -> None:
        while True:
            await asyncio.sleep(TIDY_SECONDS)
            self.tidy()

    def tidy(self) -> None:
        """Close idle readings, and drop the versions that are evicted or have long been unused."""
        cache = self._store.cache
        self._close_idle(READINGS_MAX)
        if not self._open:
            cache.release_memory()
        closed = [(key, cached) for key, cached in self._cached.items() if key not in self._open]
        closed.sort(key=lambda pair: -pair[1].used_at)
        for rank, (key, cached) in enumerate(closed):
            is_expired = time.monotonic() > cached.used_at + UNUSED_SECONDS
            if is_expired or rank >= VERSIONS_MAX or not cache.has_version(key):
                self._end(key, errors.reading_stopped())

    def _close_idle(self, open_max: int) -> None:
        """Close the idle readings that have timed out, and others in LRU order while over `open_max` are open."""
        idle = [(key, reading) for key, reading in self._open.items() if not reading.call_count]
        for key, reading in sorted(idle, key=lambda pair: pair[1].used_at):
            if len(self._open) > open_max or time.monotonic() > reading.used_at + IDLE_SECONDS:
                self._cached[key].used_at = reading.used_at
                self._close(key, errors.reading_stopped(), drops_chunks=False)

    def _end(self, key: SwarmKey, error: TrimaranError) -> None:
        """Forget a version, drop its cached chunks, and make its readers raise `error`."""
        del self._cached[key]
        self._store.cache.drop(key)
        self._close(key, error, drops_chunks=True)

    def _close(self, key: SwarmKey, error: TrimaranError, *, drops_chunks: bool) -> None:
        """Close the reading of a version if it is open. Its driver is stopped in the background."""
        if (reading := self._open.pop(key, None)) is None:
            return
        reading.end(error)
        reading.swarm.read_names = ()
        self._offers.leave_if_unused(reading.swarm)

        async def close() -> None:
            await reading.stop()
            if drops_chunks:
                # Responses that were still being verified may have added chunks since the first drop.
                self._store.cache.drop(key)

        self._closing.start(close())

    async def stop(self, error: TrimaranError | None = None) -> None:
        """End all reads with an error, and delete the cache."""
        self._error = self._error or error or errors.reading_stopped()
        for task in self._shared_tasks.values():
            task.cancel()
        # With `_error` set, every access check fails, so this ends all readings.
        self.permissions_changed()
        await asyncio.gather(*self._closing)
        await asyncio.to_thread(self._store.cache.close)


def _parts_of(manifest: Manifest, spans: Sequence[Span]) -> list[FilePart]:
    numbers = (manifest.number_of(span.entry.path) for span in spans)
    return [
        FilePart(number, span.start, span.end)
        for number, span in zip(numbers, spans, strict=True)
        if number is not None and span.start < span.end
    ]


def is_unlisted(view: GroupView, share_id: int, manifest_id: str) -> bool:
    """Return whether a listed view shows that a share has no version with this manifest."""
    if share_id not in view.shares:
        # A share's id is the revision that created it, so a view at or past that revision would list the
        # share if it still existed.
        return share_id <= view.revision
    history = view.history(share_id)
    return history is not None and all(version.manifest_id != manifest_id for version in history)
