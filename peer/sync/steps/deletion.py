"""Spreads the deletion of a top-level entry of a two-way group folder, which is a whole share.

The trackers mark such a removal as automatic. Every member who may write can undo it, so it takes nothing away that
an editor could not delete file by file. A removal by `rm` withdraws the content instead, and leaves the files alone.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from cluster.api import types as t
from cluster.api.tasks import finish_in_thread
from peer.errors import translated_errors
from peer.home.records import GroupKey
from peer.storage.atomic import Tree
from peer.storage.index import ContentLocation, FileStatus
from peer.storage.plan import Policy, Selector, make_plan
from peer.storage.trash import location
from peer.storage.update import DiskInspector, Updater, recover
from peer.sync import errors
from peer.sync.context import SyncContext
from peer.sync.copies import LiveCopy
from peer.sync.metadata import is_disk_unavailable
from peer.sync.planning.planner import REMOVED, has_version
from peer.sync.planning.situation import ApplyDeletion, DeleteShare, Presence, Situation
from trimaran.errors import ConflictError, NotFoundError, TrimaranError

# How long a download waits for the files of deleted shares to reach the trash, where it may find its content.
TRASH_WAIT_SECONDS: Final = 3.0


async def delete_share(context: SyncContext, live: LiveCopy, situation: Situation, step: DeleteShare) -> None:
    """Delete from the group what the user has deleted here. Content that this device has never had survives."""
    copy, head = live.copy, situation.head
    assert head is not None
    await context.scanner.scan(live)
    if live.local.disk.presence is not Presence.DELETED:
        return
    await context.agent.views.wait_for_histories(copy.group, [copy.share_id])
    has_seen_all = situation.history is not None and all(map(head.includes, situation.history))
    if has_version(copy, head) and copy.is_whole and has_seen_all:
        with translated_errors():
            await context.client.remove_file(copy.group.name, head.name, parent_id=head.version_id)
    elif head.kind == "folder":
        # With an empty root, the ordinary merge decides path by path.
        await asyncio.to_thread(Path(copy.path).mkdir)
        await context.scanner.scan(live)
    else:
        await context.copies.forget(live, keeps_offers=True)  # Its folder downloads the edited file.


async def apply_deletion(
    context: SyncContext, live: LiveCopy, situation: Situation, step: ApplyDeletion
) -> None:
    """Move the unchanged files of a deleted share to the trash. Edited and new files become a new share.

    Raises `TrimaranError` with the code "removed" if the working copy stays, because the removal was not automatic or
    only private files are left.
    """
    copy, folder, store = live.copy, situation.folder, context.store
    assert folder is not None

    def trash_unchanged() -> None:
        if is_disk_unavailable(copy, folder):
            raise errors.folder_missing(copy)
        recover(copy, store)
        rows = store.index.rows(copy)
        copy.is_complete = False
        with Tree(copy.folder) as tree, context.trash.changing(copy.folder):
            look = DiskInspector(tree, copy, rows, store, lambda _: None, reads_all=False)
            plan = make_plan({}, rows, look, Policy.MERGE, Selector(folder.selection))
            updater = Updater(
                copy, rows, store, None, time.time(), Policy.MERGE, protects_idle_databases=True
            )
            outcome = updater.apply_plan(plan, lambda _: False)
        store.index.apply_row_changes(copy, outcome.rows, saves_copy=True)
        for path, issue in outcome.issues.items():
            raise ConflictError(f"{path}: {issue.message}", code=issue.code)

    removed = await _automatic_removals(context, copy.group, copy.share_id)
    if removed and not context.copies.others_within(live):
        await context.offers.wait_for_withdrawals(
            copy.group
        )  # Trash entries inherit the scope of their rows.
        async with live.lock:
            await finish_in_thread(trash_unchanged)
        await context.scanner.scan(live)
        if live.local.changed_files or not await asyncio.to_thread(os.path.lexists, copy.path):
            await context.copies.forget(live, keeps_offers=True)
            context.folders.top_level.scan_soon(folder)
            return
    raise NotFoundError(REMOVED.message, code=REMOVED.code)


async def moved_content(
    context: SyncContext, group: GroupKey, file_hashes: Iterable[bytes]
) -> dict[bytes, list[ContentLocation]]:
    """Find files in the trash of automatically removed shares, so that a move between shares needs no download."""
    if deleting := {live.task for live in context.copies.running if live.task and live.copy.is_removed}:
        await asyncio.wait(deleting, timeout=TRASH_WAIT_SECONDS)
    rows = await asyncio.to_thread(context.store.index.withdrawn_trash, group, file_hashes)
    removed = []
    if rows:
        with suppress(TrimaranError):  # The files can still be downloaded.
            removed = await _automatic_removals(context, group)
    # Any editor could restore these shares with all of their versions, so reusing their content grants nothing.
    share_ids = {share.file_id for share in removed if not (share.purged or share.has_withdrawals)}
    return {
        row.content: [ContentLocation(None, str(location(row)), FileStatus.CHANGED, row.size_bytes)]
        for row in rows
        if row.share_id in share_ids
    }


async def _automatic_removals(
    context: SyncContext, group: GroupKey, share_id: int = 0
) -> list[t.RemovedView]:
    with translated_errors():
        removed = await context.client.list_removed(group.name, file_id=share_id)
    return [share for share in removed.files if share.is_automatic]
