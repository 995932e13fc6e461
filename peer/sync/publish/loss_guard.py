"""Holds the changes that look like an accident, until the user has answered a question about them.

A *loss* is a file that was deleted, was emptied, or has gone back to an earlier content and modification time. The
guard adds held changes to the working copy's record. The next scan reports them as issues, which make up the question.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from peer.home.records import FolderConfig, HeldChange, Tally
from peer.paths import path_in_share, with_ancestors
from peer.sharing.offers import Offers
from peer.storage.index import Row, RowChanges
from peer.storage.store import Store
from peer.sync.planning.losses import is_mass_loss, is_mass_revert, recent_tallies
from peer.sync.scan.scanner import Scanner
from peer.sync.state import transitions
from peer.sync.state.copies import LiveCopy, WorkingCopies


@dataclass(eq=False)
class LossGuard:
    _store: Store
    _offers: Offers
    _copies: WorkingCopies
    _scanner: Scanner

    async def hold_losses(self, live: LiveCopy, folder: FolderConfig, changes: RowChanges) -> RowChanges:
        """Hold the losses among hashed changes if they are too many, and return the changes that may be published."""
        losses, tally = await self.measure(live, folder, changes)
        held: dict[str, HeldChange] = {}
        if tally and losses and (held := await self._losses_to_hold(live, folder, losses, tally)):
            # A scan that has not looked for these changes would end the hold.
            async with live.lock:
                live.apply(transitions.hold_changes, held)
                live.local.unreported.update(held)
            await self._copies.save_if_possible(live)
            self._scanner.schedule(live, ())
        return {path: row for path, row in changes.items() if path not in held and not live.copy.holds(path)}

    async def measure(
        self, live: LiveCopy, folder: FolderConfig, changes: RowChanges
    ) -> tuple[dict[str, HeldChange], Tally | None]:
        """Return the losses among the changes that were not judged before, and their tally if the guard is on."""
        copy = live.copy
        if folder.allow_mass_deletion or copy.base is None:
            return {}, None
        # Pointing a link such as `current` at an earlier build is a deliberate rollback.
        versions = () if folder.link else self._offers.offered_versions(copy.group, copy.share_id)

        def run() -> tuple[dict[str, HeldChange], Tally]:
            new = {path: row for path, row in changes.items() if path not in copy.held}
            old = dict(self._store.index.rows_at(copy, new))
            losses, tally = _deleted_and_emptied(old, new)
            reverted = self._reverted(old, new, (version.manifest_id for version in reversed(versions)))
            return losses | reverted, replace(tally, reverted=len(reverted))

        return await asyncio.to_thread(run)

    async def _losses_to_hold(
        self, live: LiveCopy, folder: FolderConfig, losses: dict[str, HeldChange], new: Tally
    ) -> dict[str, HeldChange]:
        """Return those of the new losses whose kind has reached its threshold.

        Suppose that of 88 files, 48 deletions were published, 8 are held, and 4 are new. The index then has 40 rows,
        `earlier` counts 56 deletions, and 28 files are left. Additions count as negative deletions throughout.
        """
        copy, local = live.copy, live.local
        modified = local.observation.modified
        # The files that are still being written offset a loss too, such as those of the next checkpoint.
        unsettled = (local.changed_files.keys() & local.disk.busy) - modified.keys()
        new += Tally(minute=new.minute, deleted=-len(unsettled))
        # Held changes are in neither the rows nor the tallies. Of their paths, only the files are `modified`.
        held = [change for path, change in copy.held.items() if path in modified]
        unanswered = Counter(change.kind for change in held if not change.is_confirmed)
        earlier = Tally(
            deleted=unanswered["deleted"], emptied=unanswered["emptied"], reverted=unanswered["reverted"]
        )
        earlier = sum(recent_tallies(copy.tallies, new.minute), earlier)
        files_left = await asyncio.to_thread(self._store.index.count_files, copy)
        files_left -= new.deleted + sum(change.kind == "deleted" for change in held)
        # A send-only folder has no metadata directory, so it looks like an unmounted disk once it is empty.
        may_be_unmounted = not folder.receives and new.deleted > 0 and not files_left
        kinds = set()
        if may_be_unmounted or is_mass_loss(earlier, new, files_left):
            kinds |= {"deleted", "emptied"}
        if is_mass_revert(earlier + new):
            kinds.add("reverted")
        return {path: loss for path, loss in losses.items() if loss.kind in kinds}

    def _reverted(
        self, old: Mapping[str, Row], new: RowChanges, manifest_ids: Iterable[str]
    ) -> dict[str, HeldChange]:
        """Return the files that have become older, and have the content that one of the manifests lists. Blocks."""
        older = {
            path: row
            for path, before in old.items()
            if (row := new[path]) and row.is_file and row.signature.size_bytes
            if row.content != before.content and row.signature.mtime_ns < before.signature.mtime_ns
        }
        reverted: dict[str, HeldChange] = {}
        newer = None
        for manifest in filter(None, map(self._store.manifest, manifest_ids if older else ())):
            changed = set(manifest.changed_paths(newer)) if newer else None
            for path, row in older.items():
                if changed is None or path_in_share(path) in changed:
                    file = manifest.find(path_in_share(path))
                    if file is not None and file.file_hash == row.content:
                        reverted[path] = HeldChange("reverted", row.signature.mtime_ns)
            if len(reverted) == len(older):
                break
            newer = manifest
        return reverted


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
    return losses, Tally(
        minute=int(time.time() // 60),
        deleted=len(before) - len(after),
        emptied=len(is_empty) - len(was_empty - moved),
    )
