"""The fetch stage: collects the files that a plan needs in the staging folder."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from peer.download.download import Download
from peer.download.errors import ShortageError
from peer.home.records import GroupKey, PathIssue, StagingRecord
from peer.storage.index import ContentLocation, FileStatus, disk_bytes
from peer.storage.staging import allocated_bytes, file_system_id
from peer.storage.store import Store
from peer.storage.trash import location
from peer.sync.receive.job import UpdateJob, Work, unplaced_content
from peer.sync.state.copies import WorkingCopies
from peer.sync.top_level.deletion import automatic_removals
from peer.tracker.agent import TrackerAgent
from trimaran.errors import TrimaranError

# How long a download waits for the files of deleted shares to reach the trash, where it may find its content.
TRASH_WAIT_SECONDS: Final = 3.0


@dataclass(eq=False)
class FileFetcher:
    """Prepares and runs the downloads of updates."""

    _agent: TrackerAgent
    _store: Store
    _copies: WorkingCopies

    async def fetch(
        self, job: UpdateJob, download: Download, work: Work, place: Callable[[set[bytes]], Awaitable[None]]
    ) -> set[bytes]:
        """Download the needed files, and place those that complete early. Return the hashes of the others."""
        copy = job.copy
        needs_staging = bool(work.needed or work.checked_by) or any(
            step.new and not step.new.is_folder for step in work.plan.puts
        )
        if needs_staging and not copy.staging:
            file_system = await asyncio.to_thread(file_system_id, copy.storage_root)
            copy.staging = StagingRecord(str(copy.staging_path.relative_to(copy.folder)), file_system)
        await self._copies.save(job.live)  # A staging folder without a record would never be deleted.
        if not needs_staging:
            return set()
        if job.trusts_unlisted:
            download.reusable = await asyncio.to_thread(self._store.index.withdrawn_locations, copy)
        if job.is_two_way:
            wanted = (step.new.content for step in work.plan.puts if step.new)
            download.moved = await self._moved_content(copy.group, wanted)
        job.live.has_open_staging = True
        download.retained = unplaced_content(work)
        return await download.fetch_files(work.needed, place)

    async def _moved_content(
        self, group: GroupKey, file_hashes: Iterable[bytes]
    ) -> dict[bytes, list[ContentLocation]]:
        """Find files in the trash of automatically removed shares, so that a move between shares needs no download."""
        if deleting := {live.task for live in self._copies.running if live.task and live.copy.is_removed}:
            await asyncio.wait(deleting, timeout=TRASH_WAIT_SECONDS)
        rows = await asyncio.to_thread(self._store.index.withdrawn_trash, group, file_hashes)
        removed = []
        if rows:
            with suppress(TrimaranError):  # The files can still be downloaded.
                removed = await automatic_removals(self._agent.client, group)
        # Any editor could restore these shares with all of their versions, so reusing their content grants nothing.
        share_ids = {share.file_id for share in removed if not (share.purged or share.has_withdrawals)}
        return {
            row.content: [ContentLocation(None, str(location(row)), FileStatus.CHANGED, row.size_bytes)]
            for row in rows
            if row.share_id in share_ids
        }


def files_to_leave_out(job: UpdateJob, work: Work, error: ShortageError) -> dict[str, PathIssue]:
    """Choose the fewest files without which a plan fits, or raise `error` if that does not help. Blocks."""
    staging, lacking_bytes = job.copy.staging_path, error.lacking_bytes
    # A file whose download has begun has its space already, and should not lose its progress.
    needs = Counter(
        {
            path: disk_bytes(item.size_bytes) - allocated_bytes(staging, item.content)
            for path, item in work.plan.new_files.items()
        }
    )
    paths = []
    for path, needed_bytes in needs.most_common():
        if lacking_bytes > 0:
            paths.append(path)
            lacking_bytes -= needed_bytes
    is_nothing_left = len(paths) == len(needs) and job.copy.base is None
    if not paths or is_nothing_left or work.checked_by is not None:
        raise error
    return dict.fromkeys(paths, PathIssue(error.code, error.message))
