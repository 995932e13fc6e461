"""All readings of this peer: finds the version of an entry, opens its reading (`reading.py`), and ends it.

A reading ends when nobody has used it for a while; its chunks stay in the cache, which only this peer uses.
When the right to the version ends, both go at once. The engine passes on the trackers' events for that.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Container, Coroutine, Hashable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.chunks import SMALL_BYTES_MAX, ChunkList, ChunkListError
from peer.download import errors
from peer.download.download import DownloadContext
from peer.download.reading import Reading
from peer.errors import is_rejection, translate_tracker_error
from peer.home.records import GroupKey
from peer.manifest import ManifestError
from peer.sharing.fetcher import Fetcher, FetchRequest, quick_client
from peer.strategy.bandwidth import DisplayRate
from peer.swarm.swarm import SwarmKey
from trimaran.errors import NotFoundError, TrimaranError
from trimaran.reports import Entry

READERS_MAX: Final = 128
READINGS_MAX: Final = 16  # more stay open only while they are in use
VERSIONS_MAX: Final = 1024  # in the cache
NAMES_MAX: Final = 16  # per version, because the trackers are asked about each; the oldest is dropped first
IDLE_SECONDS: Final = 30.0  # then a reading gives up its connections
UNUSED_SECONDS: Final = 86_400.0  # then a version leaves the cache
TIDY_SECONDS: Final = 5.0


@dataclass(slots=True)
class _CachedVersion:
    """A version that is being read, or has chunks in the read cache."""

    # The names under which it was read, with the ids of their files.
    names: dict[str, int] = field(default_factory=dict)
    # The files that were read, whose chunk lists must stay in the home.
    file_hashes: set[bytes] = field(default_factory=set)
    used_at: float = 0.0  # monotonic time; set when its reading closes

    def rename(self, name: str, new_name: str) -> None:
        self.names[new_name] = self.names.pop(name)


class Readings:
    """For the event loop only. `received_bytes` counts the verified bytes that other peers have sent for reads."""

    def __init__(self, context: DownloadContext) -> None:
        self._context = context
        self.received_bytes = 0
        self._rate = DisplayRate()
        self._open: dict[SwarmKey, Reading] = {}
        self._cached: dict[SwarmKey, _CachedVersion] = {}
        self._reader_count = 0
        self._tasks: dict[Hashable, asyncio.Task[None]] = {}  # see `_once`
        self._closing: set[asyncio.Task[None]] = set()
        self._error: TrimaranError | None = None  # why nothing can be read any more

    def bytes_per_second(self) -> int:
        return self._rate.bytes_per_second(time.monotonic())

    def cached_content(self) -> tuple[set[str], set[bytes]]:
        """Return the manifest ids and file hashes of what is being read or is cached."""
        manifest_ids = {manifest_id for _, manifest_id in self._cached}
        file_hashes = {file_hash for cached in self._cached.values() for file_hash in cached.file_hashes}
        return manifest_ids, file_hashes

    def _count(self, size_bytes: int) -> None:
        self.received_bytes += size_bytes
        self._rate.add(size_bytes, time.monotonic())

    # --- reading --------------------------------------------------------------------------------

    async def read(
        self, entry: Entry, start: int, end: int, *, reads_whole_range: bool
    ) -> AsyncGenerator[memoryview]:
        """See `read_range` in `verbs/reading.py`. Also raises OSError."""
        if self._reader_count >= READERS_MAX:
            raise errors.too_many_readers(READERS_MAX)
        key, reading = (GroupKey(entry.group, entry.group_id), entry.manifest_id), None
        self._reader_count += 1
        try:
            is_named = self._name_of(key, entry) is not None
            while not is_named or key not in self._open:
                await self._once((key, entry.name), lambda: self._begin(key, entry))
                is_named = True
            reading = self._open[key]
            reading.call_count += 1
            self._check_right(key[0])
            if (number := reading.manifest.number_of(entry.path)) is None:
                raise errors.no_such_file(entry)
            if start < (end := min(end, reading.manifest.files[number].size_bytes)):
                chunks = await self._chunks(key, reading, number, self._name_of(key, entry) or reading.name)
                async with aclosing(
                    reading.read(number, chunks, start, end, reads_whole_range=reads_whole_range)
                ) as blocks:
                    async for block in blocks:
                        yield block
        except (ManifestError, ChunkListError) as error:
            raise errors.bad_manifest(entry, error) from error
        finally:
            self._reader_count -= 1
            if reading is not None:
                reading.call_count -= 1
                reading.used_at = time.monotonic()

    async def _once(self, key: Hashable, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Do work that other readers may need at the same time. All of them get its error."""
        if self._error is None:
            if (task := self._tasks.get(key)) is None or task.done():
                task = self._tasks[key] = self._context.run_in_background(work())
                task.add_done_callback(lambda done: self._forget_task(key, done))
            await asyncio.wait({task})
            if self._error is None:
                return task.result()
        raise self._error.with_traceback(None)

    def _forget_task(self, key: Hashable, task: asyncio.Task[None]) -> None:
        if self._tasks.get(key) is task:
            del self._tasks[key]
        if not task.cancelled():
            task.exception()  # its readers may have left

    def _name_of(self, key: SwarmKey, entry: Entry) -> str | None:
        """Return the present name of an entry's file, if the version is known to be listed under it."""
        for name, file_id in cached.names.items() if (cached := self._cached.get(key)) else ():
            if file_id == entry.file_id:
                return name
        return None

    async def _begin(self, key: SwarmKey, entry: Entry) -> None:
        """Open the reading of a version, or let it have one more name. Files with equal content share it."""
        context, (group, manifest_id), file_id = self._context, key, entry.file_id
        if (name := self._name_of(key, entry)) is None:
            await self._ensure_token(group.name)
            self._check_right(group)
            file = await self._find_version(key, entry.name, file_id)
            name, file_id = (file.name, file.file_id) if file else (entry.name, file_id)
        listed = context.agent.cache.file(group.name, name)
        asked = FetchRequest(
            group, name, manifest_id, lambda *_: self._check_right(group), context.timings.give_up_seconds
        )
        fetcher = Fetcher(context, asked)
        manifest = await fetcher.manifest()
        self._check_right(group)
        cached = self._cached.setdefault(key, _CachedVersion())
        cached.names[name] = file_id
        if len(cached.names) > NAMES_MAX:
            del cached.names[next(iter(cached.names))]
        if key not in self._open:
            self._close_idle(READINGS_MAX - 1)
            swarm = context.catalog.swarm_of(key, manifest.pieces)
            swarm.read_names = cached.names.keys()  # a live view, which follows renames
            self._open[key] = Reading(
                context, swarm, manifest, fetcher.answered, lambda: self._reader_count, self._count
            )
        if listed != context.agent.cache.file(group.name, name):  # it may have been removed meanwhile
            self.look_again(group.name, {name})

    async def _ensure_token(self, group: str) -> None:
        """Without trackers, an expired token is enough to read what this peer has."""
        agent = self._context.agent
        is_known = agent.credentials.group_id(group) is not None
        try:
            if not (is_known and agent.is_outage_confirmed):
                await agent.ensure_token(group)
        except TrackerError as error:
            if is_rejection(error) or not is_known:
                raise translate_tracker_error(error) from error
        agent.join_group(group)

    async def _find_version(self, key: SwarmKey, name: str, file_id: int) -> t.FileView | None:
        """Return the file that has a version, perhaps under a new name; None if no tracker answers.

        Raises TrimaranError if the group does not list the version.
        """
        context, group, manifest_id = self._context, key[0].name, key[1]
        current, client = context.agent.cache.file(group, name), quick_client(context)
        if current is not None and current.manifest_id == manifest_id:
            return current

        async def version_of(name: str) -> t.FileView | None:
            try:
                versions = (await client.list_versions(group, name)).versions
            except TrackerError as error:
                if error.code != "not-found":
                    raise
                return None
            return next((each for each in versions if each.manifest_id == manifest_id), None)

        try:
            if (found := await version_of(name)) is None:
                files = (await client.list_files(group)).files
                same = (f for f in files if f.file_id == file_id)
                found = await version_of(renamed.name) if (renamed := next(same, None)) else None
        except TrackerError as error:
            if is_rejection(error):
                raise translate_tracker_error(error) from error
            return None
        if found is None:
            raise errors.version_gone(group, name)
        return found

    async def _chunks(self, key: SwarmKey, reading: Reading, number: int, name: str) -> ChunkList:
        context, entry = self._context, reading.manifest.files[number]
        if entry.size_bytes > SMALL_BYTES_MAX and (cached := self._cached.get(key)):
            cached.file_hashes.add(entry.file_hash)
        for is_fetched in (False, True):
            chunks = await asyncio.to_thread(context.store.chunks, key[0], entry.file_hash, entry.size_bytes)
            reading.check()
            if chunks is not None:
                return chunks
            if not is_fetched:
                asked = FetchRequest(
                    key[0], name, key[1], lambda *_: reading.check(), context.timings.give_up_seconds
                )
                fetcher = Fetcher(context, asked, reading.answered)
                await self._once((key, number), lambda: fetcher.lists(reading.manifest, [number]))  # noqa: B023
        raise ChunkListError("a chunk list in the home is corrupt")

    # --- rights ---------------------------------------------------------------------------------

    def _check_right(self, group: GroupKey) -> None:
        if self._error is not None:
            raise self._error.with_traceback(None)
        if self._context.agent.credentials.require_group_id(group.name) != group.id:
            raise errors.read_of_earlier_group(group.name)

    def permissions_changed(self) -> None:
        for key in list(self._cached):
            try:
                self._check_right(key[0])
            except TrimaranError as error:
                self._end(key, error)

    def _named(self, group: str, names: Container[str] | None) -> list[tuple[SwarmKey, str, int]]:
        """Return the cached versions with each of these names, and the id of its file."""
        return [
            (key, name, file_id)
            for key, cached in self._cached.items()
            for name, file_id in cached.names.items()
            if key[0].name == group and (names is None or name in names)
        ]

    def withdraw(self, group: str, name: str, manifest_ids: Container[str] | None = None) -> None:
        """Some versions of a file have left the group; all, without `manifest_ids`. Each ends with its last name."""
        for key, _, _ in self._named(group, {name}):
            if manifest_ids is None or key[1] in manifest_ids:
                names = self._cached[key].names
                del names[name]
                if not names:
                    self._end(key, errors.version_gone(group, name))

    def rename(self, group: str, name: str, new_name: str) -> None:
        for key, _, _ in self._named(group, {name}):
            self._cached[key].rename(name, new_name)

    def look_again(self, group: str, names: Container[str] | None = None) -> None:
        """Events may have been missed. Find out whether the versions are still the group's."""

        async def look(key: SwarmKey, name: str, file_id: int) -> None:
            new_name = None
            with suppress(NotFoundError):
                if (file := await self._find_version(key, name, file_id)) is None:
                    return
                if file_id == file.file_id:  # else it was removed, and shared again
                    new_name = file.name
            if (cached := self._cached.get(key)) is None or cached.names.get(name) != file_id:
                return  # an event has come meanwhile
            if new_name is None:
                self.withdraw(group, name, {key[1]})
            else:
                cached.rename(name, new_name)

        async def look_at_all() -> None:
            for each in self._named(group, names):
                with suppress(TrimaranError):  # `permissions_changed` hears of a lost group
                    await look(*each)

        if self._named(group, names):
            self._context.run_in_background(look_at_all())

    # --- ending ---------------------------------------------------------------------------------

    async def keep_tidying(self) -> None:
        while True:
            await asyncio.sleep(TIDY_SECONDS)
            self.tidy()

    def tidy(self) -> None:
        """Close idle readings, and drop the versions that are evicted or have long been unused."""
        cache = self._context.store.cache
        self._close_idle(READINGS_MAX)
        if not self._open:
            cache.release_memory()
        resting = [(key, each) for key, each in self._cached.items() if key not in self._open]
        resting.sort(key=lambda pair: -pair[1].used_at)
        for rank, (key, cached) in enumerate(resting):
            is_expired = time.monotonic() > cached.used_at + UNUSED_SECONDS
            if is_expired or rank >= VERSIONS_MAX or not cache.has_version(key):
                self._end(key, errors.reading_stopped())

    def _close_idle(self, kept_count: int) -> None:
        idle = [(key, each) for key, each in self._open.items() if not each.call_count]
        for key, reading in sorted(idle, key=lambda pair: pair[1].used_at):
            if len(self._open) > kept_count or time.monotonic() > reading.used_at + IDLE_SECONDS:
                self._cached[key].used_at = reading.used_at
                self._close(key, errors.reading_stopped(), drops=False)

    def _end(self, key: SwarmKey, error: TrimaranError) -> None:
        del self._cached[key]
        self._context.store.cache.drop(key)
        self._close(key, error, drops=True)

    def _close(self, key: SwarmKey, error: TrimaranError, *, drops: bool) -> None:
        if (reading := self._open.pop(key, None)) is None:
            return
        reading.end(error)
        reading.swarm.read_names = ()
        self._context.catalog.leave_if_unused(reading.swarm, "the read has ended")

        async def close() -> None:
            await reading.stop()
            if drops:
                self._context.store.cache.drop(key)  # again, for the answers that were being checked

        self._closing.add(task := asyncio.create_task(close()))
        task.add_done_callback(self._closing.discard)

    async def stop(self, error: TrimaranError | None = None) -> None:
        """End all reads with an error, and delete the cache."""
        self._error = self._error or error or errors.reading_stopped()
        for task in self._tasks.values():
            task.cancel()
        self.permissions_changed()
        await asyncio.gather(*self._closing)
        await asyncio.to_thread(self._context.store.cache.close)
