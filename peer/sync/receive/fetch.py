"""The fetch stage: collects the files that a plan needs in the staging folder."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import chain

from peer.download.download import Download
from peer.home.records import GroupKey, PathIssue
from peer.manifest import Manifest
from peer.paths import path_in_share
from peer.sharing.gone import GONE, ContentGoneError
from peer.sharing.offers import Offers
from peer.storage.plan import Policy
from peer.storage.rows import ContentScope
from peer.storage.store import Store
from peer.sync.receive.job import UpdateJob, Work, unplaced_content
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from trimaran.hints import command_line
from trimaran.system.file_systems import file_system_id


@dataclass(eq=False)
class FileFetcher:
    _store: Store
    _offers: Offers
    _copies: WorkingCopies

    def __post_init__(self) -> None:
        self._offers.withdrawals.listeners.append(self._drop_blocked_files)

    async def _drop_blocked_files(self, group: GroupKey, share_id: int, _since: int) -> None:
        """Ask for an update of the synced folders that are at a head with blocked files, as after a restore."""
        withdrawn = self._store.withdrawn_from(group, share_id)
        for live in list(self._copies.for_share(group, share_id)) if withdrawn.is_enforced else ():
            folder, base, head = live.synced_folder, live.copy.base, live.head
            if not (folder and folder.receives and base and head and base.version_id == head.version_id):
                continue
            manifest = await asyncio.to_thread(self._store.manifest, base.manifest_id)
            if manifest and await asyncio.to_thread(withdrawn.without_blocked, manifest) is not manifest:
                live.apply(transitions.recheck)
                self._copies.mark_dirty(live)

    async def reuse_unlisted(self, job: UpdateJob, download: Download, manifest: Manifest) -> None:
        """Serve the local files again that the version takes over from an unlisted base, and reuse the others' chunks.

        This is saved before the base advances, because only the old base shows that the version may have them.
        """

        def relisted() -> set[bytes]:
            unlisted = self._store.index.withdrawn_locations(job.copy)
            download.reusable = {
                content: places
                for content, places in unlisted.items()
                if job.may_reuse_unlisted(places[0].path)
            }
            files = manifest.files if download.reusable else ()
            listed = {file.file_hash for file in files if file.file_hash in download.reusable}
            return listed - download.withdrawn.blocked_hashes(manifest)

        if file_hashes := await asyncio.to_thread(relisted):
            await self._offers.relist(job.copy.group, job.version, file_hashes)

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
            job.live.apply(transitions.begin_download, file_system)
        await self._copies.save(job.live)  # A staging folder without a record would never be deleted.
        if not needs_staging:
            return set()
        job.live.has_open_staging = True
        download.retained = unplaced_content(work)
        return await download.fetch_files(work.needed, place)


def gone_files(job: UpdateJob, work: Work, error: ContentGoneError) -> dict[str, PathIssue]:
    """Return the paths that an update must skip because their content is gone. Blocks.

    The version keeps listing them, and older local files stay, so the content can still turn up. Only a merge and a
    first `get` take the other files. Any other update would mix two versions, so this raises `error`.
    """
    steps = chain(work.plan.puts, work.plan.keeps)
    paths = [step.path for step in steps if step.new and step.new.content in error.file_hashes]
    is_first_get = job.request is not None and not work.rows and len(paths) < len(work.plan.new_files)
    takes_rest = (job.policy is Policy.MERGE or is_first_get) and work.checked_by is None
    if not takes_rest or job.version.kind == "file" or job.left_out.keys() >= set(paths):
        raise error
    issues = {}
    for path in paths:
        shared = f"{job.copy.label}/{path_in_share(path)}"
        remedy = f"to delete it for everyone: {command_line('rm', shared)}"
        if path in work.rows and work.rows[path].is_file and work.rows[path].scope is ContentScope.GROUP:
            remedy = f"this device keeps an earlier state; to choose one: {command_line('log', shared)}"
        issues[path] = PathIssue(GONE, f"its content is gone from every device; {remedy}")
    return issues
