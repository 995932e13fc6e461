"""Holds a mass deletion until the user has answered a question about it."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from peer.home.records import FolderConfig
from peer.paths import with_ancestors
from peer.storage.store import Store
from peer.sync.planning.next_version import is_mass_deletion
from peer.sync.scan.scanner import Scanner
from peer.sync.state import transitions
from peer.sync.state.copies import LiveCopy, WorkingCopies


@dataclass(eq=False)
class LossGuard:
    _store: Store
    _copies: WorkingCopies
    _scanner: Scanner

    async def hold_mass_deletion(self, folder: FolderConfig, live: LiveCopy) -> None:
        """Hold the new deletions of a working copy for the user's answer, if they are part of a mass deletion."""
        if folder.allow_mass_deletion:
            return
        before = await asyncio.to_thread(self._store.index.count_files, live.copy)
        new_signatures = set(live.local.changed_files.values())
        modified, earlier = live.local.observation.modified, live.copy.mass_deletion.keys()
        deleted = live.local.deleted_paths - earlier
        files = deleted & modified.keys()
        before -= len(earlier & modified.keys())
        lost = len(files) - len(live.local.changed_files.keys() - modified.keys())
        moved = {path for path in files if modified[path].signature in new_signatures}
        held = deleted - (set(with_ancestors(moved)) - set(with_ancestors(files - moved)))
        # A send-only folder has no metadata directory, so it looks like an unmounted disk once it is empty.
        if is_mass_deletion(before, before - lost) or (0 < before == lost and not folder.receives):
            live.apply(transitions.set_mass_deletion, live.copy.mass_deletion | dict.fromkeys(held, False))
            await self._copies.save_if_possible(live)
            self._scanner.schedule(live, ())
