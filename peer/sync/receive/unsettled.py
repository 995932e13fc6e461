"""Tells `LocalContent` what the working copies may have beyond what the index serves now."""

from __future__ import annotations

import asyncio
from collections.abc import Set
from dataclasses import dataclass

from peer.home.records import NO_WRITE_ACCESS, GroupKey, WorkingCopy
from peer.paths import path_in_share
from peer.sharing.offers import Offers
from peer.storage.rows import ContentScope, FileStatus, Row
from peer.storage.store import Store, open_in_copy
from peer.storage.tree_walk import ScannedFile
from peer.sync.planning.situation import Presence, Share
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.local_state import Observation
from trimaran.system.files import file_status


@dataclass(eq=False)
class UnsettledContent:
    _store: Store
    _offers: Offers
    _copies: WorkingCopies

    def is_publishing(self, group: GroupKey, share_id: int) -> bool:
        """Whether a version is on its way, or may be listed before its rows are saved. A first one has no share id."""
        return any(
            live.copy.pending is not None or isinstance(live.step, Share)
            for live in self._copies
            if live.copy.group == group and live.copy.share_id in (0, share_id)
        )

    async def files(self, group: GroupKey, share_id: int, file_hashes: Set[bytes]) -> set[bytes]:
        found: set[bytes] = set()
        for live in list(self._copies.for_share(group, share_id)) if file_hashes else ():
            folder, base = live.synced_folder, live.copy.base
            found |= await asyncio.to_thread(self._unscanned, live, file_hashes)
            found |= await asyncio.to_thread(_moved_files, live.local.observation)
            # A download of the current version should wait for the next one, and not fail.
            if folder and folder.publishes and not folder.is_paused and live.membership != NO_WRITE_ACCESS:
                found |= await asyncio.to_thread(self._about_to_be_replaced, live)
            # The next update serves the files of a pruned base again.
            if folder and folder.receives and base and not self._offers.is_offered((group, base.manifest_id)):
                found |= await asyncio.to_thread(self._unlisted, live, file_hashes)
        return found

    def _unscanned(self, live: LiveCopy, file_hashes: Set[bytes]) -> set[bytes]:
        """Return the files whose disk may come back, and the missing files that seem to be back. Blocks."""
        copy, is_away = live.copy, live.local.disk.presence in (Presence.UNKNOWN, Presence.AWAY)
        return {
            row.content
            for path, row in self._store.index.modified_rows(copy).items()
            if row.content in file_hashes and row.scope is ContentScope.GROUP
            if is_away or (row.status is FileStatus.MISSING and _has_size(copy, path, row))
        }

    def _about_to_be_replaced(self, live: LiveCopy) -> set[bytes]:
        """Return the files of the base that have unpublished changes. Blocks."""
        base, found = (
            live.copy.base and self._store.manifest(live.copy.base.manifest_id),
            live.local.observation,
        )
        return {
            row.content
            for path, row in found.modified.items()
            if base and path in found.changes
            if (entry := base.find(path_in_share(path))) and entry.file_hash == row.content
        }

    def _unlisted(self, live: LiveCopy, file_hashes: Set[bytes]) -> set[bytes]:
        withdrawn = self._store.withdrawn_from(live.copy.group, live.copy.share_id)
        return {
            file_hash
            for file_hash, places in self._store.index.withdrawn_locations(live.copy).items()
            if file_hash in file_hashes
            and not withdrawn.latest_revision(file_hash, places[0].size_bytes or 0)
        }


def _has_size(copy: WorkingCopy, path: str, row: Row) -> bool:
    try:
        with open_in_copy(copy, path, is_dereferenced=row.is_dereferenced) as descriptor:
            return file_status(descriptor).st_size == row.signature.size_bytes
    except OSError:
        return False


def _moved_files(found: Observation) -> set[bytes]:
    """Return the hashes of the files whose new paths have yet to be published."""
    changes = (found.changes | found.held).items()
    paths = {change.signature: path for path, change in changes if isinstance(change, ScannedFile)}
    return {
        row.content
        for path, row in found.modified.items()
        if paths.get(row.signature, path) != path and row.scope is ContentScope.GROUP
    }
