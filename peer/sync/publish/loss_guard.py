"""Holds the changes that look like an accident, until the user has answered a question about them.

A *loss* is a file that was deleted, was emptied, or has gone back to an earlier content and modification time. The
guard adds held changes to the working copy's record. The next scan reports them as issues, which make up the question.

One accident can cause several kinds of change, as when a backup is mirrored over a folder. Once any threshold is
reached, the guard therefore holds every loss, and also the deleted files that have returned. It lists the losses that
this device has published within the window too, so that one answer undoes all of it.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from peer.home.records import FolderConfig, HeldChange, LossyVersion, PublishedLoss, Tally, WorkingCopy
from peer.manifest import Entry, Manifest
from peer.paths import covering_path, outermost_paths, parent_of, path_in_share, with_ancestors
from peer.sharing.offers import Offers
from peer.storage.rows import Row, RowChanges
from peer.storage.store import Store
from peer.sync.planning.deletions import recent_successors
from peer.sync.planning.losses import (
    MASS_DELETION_BYTES_MIN,
    MASS_DELETION_FILES_MIN,
    is_mass_loss,
    is_mass_revert,
    net_loss,
    recent_tallies,
)
from peer.sync.planning.published_losses import (
    losses_between,
    moved_across_versions,
    unchanged_in,
    with_later_loss,
)
from peer.sync.scan.scanner import Scanner
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy

REPLACEMENT_SECONDS_MAX: Final = 600.0  # After this, only the user ends a question.


@dataclass(eq=False)
class LossGuard:
    _store: Store
    _offers: Offers
    _copies: WorkingCopies
    _scanner: Scanner

    async def hold_losses(self, live: LiveCopy, folder: FolderConfig, changes: RowChanges) -> RowChanges:
        """Hold an accident's part of the hashed changes, and return the changes that may be published."""
        losses, tally = await self._measure(live, folder, changes)
        replaced_bytes = await self._replaced_bytes(live.copy, losses, tally)
        is_large = tally is not None and tally.deleted_bytes - replaced_bytes >= MASS_DELETION_BYTES_MIN
        if is_large and _awaits_new_files(live, folder, losses):
            changes = {path: row for path, row in changes.items() if path not in losses}
            losses, tally = await self._measure(live, folder, changes)
        held: dict[str, HeldChange] = {}
        is_asking = any(map(_is_unanswered_loss, live.copy.held.values()))
        if is_asking and not losses and (replaced := _replaced_deletions(live, changes)):
            async with live.lock:
                live.apply(transitions.confirm_changes, replaced)
                live.apply(transitions.accept_published_losses)
                live.apply(transitions.end_accident)
                live.local.unreported.update(replaced)
            self._scanner.schedule(live, ())
            is_asking = False
        # While a question is open, even a batch without losses may have returning files that belong to the accident.
        if tally and (losses or is_asking) and await self._is_accident(live, folder, tally, replaced_bytes):
            manifest_ids = self._earlier_manifests(live, folder)
            held = losses | await asyncio.to_thread(self._returned, live.copy, changes, manifest_ids)
        if held:
            published = await asyncio.to_thread(self._published_losses, live.copy)
            # A scan that has not looked for these changes would end the hold.
            async with live.lock:
                live.apply(transitions.hold_changes, held, published)
                live.local.unreported.update(held)
                live.local.asked_at = time.monotonic()
            await self._copies.save_if_possible(live)
            self._scanner.schedule(live, ())
        return {path: row for path, row in changes.items() if path not in held and not live.copy.holds(path)}

    async def tally_of(
        self,
        live: LiveCopy,
        folder: FolderConfig,
        updates: RowChanges,
        parent: Manifest | None,
        manifest: Manifest,
    ) -> Tally | None:
        """Return what a version that is about to be published adds to the window, or None if the guard is off."""
        losses, tally = await self._measure(live, folder, updates)
        # The manifests cannot tell a confirmed loss from the others, and no later answer may undo that one. A version
        # with such a loss is therefore counted, but not listed for "restore".
        has_confirmed_loss = not live.copy.held.keys().isdisjoint(updates)
        if tally is None or parent is None or not losses or has_confirmed_loss:
            return tally
        reverted = tuple(path_in_share(path) for path, loss in losses.items() if loss.kind == "reverted")
        return replace(tally, versions=(LossyVersion(parent.id, manifest.id, reverted),))

    def _earlier_manifests(self, live: LiveCopy, folder: FolderConfig) -> list[str]:
        """Return the ids of the manifests to which a file can go back, newest first."""
        # Pointing a link such as `current` at an earlier build is a deliberate rollback.
        versions = () if folder.link else self._offers.offered_versions(live.copy.group, live.copy.share_id)
        return [version.manifest_id for version in reversed(versions)]

    async def _measure(
        self, live: LiveCopy, folder: FolderConfig, changes: RowChanges
    ) -> tuple[dict[str, HeldChange], Tally | None]:
        """Return the losses among the changes that were not judged before, and their tally if the guard is on."""
        copy = live.copy
        if folder.allow_mass_deletion or copy.base is None:
            return {}, None
        manifest_ids = self._earlier_manifests(live, folder)

        def run() -> tuple[dict[str, HeldChange], Tally]:
            new = {path: row for path, row in changes.items() if path not in copy.held}
            old = dict(self._store.index.rows_at(copy, new))
            losses, tally = _deleted_and_emptied(old, new)
            reverted = self._in_history(_older_files(old, new), manifest_ids)
            return losses | reverted, replace(tally, reverted=len(reverted))

        return await asyncio.to_thread(run)

    async def _replaced_bytes(self, copy: WorkingCopy, losses: Iterable[str], tally: Tally | None) -> int:
        """Return the size of the files that were published shortly before these losses, and may replace them."""
        if copy.base is None or tally is None or tally.deleted_bytes <= 0:
            return 0
        earlier_bytes = sum(max(0, earlier.deleted_bytes) for earlier in copy.tallies)
        if not copy.held and earlier_bytes + tally.deleted_bytes < MASS_DELETION_BYTES_MIN:
            return 0  # A small deletion must not read the whole manifest.
        base = await asyncio.to_thread(self._store.manifest, copy.base.manifest_id)
        if base is None:
            return 0
        successors = await asyncio.to_thread(recent_successors, map(path_in_share, losses), base, time.time())
        return min(tally.deleted_bytes, sum(successors.values()))

    async def _is_accident(
        self, live: LiveCopy, folder: FolderConfig, new: Tally, replaced_bytes: int
    ) -> bool:
        """Return whether new changes bring any kind of loss to its threshold.

        Suppose that of 88 files, 48 deletions were published, 8 are held, and 4 are new. The index then has 40 rows,
        `earlier` counts 56 deletions, and 28 files are left. Bytes are counted in the same way. If the user
        has confirmed the 8, `earlier` no longer counts them, so that they cause no second question. They are gone all the
        same, so 28 files are left in that case too.
        """
        copy, local = live.copy, live.local
        modified = local.observation.modified
        # The files that are still being written offset a loss too, such as those of the next checkpoint.
        unsettled = _unsettled_new_files(live)
        new += Tally(minute=new.minute, deleted=-len(unsettled), deleted_bytes=-sum(unsettled.values()))
        # Held changes are in neither the rows nor the tallies. Of their paths, only the files are `modified`.
        held = {path: change for path, change in copy.held.items() if path in modified}
        sizes = {path: modified[path].signature.size_bytes for path in held if held[path].kind != "reverted"}
        unanswered = Counter(change.kind for change in held.values() if _is_unanswered_loss(change))
        earlier = Tally(
            deleted=unanswered["deleted"],
            emptied=unanswered["emptied"],
            reverted=unanswered["reverted"],
            deleted_bytes=sum(size for path, size in sizes.items() if _is_unanswered_loss(held[path])),
        )
        tallies = recent_tallies(copy.tallies, new.minute)
        loss = net_loss([*tallies, earlier, new, Tally(deleted_bytes=-replaced_bytes)])
        if (earlier + new).deleted_bytes <= 0:  # The published losses were judged with their own successors.
            loss = replace(loss, deleted_bytes=0)
        files_left, bytes_left = await asyncio.to_thread(self._store.index.count_files_and_bytes, copy)
        files_left -= new.deleted + sum(change.kind == "deleted" for change in held.values())
        bytes_left -= new.deleted_bytes + sum(sizes.values())
        # A send-only folder has no metadata directory, so it looks like an unmounted disk once it is empty.
        may_be_unmounted = not folder.receives and new.deleted > 0 and not files_left
        return may_be_unmounted or is_mass_loss(loss, files_left, bytes_left) or is_mass_revert(loss)

    def _in_history(self, files: Mapping[str, Row], manifest_ids: Iterable[str]) -> dict[str, HeldChange]:
        """Return the files whose content one of the manifests lists at the same path. Blocks."""
        reverted: dict[str, HeldChange] = {}
        newer = None
        for manifest in filter(None, map(self._store.manifest, manifest_ids if files else ())):
            changed = set(manifest.changed_paths(newer)) if newer else None
            for path, row in files.items():
                if changed is None or path_in_share(path) in changed:
                    file = manifest.find(path_in_share(path))
                    if file is not None and file.file_hash == row.content:
                        reverted[path] = HeldChange("reverted", row.signature.mtime_ns)
            if len(reverted) == len(files):
                break
            newer = manifest
        return reverted

    def _returned(
        self, copy: WorkingCopy, changes: RowChanges, manifest_ids: list[str]
    ) -> dict[str, HeldChange]:
        """Return the new files that the group has deleted before, and the directories that only they need. Blocks."""
        old = dict(self._store.index.rows_at(copy, changes))
        moved = {row.signature for path, row in old.items() if changes[path] is None and row.is_file}
        base = self._store.manifest(copy.base.manifest_id) if copy.base else None
        added = {
            path: row
            for path, row in changes.items()
            if row and path not in old and path not in copy.held
            if base and not base.has_path(path_in_share(path))
        }
        files = {path: row for path, row in added.items() if row.is_file and row.signature not in moved}
        returned = self._in_history(files, manifest_ids)
        directories = added.keys() & with_ancestors(map(parent_of, returned))
        needed = with_ancestors(added.keys() - returned.keys() - directories)
        return returned | dict.fromkeys(directories.difference(needed), HeldChange("reverted"))

    def _published_losses(self, copy: WorkingCopy) -> dict[str, PublishedLoss]:
        """Return the losses that this device has published within the window, and that the base still has. Blocks."""
        losses = dict(copy.published_losses)
        deleted: dict[str, tuple[Entry, Manifest]] = {}
        for tally in recent_tallies(copy.tallies, int(time.time() // 60)):
            for version in tally.versions:
                parent = self._store.manifest(version.parent_manifest_id)
                if parent is not None and (manifest := self._store.manifest(version.manifest_id)):
                    for old, loss in losses_between(parent, manifest, version.reverted_paths):
                        losses[old.path] = with_later_loss(losses.get(old.path), loss)
                        deleted.pop(old.path, None)
                        # A file that had lost its content before it disappeared has not merely moved.
                        if not loss.after and losses[old.path] == loss:
                            deleted[old.path] = old, parent
        base = self._store.manifest(copy.base.manifest_id) if copy.base else None
        if base is None:
            return losses
        for path in moved_across_versions(deleted.values(), base):
            del losses[path]
        return unchanged_in(base, losses)


def _is_unanswered_loss(change: HeldChange) -> bool:
    return not change.is_confirmed


def _unsettled_new_files(live: LiveCopy) -> dict[str, int]:
    """Return the present sizes of the new files that are still being written."""
    local = live.local
    paths = (local.changed_files.keys() & local.disk.busy) - local.observation.modified.keys()
    return {path: signature.size_bytes for path, signature in local.changed_files.items() if path in paths}


def _replaced_deletions(live: LiveCopy, changes: RowChanges) -> list[str]:
    """Return the paths of a recent question about a few large files, if new files beside them have replaced them since.

    A program may delete its checkpoint some time before it writes the next one.
    """
    found, held = live.local.observation, live.copy.held
    asked = {path: change for path, change in held.items() if _is_unanswered_loss(change)}
    sizes = [found.modified[path].signature.size_bytes for path in asked if path in found.modified]
    is_recent = time.monotonic() - live.local.asked_at < REPLACEMENT_SECONDS_MAX
    is_deletion = all(change.kind == "deleted" for change in asked.values())
    if not (is_recent and is_deletion and len(sizes) < MASS_DELETION_FILES_MIN and any(sizes)):
        return []
    directories = set(map(parent_of, outermost_paths(asked)))
    new_bytes = sum(
        row.signature.size_bytes
        for path, row in changes.items()
        if row and path not in found.modified and covering_path(path, directories)
    )
    return list(asked) if 2 * new_bytes >= max(sum(sizes), MASS_DELETION_BYTES_MIN) else []


def _awaits_new_files(live: LiveCopy, folder: FolderConfig, losses: Iterable[str]) -> bool:
    """Whether losses wait for files that are still being written, because only their final size shows what they replace."""
    overdue = live.local.left_out_before(time.monotonic() - folder.busy_timeout_seconds)
    return overdue.isdisjoint(losses) and not live.local.unsettled.issuperset(_unsettled_new_files(live))


def _older_files(old: Mapping[str, Row], new: RowChanges) -> dict[str, Row]:
    """Return the new rows of the files that have other content, and an earlier modification time."""
    return {
        path: row
        for path, before in old.items()
        if (row := new[path]) and row.is_file and row.signature.size_bytes
        if row.content != before.content and row.signature.mtime_ns < before.signature.mtime_ns
    }


def _deleted_and_emptied(old: Mapping[str, Row], new: RowChanges) -> tuple[dict[str, HeldChange], Tally]:
    """Return the deleted and the emptied paths, with their tally. `old` has the rows that `new` replaces."""
    before = {path: row.signature for path, row in old.items() if row.is_file}
    after = {path: row.signature for path, row in new.items() if row and row.is_file}
    was_empty = {path for path, signature in before.items() if not signature.size_bytes}
    is_empty = {path for path in before.keys() & after.keys() if not after[path].size_bytes}
    # A move is no loss, and neither is a directory from which files have only moved.
    gone, signatures = before.keys() - after.keys(), set(after.values())
    moved = {path for path in gone if before[path] in signatures}
    vacated = set(with_ancestors(moved)) - set(with_ancestors(gone - moved))
    deleted = (path for path, row in new.items() if row is None and path not in vacated)
    losses = dict.fromkeys(deleted, HeldChange("deleted")) | dict.fromkeys(
        is_empty - was_empty, HeldChange("emptied")
    )
    # An edit neither loses nor gains bytes, unless the file was empty or has become so.
    lost_bytes = sum(before[path].size_bytes for path in (gone - moved) | is_empty)
    filled = {after[path] for path in after if path not in before or path in was_empty}
    gained_bytes = sum(signature.size_bytes for signature in filled.difference(before.values()))
    return losses, Tally(
        minute=int(time.time() // 60),
        deleted=len(before) - len(after),
        emptied=len(is_empty) - len(was_empty - moved),
        deleted_bytes=lost_bytes - gained_bytes,
    )
