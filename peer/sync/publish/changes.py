"""Publishes the settled changes of a synced folder as a new version."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from cluster.api.device import device_name
from peer.download.downloads import Downloads
from peer.home.records import FolderConfig, PendingPublish, WorkingCopy
from peer.manifest import BusyPath, Manifest
from peer.paths import conflict_label, outermost_paths, path_in_share
from peer.settings import Timings
from peer.storage.plan import Selector, target_entries
from peer.storage.rows import RowChanges
from peer.storage.store import Store
from peer.sync.follow_moves import local_moves
from peer.sync.planning import next_version
from peer.sync.planning.divergence import author_label
from peer.sync.planning.situation import Publish, Situation
from peer.sync.publish.capture import Capturer
from peer.sync.publish.consent_guard import ConsentGuard
from peer.sync.publish.hashing import Hashing, build_manifest, shareable
from peer.sync.publish.loss_guard import LossGuard
from peer.sync.publish.private_marks import mark_private_files
from peer.sync.publish.sender import VersionSender
from peer.sync.scan.scanner import Scanner
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.local_state import Observation
from state_machine.schema.lineage import Lineage, next_lineage


class _NextVersion(NamedTuple):
    manifest: Manifest | None  # None if no version is needed.
    updates: RowChanges  # The rows to save once it is published. A change that was not accepted has none.
    carried: set[str]  # The changed paths whose content is not on disk.
    needs_update: bool  # The rows will differ from the new version, so an update has to follow.


@dataclass(eq=False)
class ChangePublisher:
    _store: Store
    _downloads: Downloads
    _copies: WorkingCopies
    _scanner: Scanner
    _loss_guard: LossGuard
    _consent_guard: ConsentGuard
    _capturer: Capturer
    _hashing: Hashing
    _sender: VersionSender
    _timings: Timings

    async def publish(self, live: LiveCopy, situation: Situation, step: Publish) -> None:
        """Publish the base plus the settled local changes.

        Nothing is published if they leave the base as it is, unless it is busy and its paths have settled.

        The base need not be the head: `parent` is the base's
        manifest, whereas `step.parent_id` names the head for the compare-and-set.

        If the response is lost, `VersionSender` finishes the publish in later steps, which know only the
        `PendingPublish` and the working copy's record. Anything that must accompany the version belongs in one of them
        before it is sent.
        """
        folder, head = situation.folder, situation.head
        assert folder is not None
        await self._scanner.scan(live, ())  # The files may have changed again since the last scan.
        if live.copy.is_restored:
            return
        changes = await self._loss_guard.hold_losses(
            live, folder, await self._hashing.hash_changes(live, folder)
        )
        if folder.link and live.has_held_changes:
            return  # After a link has changed, the remaining changes would mix two builds.
        parent = lineage = None
        if head is not None and (base := live.copy.base) is not None:
            parent = await self._downloads.manifest_of(base)
            lineage = next_lineage(self._sender.timeline(live), head.lineage, [base.lineage])
        busy = _busy_paths(live, folder, parent)
        delays = next_version.Delays(
            unavailable_content=live.unavailable_content,
            overdue_paths=live.local.left_out_before(time.monotonic() - self._timings.conflict_seconds),
        )
        manifest, updates, carried, needs_update = await asyncio.to_thread(
            self._build, situation, live.local.observation, delays, parent, changes, busy, lineage
        )
        if (
            manifest is not None
            and (allowed := await self._sender.without_blocked(live, manifest)) is not manifest
        ):
            manifest, needs_update = allowed, True
        # This precedes the request, so that it is saved with the pending version, and also holds if the response is lost.
        if needs_update:
            live.apply(transitions.recheck)
        if manifest is None:
            # The content is unchanged, but the rows may have new signatures.
            if updates:
                await live.in_thread(live.commit, updates, transitions.keep)
        else:
            # The trackers accept the version of a user who was removed and admitted again. A membership that is the
            # same after the scan proves that all these changes were made within it, whichever events were missed.
            if await self._consent_guard.current_membership(live) != live.membership:
                return
            tally = await self._loss_guard.tally_of(live, folder, updates, parent, manifest)
            pending = PendingPublish(
                parent_id=step.parent_id,
                manifest_id=manifest.id,
                parent_manifest_id=parent.id if parent is not None else "",
                carried=frozenset(carried),
                is_automatic=True,
                lineage=lineage,
                tally=tally,
                withdrawn_revision=head.withdrawn_revision if head else None,
            )
            if head is None:
                live.apply(transitions.mark_source)
            written = await asyncio.to_thread(self._without_moves, live.copy, updates)
            if (version := await self._sender.try_send_version(live, manifest, pending)) is None:
                return
            await self._sender.record_version(live, version, manifest, updates, is_whole=head is None)
            self._capturer.capture_later(live.copy, written)
        live.local.restart_timeouts(updates, time.monotonic())
        live.local.note_left_out(changes.keys() - updates.keys(), time.monotonic())
        rescanned = live.local.forget_published(updates)
        # A directory that is gone keeps its row while there are rows below it. No change would remove the excluded ones.
        if left_out := changes.keys() - updates.keys():
            await self._copies.forget_excluded_deletions(live, folder, within=outermost_paths(left_out))
        await self._scanner.scan(live, rescanned)

    def _without_moves(self, copy: WorkingCopy, updates: RowChanges) -> RowChanges:
        """Return the new rows, except those of moved files, which a snapshot would copy. Blocks."""
        deleted = (self._store.index.content_at(copy, path) for path, row in updates.items() if row is None)
        moved = {content for content, _ in filter(None, deleted)}
        return {path: row for path, row in updates.items() if row and row.content not in moved}

    def _build(
        self,
        situation: Situation,
        observation: Observation,
        delays: next_version.Delays,
        parent: Manifest | None,
        changes: RowChanges,
        busy: Sequence[BusyPath],
        lineage: Lineage | None,
    ) -> _NextVersion:
        """Apply the changes to the manifest of the base. Blocks."""
        copy, folder, index = situation.copy, situation.folder, self._store.index
        assert folder is not None
        base = copy.base if parent is not None else None
        moves = local_moves(index, copy, changes) if folder.receives else {}
        subtrees = outermost_paths({*changes, *filter(None, moves.values())})
        before = target_entries(parent, copy.top, subtrees=subtrees) if parent is not None else {}
        rows = index.rows_around(copy, subtrees)
        tree, carried = dict(before), set()

        def label_of(stamp: int) -> str:
            return author_label(situation.version_that_wrote(stamp))

        if parent is not None:
            carried = next_version.displace_files(tree, rows, changes, delays, parent, label_of)
        after, updates = next_version.apply_changes(tree, rows, changes)
        if waiting := observation.sources_of(changes.keys() - updates.keys()):
            changes = {path: change for path, change in changes.items() if path not in waiting}
            after, updates = next_version.apply_changes(tree, rows, changes)
        if moves and parent is not None:
            label, selector = conflict_label(copy.user, time.time()), Selector(folder.selection)
            carried |= next_version.carry_along(after, updates, rows, moves, selector, parent, label)
        # The files of a base that has left the history are served again only after an update has checked them.
        is_unlisted = folder.receives and base is not None and not situation.known.is_offered(base)
        lacks_directory = any(row is None and path in after for path, row in updates.items())
        needs_update = bool(carried) or is_unlisted or lacks_directory
        # A busy base needs a successor without busy paths, even if the content is the same, so that hooks can run.
        has_settled = base is not None and base.is_busy and not busy
        if after == before and not has_settled:
            return _NextVersion(None, updates, carried, needs_update)
        if parent is None or parent.kind == "file" or copy.top in subtrees:
            manifest = build_manifest(copy, after, busy)
        else:
            manifest = shareable(copy, lambda: next_version.next_manifest(parent, before, after, busy))
        manifest = mark_private_files(manifest, parent, copy, updates)
        if lineage is not None:
            manifest = manifest.stamped(parent, lineage.stamp)
        return _NextVersion(manifest, updates, carried, needs_update)


def _busy_paths(live: LiveCopy, folder: FolderConfig, parent: Manifest | None) -> Sequence[BusyPath]:
    """Return the next manifest's busy paths: this device's own, and those of other devices in `parent`."""
    now_ms = int(time.time() * 1000)
    own = {
        inner: now_ms - int(seconds * 1000)
        for path, seconds in live.local.busy_seconds(time.monotonic()).items()
        if (inner := path_in_share(path))
    }
    timeout_ms = int(folder.busy_timeout_seconds * 1000)
    inherited = parent.busy if parent is not None else ()
    return next_version.next_busy(inherited, own, device_name(), now_ms, timeout_ms)
