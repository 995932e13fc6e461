"""Spreads the deletion of a top-level entry of a two-way group folder, which is a whole share.

The trackers mark such a removal as automatic. Every member who may write can undo it, so it takes nothing away that
an editor could not delete file by file. A removal by `rm` withdraws the content instead, and leaves the files alone.
"""

from __future__ import annotations

import asyncio
import logging
import time
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from cluster.api import types as t
from cluster.api.tasks import finish_in_thread
from cluster.client.client import TrackerClient
from peer.errors import translated_errors
from peer.home.records import FolderConfig, GroupKey, WorkingCopy
from peer.sharing.offers import Offers
from peer.storage.atomic import Tree
from peer.storage.index import ContentScope, TrashRow
from peer.storage.plan import Policy, Selector, make_plan
from peer.storage.store import Store
from peer.storage.trash import Trash
from peer.storage.update import DiskInspector, Updater
from peer.sync import errors
from peer.sync.planning.planner import REMOVED, has_version
from peer.sync.planning.situation import ApplyDeletion, DeleteShare, Presence, Situation
from peer.sync.private_paths import ignores_of
from peer.sync.scan.scanner import Scanner
from peer.sync.state import metadata
from peer.sync.state.copies import LiveCopy, WorkingCopies
from peer.tracker.agent import TrackerAgent
from trimaran.errors import ConflictError, NotFoundError

log = logging.getLogger("trimaran.peer.sync")


@dataclass(eq=False)
class Deletions:
    _agent: TrackerAgent
    _store: Store
    _trash: Trash
    _offers: Offers
    _copies: WorkingCopies
    _scanner: Scanner

    async def delete_share(self, live: LiveCopy, situation: Situation, step: DeleteShare) -> None:
        """Delete from the group what the user has deleted here.

        Content that this device has never had survives, and so does a share that another member has renamed.
        """
        copy, head = live.copy, situation.head
        assert head is not None
        await self._scanner.scan(live)
        if live.local.disk.presence is not Presence.DELETED or await self.try_remove(live, situation, head):
            return
        if _has_seen_name(copy, head) and head.kind == "folder":
            # With an empty root, the ordinary merge decides path by path.
            await asyncio.to_thread(Path(copy.path).mkdir)
            await self._scanner.scan(live)
        else:
            await self._copies.discard_download(live)
            await self._copies.forget(live, keeps_offers=True)  # Its folder downloads the share again.

    async def try_remove(self, live: LiveCopy, situation: Situation, head: t.FileView) -> bool:
        """Delete a share unless it has an unseen name or head, or a skipped folder version. Return whether it was deleted."""
        copy = live.copy
        await self._agent.views.wait_for_histories(copy.group, [copy.share_id])
        has_seen_all = situation.history is not None and all(map(head.includes, situation.history))
        # A skipped version of a single file stays with its author, whose two-way group folder publishes it again.
        loses_nothing = has_seen_all or head.kind == "file"
        if not (loses_nothing and _has_seen_name(copy, head) and has_version(copy, head) and copy.is_whole):
            return False
        with translated_errors():
            await self._agent.client.remove_file(copy.group.name, head.name, parent_id=head.version_id)
        log.info("published the deletion of %s", copy.label)
        return True

    async def apply_deletion(self, live: LiveCopy, situation: Situation, step: ApplyDeletion) -> None:
        """Move the unchanged files of a deleted share to the trash. Edits, even skipped ones, become a new share.

        Raises `TrimaranError` with the code "removed" if the working copy stays, because the removal was not automatic or
        only private files are left.
        """
        copy, folder = live.copy, situation.folder
        assert folder is not None
        removed = await automatic_removals(self._agent.client, copy.group, copy.share_id)
        if removed and not self._copies.others_within(live):
            # Trash entries inherit the scope of their rows.
            await self._offers.wait_for_withdrawals(copy.group)
            is_skipped = copy.base and copy.base.lineage.stamp in removed[0].skipped_stamps
            if not is_skipped:
                await self.trash_unchanged(live, folder, Selector(folder.selection))
                log.info("%s was deleted from the group; its unchanged files are in the trash", copy.label)
            if is_skipped or live.local.changed_files or not await asyncio.to_thread(copy.exists):
                await self._copies.forget(live, keeps_offers=True)
                return
        raise NotFoundError(REMOVED.message, code=REMOVED.code)

    async def trash_unchanged(
        self, live: LiveCopy, folder: FolderConfig, selector: Selector, *, is_deselected: bool = False
    ) -> list[TrashRow]:
        """Move the selected files that have no local changes to the trash, and return their entries.

        With `is_deselected`, the entries are not served, and edited files keep their merge base. Raises
        `TrimaranError` and `OSError`.
        """
        copy, store = live.copy, self._store

        def run() -> list[TrashRow]:
            if metadata.is_disk_unavailable(copy, folder):
                raise errors.folder_missing(copy)
            live.recover(store)
            rows = store.index.rows(copy)
            copy.is_complete = False
            with Tree(copy.folder) as tree, self._trash.changing(copy.folder):
                look = DiskInspector(tree, copy, rows, store, lambda _: None, reads_all=False)
                plan = make_plan({}, rows, look, Policy.MERGE, selector)
                if is_deselected:
                    rows = {path: replace(row, scope=ContentScope.LOCAL) for path, row in rows.items()}
                    plan.deleted_rows.clear()
                    metadata.prepare(copy, folder)  # A device that has only published has no trash yet.
                updater = Updater(
                    copy, rows, store, None, time.time(), Policy.MERGE, protects_idle_databases=True
                )
                with ignores_of(copy, folder).protecting(rows):
                    outcome = updater.apply_plan(plan, lambda _: False)
            store.index.apply_row_changes(copy, outcome.rows, saves_copy=True)
            for path, issue in outcome.issues.items():
                raise ConflictError(f"{path}: {issue.message}", code=issue.code)
            return outcome.trashed

        async with live.lock:
            trashed = await finish_in_thread(run)
        await self._scanner.scan(live)
        return trashed


def _has_seen_name(copy: WorkingCopy, head: t.FileView) -> bool:
    return copy.top == head.name or copy.is_renamed_locally


async def automatic_removals(
    client: TrackerClient, group: GroupKey, share_id: int = 0
) -> list[t.RemovedView]:
    with translated_errors():
        removed = await client.list_removed(group.name, file_id=share_id)
    return [share for share in removed.files if share.is_automatic]
