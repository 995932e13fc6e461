"""Creates the working copies of synced folders, and notices when the disk of a group folder is away.

A folder that syncs one share is itself the working copy. A group folder contains a working copy for each
share. It also has a metadata folder, whose absence means that its disk is unmounted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path

from cluster.api import types as t
from peer.home.records import FolderConfig, GroupKey
from peer.paths import METADATA_FOLDER, storable_name
from peer.sync.scan.scanner import Scanner
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.local_state import LocalState
from peer.tracker.agent import TrackerAgent
from peer.tracker.group_view import GroupView
from trimaran.tasks import KeyedLocks


@dataclass(eq=False)
class TopLevel:
    """Creates working copies for the shares that synced folders want."""

    _agent: TrackerAgent
    _copies: WorkingCopies
    _scanner: Scanner

    def __post_init__(self) -> None:
        self.lock = KeyedLocks()  # Held, by path, while a folder is scanned.
        self.unavailable: dict[FolderConfig, str] = {}  # The group folders that cannot be read, and why.
        self._copies.on_vacated = self._fill_vacancy
        self._agent.views.subscribe(self._view_changed)

    def _view_changed(self, view: GroupView, share_ids: Collection[int] | None) -> None:
        """Create working copies for the shares that have changed.

        None means that any share may have changed.
        """
        for folder in self._copies.folders.values():
            if folder.group == view.key:
                heads = view.shares.values() if share_ids is None else map(view.shares.get, share_ids)
                self.populate(folder, view, filter(None, heads))

    def _fill_vacancy(self, group: GroupKey, path: str, share_id: int) -> None:
        """Create the working copies that are missing after another one has left a path or a share."""
        view = self._agent.views.get(group)
        heads = [view.shares.get(share_id), view.by_name(path.rpartition("/")[2])]
        for folder in self._copies.folders.values():
            if folder.group == group:
                self.populate(folder, view, filter(None, heads))

    def populate(self, folder: FolderConfig, view: GroupView, heads: Iterable[t.FileView]) -> None:
        """Create the missing working copies of these shares. A share whose path is taken must wait for it."""
        copies = self._copies

        def has_member(candidates: Iterable[LiveCopy]) -> bool:
            return any(live.synced_folder == folder or live.is_nested_in(folder) for live in candidates)

        if folder.is_single_share:
            if not has_member(copies.at(folder.path)):
                live = copies.create(folder.group, folder.name, Path(folder.path))
                live.apply(transitions.join_folder, folder.name)
                live.local = LocalState()
                self._scanner.schedule(live, [live.copy.top])
        elif view.is_loaded:
            for head in heads:
                # Nothing is written under a substitute, but the working copy reports why the share is missing.
                path = f"{folder.path.rstrip('/')}/{storable_name(head.name)}"
                if not has_member((*copies.for_share(folder.group, head.share_id), *copies.at(path))):
                    copies.create(folder.group, head.name, Path(path), head)

    async def scan(self, folder: FolderConfig) -> None:
        """Check that a group folder is available."""
        copies = self._copies
        if folder.is_single_share:
            return
        async with self.lock(folder.path):
            try:
                await asyncio.to_thread(Path(folder.path, METADATA_FOLDER).stat)
            except OSError as error:
                self.unavailable[folder] = error.strerror or "unknown error"
                return
            # The disk is back, so the failures that its absence caused no longer apply.
            if self.unavailable.pop(folder, None) is not None:
                for live in copies.in_folder(folder):
                    live.failures.clear()
                    copies.mark_dirty(live)
                    if live.is_saved:
                        self._scanner.schedule(live, [live.copy.top])
