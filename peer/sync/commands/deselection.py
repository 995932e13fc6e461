"""Removes the files that the user has deselected from this device."""

from __future__ import annotations

import time
from dataclasses import dataclass

from msgspec.structs import replace

from peer.home.records import FolderConfig
from peer.storage.plan import Policy, Selector, make_plan
from peer.storage.rows import ContentScope, TrashRow
from peer.storage.store import Store
from peer.storage.trash import Trash
from peer.storage.updates.inspection import DiskInspector
from peer.storage.updates.updater import Updater
from peer.sync import errors
from peer.sync.change_log import log_paths, subject_of
from peer.sync.privacy.scan_options import remember_rules
from peer.sync.scan.scanner import Scanner
from peer.sync.state import metadata, transitions
from peer.sync.state.live_copy import LiveCopy
from trimaran.errors import ConflictError
from trimaran.system.entries import Tree


@dataclass(eq=False)
class Deselection:
    _store: Store
    _trash: Trash
    _scanner: Scanner

    async def trash_unchanged(
        self, live: LiveCopy, folder: FolderConfig, selector: Selector, action: str
    ) -> list[TrashRow]:
        """Move the files that match `selector` and have no local changes to the trash, and return their entries.

        The entries are not served, and edited files keep their merge base. `action` tells the log what the user did. Raises
        `TrimaranError` and `OSError`.
        """
        store = self._store

        def run() -> list[TrashRow]:
            if metadata.is_disk_unavailable(live.copy, folder):
                raise errors.folder_missing(live.copy)
            live.replay_journal()
            rows = store.index.rows(live.copy)
            live.apply(transitions.recheck)
            with Tree(live.copy.parent) as tree, self._trash.changing(live.copy.parent):
                look = DiskInspector(tree, live.copy, rows, store, lambda _: None, reads_all=False)
                plan = make_plan({}, rows, look, Policy.MERGE, selector)
                rows = {path: replace(row, scope=ContentScope.LOCAL) for path, row in rows.items()}
                plan.deleted_rows.clear()
                metadata.prepare(live, folder)  # A device that has only published has no trash yet.
                updater = Updater(
                    live.copy, rows, store, None, time.time(), Policy.MERGE, protects_idle_databases=True
                )
                remember_rules(store, live, rows)
                outcome = updater.apply_plan(plan, lambda _: False)
            trashed = [entry.path for entry in outcome.trashed]
            log_paths(
                subject_of(live.copy),
                f"deleted {{}} on this device only, because the user {action}",
                trashed,
            )
            live.commit_update(outcome.rows, transitions.recheck)
            for path, issue in outcome.issues.items():
                raise ConflictError(f"{path}: {issue.message}", code=issue.code)
            return outcome.trashed

        trashed = await live.in_thread(run)
        await self._scanner.scan(live)
        return trashed
