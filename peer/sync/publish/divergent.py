"""Publishes the changes of versions that were skipped, or that the trackers have lost in a restore.

These steps read only manifests. The next update brings the files to the merged version, like to any other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from cluster.api import types as t
from peer.download.downloads import Downloads
from peer.home.records import PendingPublish, WorkingCopy
from peer.manifest import Manifest
from peer.paths import covering_path
from peer.sharing.offer_rules import hashes_missing_from, hashes_only_in
from peer.sharing.offers import Offers
from peer.storage.index import Index
from peer.storage.plan import Selector
from peer.storage.rows import ContentScope
from peer.storage.store import Store
from peer.storage.withdrawn import WithdrawnContent
from peer.sync import errors
from peer.sync.planning.divergence import Side, author_label, merge_folders, origin_stamp
from peer.sync.planning.situation import MergeVersions, Situation
from peer.sync.publish.hashing import shareable
from peer.sync.publish.sender import VersionSender
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.version_fates import Fate, fate_of, may_be_lost, may_relist_files, must_check_before_republishing
from state_machine.schema.lineage import Lineage, next_lineage


@dataclass(eq=False)
class DivergentVersions:
    _store: Store
    _offers: Offers
    _downloads: Downloads
    _copies: WorkingCopies
    _sender: VersionSender

    async def merge(self, live: LiveCopy, situation: Situation, step: MergeVersions) -> None:
        """Publish a version that includes two others, and make it the base."""
        copy, head = live.copy, situation.head
        versions = situation.version(step.ours), situation.version(step.theirs)
        ours, theirs = [
            Side(await self._downloads.manifest_of(version), version.lineage, author_label(version))
            for version in versions
        ]
        lineage = next_lineage(
            self._sender.timeline(live), head.lineage if head else None, [ours.lineage, theirs.lineage]
        )
        withdrawn = await self._offers.withdrawals.current(copy.group, copy.share_id)
        if may_be_lost(versions[0], situation.known, situation.view.era):
            if must_check_before_republishing(versions[0], situation.known, situation.head, lineage):
                await asyncio.to_thread(reject_withdrawn_files, self._store.index, copy, withdrawn)
                await self._reject_unrecorded_files(copy, ours.manifest, withdrawn, situation.history or ())
            else:
                await self._relist_files(copy, versions[1], theirs.manifest)
        manifest = ours.manifest
        if step.theirs != step.ours:
            ours, theirs = ours.as_folder(copy.name), theirs.as_folder(copy.name)
            manifest = await asyncio.to_thread(
                shareable, copy, lambda: merge_folders(ours, theirs, lineage.stamp)
            )
        if withdrawn.withdrawals:
            lost_id = step.ours if fate_of(versions[0], situation.known) is Fate.LOST else 0
            manifest = await asyncio.to_thread(
                self._without_withdrawn, copy, manifest, withdrawn, lineage, situation.history or (), lost_id
            )
            # Without a record of a skipped version's content, any of the files may be a copy of it.
            unrecorded = (
                one.skipped_stamp for one in withdrawn.withdrawals if one.has_unread and not one.digests
            )
            if lost_id and not any(stamp and stamp in ours.lineage for stamp in unrecorded):
                await self._relist_own_files(copy, versions[1], ours.manifest, manifest, withdrawn)
        pending = PendingPublish(
            parent_id=step.parent_id,
            manifest_id=manifest.id,
            lineage=lineage,
            withdrawn_revision=head.withdrawn_revision if head else None,
            is_automatic=True,
            is_merge=True,
        )
        if version := await self._sender.try_send_version(live, manifest, pending):
            await self._sender.record_merge(live, version, manifest)

    async def _reject_unrecorded_files(
        self, copy: WorkingCopy, lost: Manifest, withdrawn: WithdrawnContent, history: Sequence[t.FileView]
    ) -> None:
        """Raise `TrimaranError` if a lost version may have files of a withdrawn one that its remover could not read."""
        unrecorded = {one.version_id for one in withdrawn.withdrawals if one.has_unread and not one.digests}
        offered = self._offers.offered_versions(copy.group, copy.share_id)
        removed = [version.manifest_id for version in offered if version.version_id in unrecorded]
        listed = [version.manifest_id for version in history if version.version_id not in unrecorded]
        if not unrecorded:
            return

        def has_any() -> bool:
            exclusive = hashes_only_in(self._store, removed, listed)
            if len(removed) < len(
                unrecorded
            ):  # Without its manifest, any file that the group once had may be in it.
                known = history[-1].lineage
                seen = {
                    file.file_hash
                    for file in lost.files
                    if not origin_stamp(file) or origin_stamp(file) in known
                }
                exclusive |= hashes_missing_from(self._store, seen, listed)
            return any(file.size_bytes and file.file_hash in exclusive for file in lost.files)

        if await asyncio.to_thread(has_any):
            raise errors.withdrawn_before_restore(copy)

    def _without_withdrawn(
        self,
        copy: WorkingCopy,
        merged: Manifest,
        withdrawn: WithdrawnContent,
        lineage: Lineage,
        history: Sequence[t.FileView],
        lost_id: int,
    ) -> Manifest:
        """Return a merge without the withdrawn files that a lost version has brought. Blocks. Raises `TrimaranError`.

        The device that withdrew a skipped version may have lacked its manifest, so its files also count by their stamp.
        """
        stamps = {withdrawal.skipped_stamp for withdrawal in withdrawn.withdrawals} - {0}
        removed_ids = {withdrawal.version_id for withdrawal in withdrawn.withdrawals}
        suspects = withdrawn.files_in(merged, version_id=0 if lost_id in removed_ids else lost_id)
        suspects += (file for file in (merged.files if stamps else ()) if origin_stamp(file) in stamps)
        # Without enforcement, a withdrawal takes nothing from the versions that are rightly listed.
        listed = [version for version in history if version.version_id not in removed_ids]
        file_hashes = {file.file_hash for file in suspects}
        unlisted = hashes_missing_from(self._store, file_hashes, [version.manifest_id for version in listed])
        dropped = [file for file in suspects if file.file_hash in unlisted] + withdrawn.blocked_in(merged)
        if not dropped:
            return merged
        if merged.kind == "file":
            raise errors.withdrawn_before_restore(copy)
        # A file that a withdrawn one has replaced takes its place again.
        included = (version.manifest_id for version in reversed(listed) if version.lineage.stamp in lineage)
        newest = next(filter(None, map(self._store.manifest, included)), None)
        changes = {file.path: newest.find(file.path) if newest else None for file in dropped}
        return withdrawn.without_blocked(merged.edited(changes, merged.busy))

    async def _relist_own_files(
        self,
        copy: WorkingCopy,
        theirs: t.FileView,
        lost: Manifest,
        merged: Manifest,
        withdrawn: WithdrawnContent,
    ) -> None:
        """Serve the files again that a merge takes from this device's lost version, unless they were ever withdrawn.

        After a withdrawal, no update would do so, and the others would wait for them.
        """

        def find() -> set[bytes]:
            unlisted = self._store.index.withdrawn_locations(copy).keys() & (
                file.file_hash for file in lost.files
            )
            files = (file for file in merged.files if file.file_hash in unlisted)
            return {
                file.file_hash
                for file in files
                if not withdrawn.latest_revision(file.file_hash, file.size_bytes)
            }

        await self._offers.relist(copy.group, theirs, await asyncio.to_thread(find))

    async def _relist_files(self, copy: WorkingCopy, version: t.FileView, manifest: Manifest) -> None:
        """Serve the local files again that a version has listed since before any withdrawal.

        As in `FileFetcher.reuse_unlisted`, only the old base shows that, so this precedes the merge.
        """
        if copy.base and may_relist_files(version, copy.base, is_whole=copy.is_whole):
            unlisted = await asyncio.to_thread(self._store.index.withdrawn_locations, copy)
            listed = (file.file_hash for file in manifest.files)
            relisted = await asyncio.to_thread(lambda: unlisted.keys() & listed)
            await self._offers.relist(copy.group, version, relisted)


def reject_withdrawn_files(index: Index, copy: WorkingCopy, dropped: WithdrawnContent | None = None) -> None:
    """Raise `TrimaranError` if a lost base has files that were withdrawn before the restore. Blocks.

    The files that `dropped` blocks do not count, because the caller leaves them out.
    """
    selector = Selector(copy.selection)
    unlisted = (
        path
        for path, row in index.iter_rows(copy)
        if row.scope is ContentScope.WITHDRAWN
        if not (dropped and dropped.blocks(row.content, row.signature.size_bytes))
    )
    # Updates have not touched the excluded and the skipped paths, so their rows say nothing about the base's entries.
    if any(selector.selects(path) and not covering_path(path, copy.issues) for path in unlisted):
        raise errors.withdrawn_before_restore(copy)
