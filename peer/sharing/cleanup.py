"""Garbage collection of the home and the trash."""

from __future__ import annotations

import asyncio
import logging
import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from cluster.client.errors import TrackerError
from peer.sharing.offer_table import offered_manifest_ids
from peer.storage.history import History
from peer.storage.store import Store
from peer.storage.threads import Author, FileThreads, OnRead
from peer.storage.trash import Trash
from peer.tracker.agent import TrackerAgent
from trimaran.tasks import wait_for_event

log = logging.getLogger("trimaran.peer.sharing")

CLEAN_SECONDS: Final = 3600.0  # The interval between periodic cleanups.
CLEAN_AFTER_LIST_BYTES: Final = 16 << 20  # Fetching this many bytes of chunk lists triggers a cleanup.
# A replaced file of this size is absorbed at once. A smaller one has few chunks to share with its other versions.
PROMPT_BYTES_MIN: Final = 256 << 10


@dataclass(eq=False)
class Cleaner:
    """Deletes unused manifests, unused chunk lists and expired trash, and maintains the history store.

    `find_needed` is called in the event loop, and returns the manifest ids and file hashes that reads,
    downloads and replicas still use. It must return a new set of ids, because the cleaner adds to it.
    """

    _agent: TrackerAgent
    _store: Store
    _trash: Trash
    _history: History
    _file_threads: FileThreads
    _find_needed: Callable[[], tuple[set[str], set[bytes]]]

    def __post_init__(self) -> None:
        self._lock = asyncio.Lock()
        self._fetched_list_bytes = 0  # The bytes of chunk lists fetched since the last early cleanup.
        self._absorbed_at = 0.0  # The Unix time of the last pass over the small and the deleted files.

    async def run(self) -> None:
        await asyncio.sleep(self._agent.timings.rescan_seconds / 2)
        while True:
            await self.clean(self._agent.clock.tracker_time_seconds())
            await asyncio.sleep(CLEAN_SECONDS)

    async def keep_absorbing(self) -> None:
        """Move published files from the trash to the history store, and keep that within its budget, until cancelled."""
        changed = asyncio.Event()
        self._trash.on_changed = partial(asyncio.get_running_loop().call_soon_threadsafe, changed.set)
        while True:
            await wait_for_event(changed, self._agent.timings.rescan_seconds)
            await asyncio.sleep(self._agent.timings.debounce_seconds)
            changed.clear()
            await self._file_threads.run(self._absorb, author=Author("", "absorb"))

    def _absorb(self, on_read: OnRead) -> None:
        try:
            if self._history.used_bytes > self._history.budget_bytes():
                self._history.collect()
            trashed_before = time.time() - self._agent.timings.absorb_seconds
            if trashed_before > self._absorbed_at:
                self._absorbed_at = time.time()
            else:
                trashed_before = 0  # The small and the deleted files may be many, and are not urgent.
            # A deleted file waits, because it may be moving to another share, which takes it out of the trash.
            due = [
                row
                for row in self._store.index.whole_trash(trashed_before, PROMPT_BYTES_MIN)
                if row.trashed_at < trashed_before or os.path.lexists(Path(row.folder, row.path))
            ]
            self._history.absorb(due, on_read)
        except (OSError, sqlite3.Error) as error:
            log.warning("updating the history store failed: %s", error)

    async def note_fetched_lists(self, size_bytes: int) -> None:
        """Count fetched chunk lists, and clean up early once they reach `CLEAN_AFTER_LIST_BYTES`.

        Otherwise a publisher could fill the home by abandoning versions whose lists were already fetched.
        """
        self._fetched_list_bytes += size_bytes
        if self._fetched_list_bytes >= CLEAN_AFTER_LIST_BYTES:
            self._fetched_list_bytes = 0
            await self.clean()

    async def clean(self, trackers_seconds: float | None = None) -> None:
        """Delete unused manifests and chunk lists.

        Given the trackers' Unix time, also delete expired trash and the unused chunks of the history store.
        """
        if trackers_seconds is not None:
            await self._release_purged()
        async with self._lock:
            await asyncio.to_thread(self._clean, trackers_seconds, *self._find_needed())

    async def _release_purged(self) -> None:
        """Delete the snapshots of purged shares. A purge changes no group view, so this has to ask the trackers."""
        index = self._store.index
        for group, share_id in {
            (row.group, row.share_id) for row in await asyncio.to_thread(index.unlisted_snapshots)
        }:
            with suppress(TrackerError, OSError):
                removed = await self._agent.client.list_removed(group.name, file_id=share_id)
                if any(share.purged for share in removed.files):
                    await asyncio.to_thread(index.release_withdrawn, group, share_id)

    def _clean(self, trackers_seconds: float | None, manifest_ids: set[str], file_hashes: set[bytes]) -> None:
        """Delete what neither the arguments, an offer nor a working copy needs. Blocks, and logs disk errors."""
        home, store = self._store.home, self._store
        try:
            if trackers_seconds is not None:
                self._trash.delete_expired(trackers_seconds)
                self._history.collect()
            manifest_ids |= offered_manifest_ids(store.database)
            for copy in store.database.copies():  # This includes those of other users of the home.
                if copy.base is not None:
                    manifest_ids.add(copy.base.manifest_id)
                if copy.pending is not None:
                    manifest_ids |= {copy.pending.manifest_id, copy.pending.parent_manifest_id}
                # The loss guard compares these if it has to ask.
                for version in (version for tally in copy.tallies for version in tally.versions):
                    manifest_ids |= {version.manifest_id, version.parent_manifest_id}
            home.delete_unused_manifests(manifest_ids)
            store.index.refund_deleted_manifests(lambda manifest_id: home.manifest_file(manifest_id).exists())
            store.index.chunks.delete_unused_lists(lambda: file_hashes | store.lists_of_downloads())
        except (OSError, sqlite3.Error) as error:
            log.warning("cleaning up the home or a trash failed: %s", error)
