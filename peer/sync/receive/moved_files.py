"""Finds the files that have moved to a working copy from another share.

Such a move arrives as two unrelated changes. The one that removes the file puts it in the trash, and the one that adds
it takes it from there. The file never passes through the staging folder, which is deleted if a download is abandoned.
"""

from __future__ import annotations

import asyncio
import os
import stat
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from peer.download.download import Download
from peer.home.records import GroupKey, WorkingCopy
from peer.storage.index import ContentLocation, ContentScope, FileStatus, Row, TrashReason, TrashRow
from peer.storage.plan import TargetEntry
from peer.storage.store import Store
from peer.storage.threads import OnRead
from peer.storage.trash import Trash, location, open_entry, trash_root
from peer.sync.receive.job import OutdatedPlanError, UpdateJob, Work
from peer.sync.state.copies import WorkingCopies
from peer.sync.top_level.deletion import automatic_removals
from peer.tracker.agent import TrackerAgent
from trimaran.errors import TrimaranError

# How long an update waits for the files of other shares to reach the trash.
TRASH_WAIT_SECONDS: Final = 3.0
# Smaller files are copied, which is cheaper than waiting for them.
RENAME_BYTES_MIN: Final = 1 << 20


@dataclass(eq=False)
class MovedFiles:
    _agent: TrackerAgent
    _store: Store
    _trash: Trash
    _copies: WorkingCopies

    async def reuse(self, job: UpdateJob, download: Download, work: Work) -> None:
        """Rename a plan's large new files out of the trash, and let the download copy the others from there.

        Raises `OutdatedPlanError` if any file was renamed.
        """
        copy, files = job.copy, work.plan.new_files
        large = {path: item for path, item in files.items() if item.size_bytes >= RENAME_BYTES_MIN}
        if files and not (job.has_begun or job.outdated_plans):
            await self._wait_for_sources(copy, [item.content for item in files.values()])
        rows = await self._reusable_trash(copy.group, (item.content for item in files.values()))
        download.moved = {
            row.content: [ContentLocation(None, str(location(row)), FileStatus.CHANGED, row.size_bytes)]
            for row in rows
            if row.scope is ContentScope.WITHDRAWN  # The download finds the others by itself.
        }
        sources = {
            row.content: row
            for row in rows
            if row.reason in (TrashReason.DROPPED, TrashReason.SHARED)
            if row.share_id != copy.share_id and trash_root(row) == copy.storage_root
        }
        if large and sources:
            await self._copies.save(job.live)
            async with job.live.lock:
                await download.check_files(partial(self._rename, job, work, large, sources))

    async def _wait_for_sources(self, copy: WorkingCopy, file_hashes: Collection[bytes]) -> None:
        """Wait briefly while another working copy has one of these files, unless it is small and can be copied."""
        ends_at = time.monotonic() + TRASH_WAIT_SECONDS
        while time.monotonic() < ends_at:
            holders = await asyncio.to_thread(
                self._store.index.holders, copy.group, file_hashes, RENAME_BYTES_MIN
            )
            if holders <= {copy.id}:
                return
            await asyncio.sleep(self._agent.timings.debounce_seconds)

    async def _reusable_trash(self, group: GroupKey, file_hashes: Iterable[bytes]) -> list[TrashRow]:
        """Return the trash entries with these hashes that any editor could bring back anyway."""
        rows = await asyncio.to_thread(self._store.index.trash_with_content, group, file_hashes)
        removed = []
        if any(row.scope is ContentScope.WITHDRAWN for row in rows):
            with suppress(TrimaranError):  # The files can still be downloaded.
                removed = await automatic_removals(self._agent.client, group)
        restorable = {share.file_id for share in removed if not (share.purged or share.has_withdrawals)}

        def is_reusable(row: TrashRow) -> bool:
            if (head := self._agent.views.get(group).shares.get(row.share_id)) is None:
                return row.share_id in restorable
            return head.editors == "all" and row.scope is ContentScope.GROUP

        return list(filter(is_reusable, rows))

    def _rename(
        self,
        job: UpdateJob,
        work: Work,
        files: Mapping[str, TargetEntry],
        sources: dict[bytes, TrashRow],
        on_read: OnRead,
    ) -> None:
        """Verify trash entries, move them to the vacant paths among `files`, and save their rows. Blocks.

        After a crash in between, the next plan finds the right content in place, and keeps it.
        """
        copy, rows = job.copy, {}
        try:
            for path, item in files.items():
                source = sources.pop(item.content, None)
                # An old version of a file that still exists has not moved, and stays in the trash.
                if source is None or os.path.lexists(copy.folder / source.path):
                    continue
                with suppress(OSError), open_entry(source) as file:
                    has_mode = bool(os.fstat(file).st_mode & stat.S_IXUSR) == item.executable
                    if has_mode and self._store.has_content(
                        copy.group, file, item.content, item.size_bytes, on_read
                    ):
                        self._trash.restore(source, copy.folder, path)
                        rows[path] = Row(
                            item.content,
                            source.signature,
                            item.executable,
                            ctime_ns=os.fstat(file).st_ctime_ns,
                            is_published=source.reason is TrashReason.SHARED,
                        )
        finally:
            if rows:
                job.advance_base(work)
                self._store.index.apply_row_changes(copy, dict(rows), saves_copy=True)
        if rows:
            raise OutdatedPlanError
