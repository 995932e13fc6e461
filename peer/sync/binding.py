"""The steps that change which share or base a working copy has, without transferring files."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from cluster.api import types as t
from cluster.api.tasks import finish_in_thread
from peer.download.downloads import Downloads
from peer.errors import is_transient, translated_errors
from peer.sharing.offers import Offers
from peer.storage.index import ContentScope, RowChanges
from peer.storage.plan import FOLDER_ROW, Selector
from peer.storage.scanner import scan
from peer.storage.store import Store
from peer.sync.planning.situation import (
    Adopt,
    MergeVersions,
    Publish,
    Rebind,
    Record,
    Recreate,
    Situation,
    Update,
)
from peer.sync.private_paths import saved_scan_options
from peer.sync.publish.divergent import DivergentVersions, reject_withdrawn_files
from peer.sync.publish.hashing import Hashing, build_manifest
from peer.sync.scan.scanner import Scanner
from peer.sync.state import folder_settings, transitions
from peer.sync.state.copies import LiveCopy, Transition, WorkingCopies
from peer.tracker.agent import TrackerAgent
from peer.tracker.group_view import position_of
from trimaran.errors import ConflictError, TrimaranError, UnavailableError

# How often adoption is retried after a transient error, before the files are merged without a base.
ADOPTION_RETRIES: Final = 4


@dataclass(eq=False)
class Binder:
    _agent: TrackerAgent
    _store: Store
    _offers: Offers
    _downloads: Downloads
    _copies: WorkingCopies
    _scanner: Scanner
    _hashing: Hashing
    _divergent: DivergentVersions

    async def record(self, live: LiveCopy, situation: Situation, step: Record) -> None:
        """Copy the share's name, era and deletion flag from the group view into the working copy's record."""
        copy, head, folder = live.copy, situation.head, situation.folder
        if not live.is_saved and copy.request is None and live.own_folder is None:
            # If the share still exists, its folder creates a new working copy.
            await self._copies.forget(live)
            return
        if head is not None and head.name != copy.name:
            renamed = transitions.record_listing(copy, head, step.era)
            await asyncio.to_thread(folder_settings.carry_over, self._store.database, copy, renamed, folder)
            # The trackers reject requests under the old name, so start them again.
            live.failures.pop(Update, None)
            live.unavailable.clear()
            while live.searches:
                live.searches.popitem()[1].cancel()
        if head is None:
            self._store.stagings.pop(str(copy.staging_path), None)  # Withdrawn content must not be reused.
            live.apply(transitions.record_removal)
        else:
            if copy.base is not None and head.editors != copy.base.editors:
                self._copies.retry_soon(live, Publish)
            live.apply(transitions.record_listing, head, step.era)
        self._copies.reindex(live)
        if live.is_saved:
            await self._copies.save(live)

    async def adopt(self, live: LiveCopy, situation: Situation, step: Adopt) -> None:
        """Recognize files that are a version of the share, so that their update causes no conflicts."""
        copy, folder, views = live.copy, situation.folder, self._agent.views
        assert folder is not None
        if await asyncio.to_thread(copy.exists):
            await self._scanner.scan(live)
            views.track(copy.group, copy.share_id)
            await views.wait_for_histories(copy.group, [copy.share_id])
            try:
                await self._adopt_matching_version(live, situation)
            except TrimaranError as error:
                # Without a match, the merge keeps both sides of every difference. That is safe, but makes
                # conflict copies.
                failure = live.failures.get(Adopt)
                if is_transient(error) and (failure is None or failure.count < ADOPTION_RETRIES):
                    raise
        live.has_tried_adoption = True

    async def _adopt_matching_version(self, live: LiveCopy, situation: Situation) -> None:
        """Make the newest listed version whose content equals the local files the base, if there is one.

        Raises `TrimaranError` if the history is not loaded, or if no version matched and the manifest of a
        candidate was unavailable.
        """
        copy, folder = live.copy, situation.folder
        assert folder is not None
        if situation.history is None:
            raise UnavailableError("waiting for the share's history", code="cluster-unavailable")
        options = await asyncio.to_thread(saved_scan_options, self._store, copy, folder)
        found = await asyncio.to_thread(scan, Path(copy.path), options)
        size_bytes = sum(seen.signature.size_bytes for seen in found.files.values() if seen.target is None)
        # A folder that only receives needs no base for files that equal the head, because the merge keeps them.
        versions = list(situation.history or ())[: None if folder.publishes else -1]
        candidates = [version for version in reversed(versions) if version.size_bytes == size_bytes]
        if not candidates or not found.files or str(found.path) != copy.path:
            return
        # Adopted files are served, and a member can list a hash without having the content.
        is_selected = all(map(Selector(folder.selection).selects, found.files))
        if folder.publishes and (not is_selected or copy.top in live.local.observation.issues):
            return
        tree, updates = await self._hashing.hash_whole_copy(live, found)
        # The files did not come from the group, so a folder that only receives must not serve them.
        if not folder.publishes:
            updates |= {
                path: replace(row, scope=ContentScope.LOCAL)
                for path, row in updates.items()
                if row and row != FOLDER_ROW
            }
        own = await asyncio.to_thread(build_manifest, copy, tree)
        unavailable = None
        for version in candidates:
            try:
                manifest = await self._downloads.fetch_manifest(
                    version, self._agent.timings.unavailable_seconds
                )
            except TrimaranError as error:
                unavailable = error
                continue
            if await asyncio.to_thread(manifest.has_content_of, own):
                await self._offers.offer(copy.group, version, manifest)
                await self._commit(live, updates, partial(transitions.adopt, version=version))
                return
        if unavailable is not None:
            raise unavailable

    async def recreate(self, live: LiveCopy, situation: Situation, step: Recreate) -> None:
        """Publish the base of a lost share again, or continue with the share that another device has recreated.

        If an unrelated share has taken the name, all files become local changes.
        """
        other = situation.view.by_name(live.copy.name)
        copy, base, index = live.copy, live.copy.base, self._store.index
        # Ask whether the share was deleted, because then it must not be recreated.
        with translated_errors():
            removed = await self._agent.client.list_removed(copy.group.name)
        if any(file.file_id == copy.share_id for file in removed.files):
            live.apply(transitions.record_removal)
            await self._copies.save_or_forget(live)
        elif other is None:
            if base is None:  # A share without the lost one's history would leave its mirrors behind.
                message = f"the trackers have lost {copy.label}; a device that has it must publish it again"
                raise ConflictError(message, code="ahead")
            # The member who creates the share owns it, and servers may deploy it.
            if base.editors != "all" and base.owner != self._agent.user:
                message = f"the trackers have lost {copy.label}; its owner must publish it again"
                raise ConflictError(message, code="ahead")
            await self._divergent.merge(
                live, situation, MergeVersions(0, position_of(base), position_of(base))
            )
        elif base is not None and _continues(other, base):
            await self._copies.recover_rows(live)
            await self._commit(live, {}, partial(transitions.continue_lost_share, share_id=other.file_id))
        else:
            await self._copies.recover_rows(live)
            await asyncio.to_thread(reject_withdrawn_files, index, copy)
            rows = await asyncio.to_thread(index.rows, copy)
            live.has_tried_adoption = True
            await self._commit(live, dict.fromkeys(rows), transitions.unbind)

    async def _commit(self, live: LiveCopy, rows: RowChanges, transition: Transition[[]]) -> None:
        """Save a transition together with row changes, and bring the scan and the offers up to date."""
        async with self._copies.rebinding(live):
            await finish_in_thread(live.commit, rows, transition)
        await self._scanner.scan(live)
        await self._offers.refresh(live.copy.group, live.copy.share_id)

    async def rebind(self, live: LiveCopy, situation: Situation, step: Rebind) -> None:
        await self.bind_to_share(live, situation.view.shares[step.share_id])

    async def bind_to_share(self, live: LiveCopy, head: t.FileView) -> None:
        """Make a working copy belong to another share.

        Its files are served again only if their author republished them.
        """
        copy, base, previous_share_id = live.copy, live.copy.base, live.copy.share_id
        # With the era of a restore that happens meanwhile, a lost share would look deleted.
        era = live.view.era
        if copy.staging:
            await self._copies.discard_download(live, keeps_copy=True)
        manifest = None
        if base is not None and (base.manifest_id, base.shared_by) == (head.manifest_id, head.sole_author):
            manifest = await self._downloads.saved_manifest(head)
        if manifest is not None:
            await self._offers.offer(copy.group, head, manifest)
        bind = partial(transitions.bind_to_share, head=head, era=era, has_content=manifest is not None)

        def save() -> None:
            with live.committing(None, bind) as bound:
                self._store.index.reassign(
                    bound, ContentScope.LOCAL if manifest is None else ContentScope.GROUP
                )

        async with self._copies.rebinding(live):
            live.has_tried_adoption = False
            if live.is_saved:
                await finish_in_thread(save)
            else:
                live.apply(bind)
        await self._copies.release(copy.group, previous_share_id)
        await self._offers.refresh(copy.group, head.file_id)


def _continues(share: t.FileView, lost: t.FileView) -> bool:
    """Whether a share has the history of a lost one, and an owner who was allowed to change that one."""
    first_stamp = lost.lineage.ranges[0][0]
    return first_stamp in share.lineage and (lost.editors == "all" or share.owner == lost.owner)
