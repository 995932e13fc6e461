"""The source watch: has the copies inspected regularly, and keeps the home and the trash from growing for ever."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import Callable, Sequence
from typing import Final

from peer.home.records import Copy
from peer.sharing.catalog import SharingContext
from peer.sharing.inspection import inspect
from peer.storage.trash import Trash

log = logging.getLogger("trimaran.peer.sharing")

PAUSE_FACTOR: Final = 50  # a pause is at least so many times as long as the round before it
COPIES_PER_JOB: Final = 100  # looked at in one call to a thread, because each call costs more than one look
CLEAN_SECONDS: Final = 3600.0
CLEAN_AFTER_LIST_BYTES: Final = 16 << 20


class SourceWatch:
    """`cached_content` returns the manifest ids and file hashes that the read cache needs."""

    def __init__(
        self, context: SharingContext, trash: Trash, cached_content: Callable[[], tuple[set[str], set[bytes]]]
    ) -> None:
        self._cached_content = cached_content
        self._context = context
        self._trash = trash
        self._fetched_list_bytes = 0  # since they last triggered a cleanup

    async def run(self) -> None:
        """Look for changed files until cancelled. The longer a round takes, the longer is the pause after it."""
        loop = asyncio.get_running_loop()
        pause_seconds = pause_seconds_min = self._context.timings.rescan_seconds / 2
        clean_at = loop.time()
        while True:
            await asyncio.sleep(pause_seconds)
            if loop.time() >= clean_at:
                clean_at = loop.time() + CLEAN_SECONDS
                await self.clean(self._context.agent.clock.trackers_seconds())
            started_at = loop.time()
            await self.look()
            pause_seconds = max(pause_seconds_min, PAUSE_FACTOR * (loop.time() - started_at))

    async def look(self) -> None:
        """Inspect the copies that look different. Files that must be read for that are read in the background."""
        context = self._context
        copies = [copy for copy in context.catalog.copies.values() if copy.version]
        for start in range(0, len(copies), COPIES_PER_JOB):
            for copy in await asyncio.get_running_loop().run_in_executor(
                context.file_threads, self._different, copies[start : start + COPIES_PER_JOB]
            ):
                await context.catalog.inspect(copy, reads=False)

    def _different(self, copies: Sequence[Copy]) -> list[Copy]:
        """Blocks."""
        found = ((copy, inspect(copy, self._context.store, (), {}, None)) for copy in copies)
        return [copy for copy, each in found if each.rows or each.has_unread or each.state is not copy.state]

    async def note_fetched_lists(self, size_bytes: int) -> None:
        """Clean early after many chunk lists, because a publisher can make downloads fetch lists and then abandon them."""
        self._fetched_list_bytes += size_bytes
        if self._fetched_list_bytes >= CLEAN_AFTER_LIST_BYTES:
            self._fetched_list_bytes = 0
            await self.clean()

    async def clean(self, trackers_seconds: float | None = None) -> None:
        """Delete the manifests and chunk lists that nothing needs; with the trackers' time also the expired trash."""
        manifest_ids, file_hashes = self._cached_content()
        await asyncio.to_thread(self._clean, trackers_seconds, manifest_ids, file_hashes)

    def _clean(
        self, trackers_seconds: float | None, read_manifest_ids: set[str], read_file_hashes: set[bytes]
    ) -> None:
        context = self._context
        try:
            if trackers_seconds is not None:
                self._trash.delete_expired(trackers_seconds)
            copies = context.database.copies()  # also those of other users of this home
            needed = {offer.manifest_id for offer in context.database.offers()}
            needed |= {copy.version.manifest_id for copy in copies if copy.version}
            needed |= {copy.update.version.manifest_id for copy in copies if copy.update}
            needed.update(*(copy.kept.versions for copy in copies if copy.kept))
            context.home.delete_unused_manifests(needed | read_manifest_ids)
            index = context.store.index
            index.refund_deleted_manifests(
                lambda manifest_id: context.home.manifest_file(manifest_id).exists()
            )
            index.delete_unused_lists(lambda: read_file_hashes | context.store.lists_of_downloads())
        except (OSError, sqlite3.Error) as error:
            log.warning("cleaning up the home or a trash failed: %s", error)
