"""Downloads one version, or a part of it, into the version cache."""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

from cluster.api import types as t
from peer.cache.builder import (
    CacheBuilder,
    clone_into_staging,
    create_share_directory,
    find_same_content,
    import_chunk_lists,
    locate_files,
)
from peer.cache.serving import ServedVersions
from peer.download.download import Download
from peer.download.downloads import Downloads
from peer.download.errors import ShortageError, share_label
from peer.errors import is_disk_full
from peer.home.records import GroupKey
from peer.settings import Timings
from peer.sharing.offers import Offers
from peer.storage.rows import ContentLocation
from peer.storage.store import Store
from peer.version_fates import reuse_scope
from trimaran import reports as r
from trimaran.errors import NoSpaceError, UnfinishedError
from trimaran.formatting import format_size
from trimaran.hints import command_line
from trimaran.system import locks
from trimaran.system.files import open_for_update
from trimaran.tasks import cancel_and_wait, finish_in_thread
from trimaran.version_cache import LOCK, REVOKED, StoredVersion, VersionCache, short_digest

PROGRESS_SECONDS: Final = 0.5
SOURCES_MAX: Final = 8  # The most recently used versions in which unchanged content is looked for.
_FULL_DISK_BYTES: Final = 16 << 20  # A disk with less free space may have rejected a write.


@dataclass(eq=False)
class CacheDownload:
    """Call `run` inside `locked`. Both raise `TrimaranError` and `OSError`."""

    _store: Store
    _offers: Offers
    _downloads: Downloads
    _served: ServedVersions
    _timings: Timings
    _cache: VersionCache
    _ca_pin: str
    _group: GroupKey
    _version: t.FileView
    _on_progress: r.OnProgress

    def __post_init__(self) -> None:
        version, scope = self._version, (self._ca_pin, self._group.id)
        self._share = self._cache.share_directory(version.group, version.name)
        # Staged files are found by hash alone. No other cluster, group or share may use the same folder, and neither may a
        # version that was published after they could have been withdrawn.
        self._staging = self._share / f"staging-{short_digest(*scope, *reuse_scope(version))}"
        self._directory = self._share / f"{version.version}-{short_digest(*scope, version.manifest_id)}"
        self._content_directory = self._directory
        self._same_content: StoredVersion | None = None  # Another cached version with this one's content.
        self._download: Download | None = None

    def find(self) -> StoredVersion | None:
        """Return the version as far as it is cached. Blocks."""
        for found in self._cache.versions(self._share, number=self._version.version):
            if (found.record.group_id, found.record.manifest_id) != (
                self._group.id,
                self._version.manifest_id,
            ):
                continue
            if not self._is_revoked(found):
                return found
            # It has a purged file, and a program may still be using it. The other files get a directory of their own.
            if found.directory == self._directory:
                name = f"{self._version.version}-{short_digest(found.directory.name)}"
                self._directory = self._content_directory = self._share / name
                return self.find()
        return None

    def _is_revoked(self, version: StoredVersion) -> bool:
        return REVOKED in self._cache.marks(version)

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        """Hold the share's lock against other homes, and report progress. The system releases it if the holder dies."""

        opened = ExitStack()

        def open_lock() -> int:
            create_share_directory(self._share)
            descriptor = open_for_update(self._share / LOCK, follows_links=False)
            opened.callback(os.close, descriptor)
            return descriptor

        try:
            await self._wait_for_lock(await self._evicting_if_full(lambda: finish_in_thread(open_lock)))
            reporting = asyncio.create_task(self._report_progress())
            try:
                yield
            finally:
                await cancel_and_wait(reporting)
        finally:
            await finish_in_thread(opened.close)  # On a network disk, this waits for the server.

    async def _wait_for_lock(self, descriptor: int) -> None:
        """Wait as long as the holder keeps touching the lock file. The clock of its machine may differ."""
        touched_at_ns, alive_at = 0, time.monotonic()
        while not await finish_in_thread(locks.try_lock, descriptor):
            status = await asyncio.to_thread((self._share / LOCK).stat)
            if status.st_mtime_ns != touched_at_ns:
                touched_at_ns, alive_at = status.st_mtime_ns, time.monotonic()
            elif time.monotonic() - alive_at > self._timings.give_up_seconds:
                raise UnfinishedError(
                    f"Another process is downloading {share_label(self._version)} into {self._cache.root}, but does not respond.",
                    code="cache-locked",
                    hint=f"End the process that has locked {self._share / LOCK}, which may run on another machine.",
                )
            self._on_progress(
                r.Progress(
                    group=self._version.group,
                    name=self._version.name,
                    state=r.State.WAITING,
                    done_bytes=0,
                    size_bytes=self._version.size_bytes,
                    message="another process is downloading into the same cache",
                    reason_code="queued",
                )
            )
            await asyncio.sleep(PROGRESS_SECONDS / 2)

    async def _report_progress(self) -> None:
        """Report progress until cancelled, and keep the lock and the directories from looking abandoned."""

        def touch() -> None:
            for path in (self._share / LOCK, self._staging, self._directory, self._content_directory):
                with suppress(OSError):
                    os.utime(path)

        while True:
            if self._download is not None:
                self._on_progress(self._download.progress())
            await asyncio.to_thread(touch)
            await asyncio.sleep(PROGRESS_SECONDS)

    async def run(
        self, patterns: Sequence[str], sources: Sequence[StoredVersion], patience_seconds: float
    ) -> StoredVersion:
        """Download the files that match the patterns, and serve them.

        The content of `sources`, which are least recently used first, may be reused.
        """
        cached = await asyncio.to_thread(self.find)
        if cached is not None:
            # It may have been named by release 1.0, or before a CA rotation.
            self._directory = cached.directory
        try:
            await self._evicting_if_full(lambda: self._attempt(cached, patterns, sources, patience_seconds))
            stored = await asyncio.to_thread(self.find)
            if stored is None:
                raise FileNotFoundError
            await self._served.serve(stored)
            return stored
        except NoSpaceError:
            # A rollback must work even if there is no space for its record.
            if self._same_content is None:
                raise
            is_usable = await finish_in_thread(self._cache.use, self._same_content, patterns)
            if not is_usable:
                raise
            return self._same_content
        except FileNotFoundError as error:
            raise UnfinishedError(
                f"Another process has removed files from the cache {self._cache.root} during the download.",
                code="unfinished",
                hint="Try again. If several machines share the cache, check that its file system supports locks.",
            ) from error
        finally:
            self._store.stagings.pop(self._staging.as_posix(), None)
            await self._offers.refresh(self._group, self._version.share_id, is_thorough=True)

    async def _attempt(
        self,
        cached: StoredVersion | None,
        patterns: Sequence[str],
        sources: Sequence[StoredVersion],
        patience_seconds: float,
    ) -> None:
        manifest = await self._downloads.fetch_manifest(self._version, patience_seconds)
        withdrawn = await self._offers.withdrawn_content(self._group, self._version.share_id)
        if cached is None:
            usable = (source for source in sources if not self._is_revoked(source))
            cached = self._same_content = await finish_in_thread(find_same_content, manifest, usable)
        if cached is not None:
            self._content_directory = cached.content_directory
            await asyncio.to_thread(os.utime, self._content_directory)  # This keeps it from being evicted.
        builder = CacheBuilder(self._store, self._group, self._version, manifest, self._directory, cached)

        def find_reusable() -> dict[bytes, list[ContentLocation]]:
            reusable = builder.leftovers()
            for source in sources[-SOURCES_MAX:]:
                with suppress(OSError):  # The source may have been evicted.
                    import_chunk_lists(self._store, source)
                reusable |= {
                    file_hash: places
                    for file_hash, places in locate_files(source).items()
                    if not withdrawn.blocks(file_hash, places[0].size_bytes, since=source.record.version_id)
                }
            clone_into_staging(self._staging, builder.missing.values(), reusable)
            return reusable

        await finish_in_thread(builder.plan, patterns)
        async with self._downloads.open(
            self._group, self._version, self._staging, account="sync"
        ) as download:
            download.give_up_seconds = download.missing_pieces_seconds = patience_seconds
            download.size_bytes, self._download = builder.missing_bytes, download
            download.spares_publisher = True  # A whole fleet makes this download.
            await download.fetch_manifest()
            staging = await self._downloads.open_staging(self._staging, self._group)
            download.reusable = await finish_in_thread(find_reusable)
            await download.fetch_files(builder.missing, _leave_staged)
            await finish_in_thread(staging.sync)
            await finish_in_thread(builder.finish, self._staging, self._ca_pin)

    async def _evicting_if_full[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat an attempt that finds the disk full, as long as eviction frees some space."""
        while True:
            try:
                return await attempt()
            except (NoSpaceError, OSError) as error:
                if not (is_disk_full(error) if isinstance(error, OSError) else error.code == "no-space"):
                    raise
                if not isinstance(error, ShortageError) and await asyncio.to_thread(
                    self._is_other_disk_full, error
                ):
                    raise
                lacking_bytes = error.lacking_bytes if isinstance(error, ShortageError) else 1
                with suppress(OSError):
                    if await finish_in_thread(self._cache.free_space, lacking_bytes):
                        continue
                amount = f" {format_size(lacking_bytes)} more is needed." if lacking_bytes > 1 else ""
                raise NoSpaceError(
                    f"{share_label(self._version)}@{self._version.version} does not fit into the cache {self._cache.root}.{amount}",
                    code="no-space",
                    hint="Set TRIMARAN_CACHE_DIR to a larger disk. To remove even the versions that programs may "
                    f"be using: {command_line('cache clear', in_use=True)}",
                ).at(self._cache.root) from error

    def _is_other_disk_full(self, error: Exception) -> bool:
        """Return whether a lack of space concerns the home, on a disk where eviction frees nothing. Blocks."""
        home = self._store.home.folder
        with suppress(FileNotFoundError):
            if home.stat().st_dev == self._cache.root.stat().st_dev:
                return False
        # The download checks the home's space itself, but the error of a failed write does not name the disk.
        return isinstance(error, NoSpaceError) or shutil.disk_usage(home).free < _FULL_DISK_BYTES


async def _leave_staged(_file_hashes: set[bytes]) -> None:
    """Keep complete files in the staging folder, where an interrupted download finds them again."""
