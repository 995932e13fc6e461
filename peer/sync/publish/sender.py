"""Sends a version to the trackers, and records it as the base.

`WorkingCopy.pending` is saved before the request, and the rows advance only after the trackers have accepted it. If
the response is lost, the `Resend` and `Confirm` steps find out what happened.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from cluster.api import types as t
from cluster.client.errors import TrackerError
from cluster.client.idempotency import new_idempotency_key
from peer.errors import is_transient
from peer.home.records import PendingPublish, WorkingCopy
from peer.manifest import Manifest
from peer.sharing.offers import Offers
from peer.sharing.publish import publish_manifest
from peer.storage.plan import target_entries
from peer.storage.rows import FileStatus, Row, RowChanges
from peer.storage.staging import sync_new_files
from peer.storage.store import Store
from peer.sync import errors
from peer.sync.change_log import log_publish, routine_log, subject_of
from peer.sync.large_deletions import LargeDeletions
from peer.sync.planning import next_version
from peer.sync.planning.situation import Confirm, Resend, Situation
from peer.sync.publish.capture import Capturer
from peer.sync.publish.retention import Retention
from peer.sync.scan.comparison import is_behind_link
from peer.sync.scan.scanner import Scanner
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.relocation import advance_marker
from peer.tracker.agent import TrackerAgent
from peer.version_fates import has_withdrawal_since
from state_machine import limits
from trimaran.errors import TrimaranError
from trimaran.tasks import finish_even_if_cancelled

# Operating systems write changed files to the disk within about half a minute. Younger files need an fsync.
UNSYNCED_SECONDS: Final = 120.0


@dataclass(eq=False)
class VersionSender:
    _agent: TrackerAgent
    _store: Store
    _offers: Offers
    _copies: WorkingCopies
    _scanner: Scanner
    _large_deletions: LargeDeletions
    _capturer: Capturer

    def __post_init__(self) -> None:
        self._retention = Retention(self._store.manifest)

    def timeline(self, live: LiveCopy) -> int:
        """Return the timeline for a working copy's next version, as `next_lineage` takes it."""
        return self._agent.views.timeline(live.copy.group)

    def is_of_earlier_timeline(self, live: LiveCopy, pending: PendingPublish) -> bool:
        """Return whether a timeline has begun since a version was prepared, so that it needs another stamp."""
        return pending.lineage is not None and pending.lineage.stamp < self.timeline(live)

    async def without_blocked(self, live: LiveCopy, manifest: Manifest) -> Manifest:
        """Return a next version without the blocked files that it inherits, or the same object if it has none."""
        withdrawn = await self._offers.withdrawals.current(live.copy.group, live.copy.share_id)
        return (
            await asyncio.to_thread(withdrawn.without_blocked, manifest)
            if withdrawn.is_enforced
            else manifest
        )

    async def send_version(self, live: LiveCopy, manifest: Manifest, pending: PendingPublish) -> t.FileView:
        """Save `pending`, and publish it.

        On a `TrimaranError`, `pending` stays saved unless the request definitely had no effect.
        """
        copy = live.copy
        await asyncio.to_thread(self._store.save_manifest, manifest)
        await live.in_thread(advance_marker, live)
        history = live.view.history(copy.share_id) or ()
        if pending.is_automatic and len(history) > limits.AUTOMATIC_VERSIONS_RETAINED:
            redundant = await asyncio.to_thread(self._retention.redundant_stamps, history)
            pending = replace(pending, redundant_stamps=redundant)
        pending = replace(pending, idempotency_key=new_idempotency_key())
        live.apply(transitions.begin_publish, pending)
        try:
            await self._copies.save(live)
        except OSError:
            live.apply(transitions.abandon_publish)
            raise
        try:
            return await self._send(live, manifest, pending)
        except TrimaranError as error:
            if error.outcome == "definite":
                live.apply(transitions.abandon_publish)
                await self._copies.save_if_possible(live)
            raise

    async def try_send_version(
        self, live: LiveCopy, manifest: Manifest, pending: PendingPublish
    ) -> t.FileView | None:
        """Call `send_version`, but return None if the share or the timeline has changed. The planner then starts over."""
        try:
            return await self.send_version(live, manifest, pending)
        except TrimaranError as error:
            if error.code in ("conflict", "not-found") and await self._has_head_moved(live, pending):
                return None
            if error.code == "conflict" and self.is_of_earlier_timeline(live, pending):
                return None
            head = live.head
            expected = live.copy.name, pending.withdrawn_revision
            if head and (head.name, head.withdrawn_revision) != expected and error.code == "conflict":
                return None
            raise

    async def record_version(
        self,
        live: LiveCopy,
        version: t.FileView,
        manifest: Manifest,
        updates: RowChanges,
        *,
        is_whole: bool,
    ) -> None:
        """Make a version that was published here the base, and offer it. If `is_whole`, all of it is on disk.

        Otherwise this marks no path as outstanding. If the rows will differ from the version, as at carried paths, then
        `recheck` must come first. `record_merge` applies it itself. An automatic publish applies it before sending, so
        that it also holds for `confirm`.
        """
        copy, previous_share_id = live.copy, live.copy.share_id
        live.apply(transitions.accept_publish, version)
        self._large_deletions.examine_later(live, version)

        def save() -> None:
            _log_version(copy, version, updates)
            # The trackers count this device as a copy, so its files must survive a power failure.
            sync_new_files(
                copy.parent, (path for path, row in updates.items() if row and _may_be_unsynced(row))
            )
            with live.committing(
                updates, transitions.finish_publish, version, is_whole=is_whole
            ) as published:
                self._store.index.confirm_snapshots(published, version.version)
                self._offers.mark_files_if_unlisted(copy.group, version)

        async def record() -> None:
            await self._offers.offer(copy.group, version, manifest)
            await live.in_thread(save)
            if previous_share_id != version.share_id:
                await self._copies.release(copy.group, previous_share_id)
            # A new working copy has only these rows. They are unverified if the response to its publish was lost.
            is_new = is_whole and not previous_share_id
            if is_new and await asyncio.to_thread(all, map(_is_unchanged, updates.values())):
                await self._offers.offer(copy.group, version, manifest, has_all_files=True)
            else:
                await self._offers.refresh(copy.group, version.share_id)

        await finish_even_if_cancelled(record())

    async def record_merge(self, live: LiveCopy, version: t.FileView, manifest: Manifest) -> None:
        """Make a merge that was published here the base. The rows lag behind it until the next update."""
        copy = live.copy
        # A lost base may have files of a version that was pruned meanwhile. Only an update serves them again.
        has_unlisted_files = bool(await asyncio.to_thread(self._store.index.withdrawn_locations, copy))
        if copy.base is None or copy.base.manifest_id != manifest.id or has_unlisted_files:
            live.apply(transitions.recheck)
        await self.record_version(live, version, manifest, {}, is_whole=False)

    async def resend(self, live: LiveCopy, situation: Situation, step: Resend) -> None:
        """Send the pending version again. If the trackers accept it, the planner confirms it next."""
        pending = live.copy.pending
        assert pending is not None
        manifest = await asyncio.to_thread(self._store.manifest, pending.manifest_id)
        try:
            if manifest is not None:
                live.apply(transitions.accept_publish, await self._send(live, manifest, pending))
                return
        except TrimaranError as error:
            # A rejection of this request says nothing about the first one, which may have moved the head.
            if not _is_rejection(error):
                raise
            if await self._has_head_moved(live, pending):
                return
        live.apply(transitions.abandon_publish)
        await self._copies.save_or_forget(live)

    async def confirm(self, live: LiveCopy, situation: Situation, step: Confirm) -> None:
        """Advance the rows to a version that this device published without learning of it."""
        copy, pending, store = live.copy, live.copy.pending, self._store
        assert pending is not None
        manifest = await asyncio.to_thread(store.manifest, pending.manifest_id)
        head = situation.head
        if step.version is None and manifest and head and has_withdrawal_since(head, pending.parent_id):
            step = Confirm(await self._find_withdrawn_version(live, situation, manifest, pending))
        parent = None
        if pending.parent_manifest_id:
            parent = await asyncio.to_thread(store.manifest, pending.parent_manifest_id)
        # Only the parent shows which entries this device wrote. The others may name excluded files, which must not get
        # rows. Without the parent, the version is therefore handled like one from another device.
        if step.version is None or manifest is None or (pending.parent_manifest_id and parent is None):
            if step.version is not None and manifest is not None:
                await self._offers.offer(copy.group, step.version, manifest)  # No other peer may have it.
            live.apply(transitions.abandon_publish)
            await self._copies.save_or_forget(live)
            return

        if pending.is_merge:
            await self.record_merge(live, step.version, manifest)
            return

        def published_rows() -> RowChanges:
            old = target_entries(parent, copy.top) if parent is not None else None
            rows = next_version.rows_for_published_version(
                store.index.rows(copy), old, target_entries(manifest, copy.top)
            )
            # No update has touched these paths since this device published them, so a link there is the user's own.
            for path, row in rows.items():
                if row is not None and row.is_file:
                    rows[path] = replace(row, is_published=True, is_dereferenced=is_behind_link(copy, path))
            # The carried content is not on disk, so with its rows it would look deleted or overwritten.
            return rows | dict.fromkeys(pending.carried)

        updates = await asyncio.to_thread(published_rows)
        await self.record_version(live, step.version, manifest, updates, is_whole=parent is None)
        self._capturer.capture_later(live.copy, updates)
        await self._scanner.scan(live)

    async def _find_withdrawn_version(
        self, live: LiveCopy, situation: Situation, manifest: Manifest, pending: PendingPublish
    ) -> t.FileView | None:
        """Return the version that an unlisted pending one became, or None if it was rejected.

        The trackers remember the outcome of a request for a while. `request-too-old` and `request-mismatch` mean that they
        cannot repeat it any more. A synced folder would then publish the content again by itself, although it may have been
        withdrawn. This therefore raises `TrimaranError`, and the version stays pending until the user has reviewed the
        files and stops the folder. Any other working copy publishes only on request, so the version counts as rejected.
        """
        # The version may have been accepted and then withdrawn. Only a retry with its idempotency key shows that.
        try:
            return await self._send(live, manifest, pending)
        except TrimaranError as error:
            if not _is_rejection(error):
                raise
            # After these errors, only another successor of the parent proves that the first attempt failed.
            is_unknown = error.code in ("request-too-old", "request-mismatch") and all(
                version.parent_id != pending.parent_id for version in situation.history or ()
            )
            if is_unknown and situation.folder:
                # A command would wait for the pending version forever, so it fails too.
                live.apply(transitions.end_request)
                failure = errors.maybe_withdrawn(situation.folder)
                live.finish_request(failure)
                raise failure from error
        return None

    async def _send(self, live: LiveCopy, manifest: Manifest, pending: PendingPublish) -> t.FileView:
        """Send a pending version to the trackers, as a compare-and-set on its parent. This saves nothing."""
        copy, folder = live.copy, live.synced_folder
        is_two_way = pending.is_automatic and folder is not None and folder.is_two_way
        # A lost share that is created again keeps its editors.
        is_restricted = copy.base is not None and copy.base.editors != "all"
        return await publish_manifest(
            self._agent,
            self._store,
            self._offers,
            copy.group,
            live.name,  # The share may have been renamed since `pending` was saved.
            manifest,
            parent_id=pending.parent_id,
            message=pending.message,
            is_automatic=pending.is_automatic,
            editors="all" if is_two_way and not is_restricted else "owner",
            lineage=pending.lineage,
            withdrawn_revision=pending.withdrawn_revision,
            redundant_stamps=pending.redundant_stamps,
            idempotency_key=pending.idempotency_key,
        )

    async def _has_head_moved(self, live: LiveCopy, pending: PendingPublish) -> bool:
        """Ask the trackers, and return False only if the head is known to be the pending version's parent."""
        with suppress(TrackerError):
            head = await self._agent.views.refresh(live.copy.group, live.name)
            if head is None and live.head is not None:
                return True  # It was renamed, and the next attempt uses the new name.
            return (head.version_id if head is not None else 0) != pending.parent_id
        return True


def _log_version(copy: WorkingCopy, version: t.FileView, updates: RowChanges) -> None:
    """Log why the pending version was published, and what it changes."""
    pending = copy.pending
    if pending is None or version.version_id == pending.parent_id:
        return  # The head had this content already.
    reason = "because of local changes" if pending.is_automatic else "for `share`"
    if pending.is_merge:
        reason = "to merge changes that the group's version lacked"
    routine_log.info("published %s@%d %s", copy.label, version.version, reason)
    log_publish(subject_of(copy, f"@{version.version}"), updates, pending.carried)


def _is_rejection(error: TrimaranError) -> bool:
    """Return whether the trackers did not apply this attempt, and would reject a retry too."""
    return error.code == "request-too-old" or (error.outcome == "definite" and not is_transient(error))


def _may_be_unsynced(row: Row) -> bool:
    """Return whether a row is a file that changed so recently that it may not have reached the disk yet."""
    is_young = row.ctime_ns < 0 or time.time_ns() - row.ctime_ns < UNSYNCED_SECONDS * 1e9
    return row.is_file and is_young


def _is_unchanged(row: Row | None) -> bool:
    return row is not None and row.status is FileStatus.UNCHANGED
