"""Garbage collection of the home and the trash."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import Callable
from typing import Final

from peer.sharing.context import SharingContext

log = logging.getLogger("trimaran.peer.sharing")

CLEAN_SECONDS: Final = 3600.0
CLEAN_AFTER_LIST_BYTES: Final = 16 << 20


class Cleaner:
    """`find_needed` returns the manifest ids and the file hashes that reads, offers and replicas still use."""

    def __init__(
        self, context: SharingContext, find_needed: Callable[[], tuple[set[str], set[bytes]]]
    ) -> None:
        self._context = context
        self._find_needed = find_needed
        self._fetched_list_bytes = 0  # Since they last triggered a cleanup.

    async def run(self) -> None:
        """Clean up periodically until cancelled."""
        await asyncio.sleep(self._context.timings.rescan_seconds / 2)
        while True:
            await self.clean(self._context.agent.clock.tracker_time_seconds())
            await asyncio.sleep(CLEAN_SECONDS)

    async def note_fetched_lists(self, size_bytes: int) -> None:
        """Clean up early after many chunk lists, because a publisher can abandon versions whose lists were fetched."""
        self._fetched_list_bytes += size_bytes
        if self._fetched_list_bytes >= CLEAN_AFTER_LIST_BYTES:
            self._fetched_list_bytes = 0
            await self.clean()

    async def clean(self, trackers_seconds: float | None = None) -> None:
        """Delete unused manifests and chunk lists. Given the trackers' Unix time, also delete expired trash."""
        await asyncio.to_thread(self._clean, trackers_seconds, *self._find_needed())

    def _clean(self, trackers_seconds: float | None, manifest_ids: set[str], file_hashes: set[bytes]) -> None:
        home, store = self._context.home, self._context.store
        try:
            if trackers_seconds is not None:
                self._context.trash.delete_expired(trackers_seconds)
            for copy in self._context.database.copies():  # This includes those of other users of the home.
                if copy.base is not None:
                    manifest_ids.add(copy.base.manifest_id)
                if copy.pending is not None:
                    manifest_ids |= {copy.pending.manifest_id, copy.pending.parent_manifest_id}
            home.delete_unused_manifests(manifest_ids)
            store.index.refund_deleted_manifests(lambda manifest_id: home.manifest_file(manifest_id).exists())
            store.index.delete_unused_lists(lambda: file_hashes | store.lists_of_downloads())
        except (OSError, sqlite3.Error) as error:
            log.warning("cleaning up the home or a trash failed: %s", error)
