"""Handles the files that differ from the group's because they are out of date, and not because of an edit.

There is one remedy, which is to *rewind* their rows: a row is made to describe what is on disk. The difference then
lies between the row and the version, so the next update removes it, and moves any old file to the trash.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from cluster.api import types as t
from peer.download.downloads import Downloads
from peer.errors import is_transient
from peer.home.holds import EARLIER
from peer.home.records import FolderConfig
from peer.manifest import Manifest
from peer.paths import outermost_paths, path_in_share
from peer.sharing.fetcher import FetchRequest
from peer.sharing.offers import Offers
from peer.storage.plan import FOLDER_ROW, Selector, TargetEntry, target_entries
from peer.storage.rows import ContentScope, Row, RowChanges, TrashReason
from peer.storage.store import Store
from peer.storage.tree_walk import ScannedFile, scan
from peer.sync.planning.situation import Adopt, Rewind, Situation
from peer.sync.privacy.scan_options import saved_scan_options
from peer.sync.publish.hashing import Hashing
from peer.sync.scan.scanner import Scanner
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy, Transition
from peer.sync.state.local_state import Change
from peer.tracker.agent import TrackerAgent
from trimaran.errors import TrimaranError, UnavailableError

# How often a new folder tries again to fetch a likely manifest, before it goes on with the other versions.
ADOPTION_RETRIES: Final = 4


@dataclass(eq=False)
class Rewinder:
    """Runs the steps `Adopt` and `Rewind`. Its methods raise `TrimaranError` and `OSError`."""

    _agent: TrackerAgent
    _store: Store
    _offers: Offers
    _downloads: Downloads
    _copies: WorkingCopies
    _scanner: Scanner
    _hashing: Hashing

    async def rewind(self, live: LiveCopy, situation: Situation, step: Rewind) -> None:
        await self._scanner.scan(live)
        await self._commit(live, live.local.observation.stale, transitions.recheck)

    async def undo_held_changes(self, live: LiveCopy, paths: Collection[str]) -> None:
        """Rewind those of the paths that are still held. An edit ends the hold of a loss, but not of an earlier change."""
        await live.in_thread(live.replay_journal)  # This is no step, so the reconciler has not done that.
        await self._scanner.scan(live)
        held = {
            path: live.local.observation.held[path] for path in live.local.observation.held.keys() & paths
        }
        rows: RowChanges = {path: None for path, change in held.items() if change is None}
        rows |= {path: FOLDER_ROW for path, change in held.items() if change is FOLDER_ROW}
        files = {path: change for path, change in held.items() if isinstance(change, ScannedFile)}
        for path, row in (await self._hashing.hash_files(live, files)).items():
            rows[path] = replace(row, scope=ContentScope.LOCAL, is_published=False)
        # An earlier change that is being written, and could not be hashed, stays in the question.
        issues = live.local.observation.issues
        earlier = {path for path in held if path in issues and issues[path].code == EARLIER}
        undone = set(map(path_in_share, earlier & rows.keys()))

        def save() -> None:
            before = live.holds
            entries = {
                path: replace(hold, is_undone=True) if path in undone else hold
                for path, hold in before.entries.items()
                if path not in undone or hold.kind == "file"
            }
            try:
                with live.committing(rows, transitions.undo_changes, held):
                    live.save_holds(replace(before, entries=entries))
            except OSError:
                live.save_holds(before)  # Holds apply even if they cannot be saved.
                raise

        await live.in_thread(save)
        await self._scanner.scan(live)

    async def adopt(self, live: LiveCopy, situation: Situation, step: Adopt) -> None:
        """Rewind the files of a new or restored folder that equal one of their own listed states."""
        assert situation.folder is not None
        rows: RowChanges = {}
        versions: list[t.FileView] = []
        if await asyncio.to_thread(live.copy.exists):
            await self._scanner.scan(live)
            if unknown := await asyncio.to_thread(self._paths_without_rows, live, situation.folder):
                rows, versions = await self._find_in_history(live, situation, unknown)
        if rows or live.copy.is_restored:
            await self._commit(live, rows, transitions.finish_adoption, versions)
        live.has_tried_adoption = True

    async def _commit(
        self,
        live: LiveCopy,
        rows: RowChanges,
        transition: Transition[[]],
        sources: Collection[t.FileView] = (),
    ) -> None:
        """Commit rows, and scan. `sources` are the versions of their content, which may be withdrawn by now."""

        def save() -> None:
            with live.committing(rows, transition) as copy:
                for version in sources:
                    self._offers.mark_files_if_unlisted(copy.group, version)

        await live.in_thread(save)
        await self._scanner.scan(live)

    def _paths_without_rows(self, live: LiveCopy, folder: FolderConfig) -> dict[str, Change]:
        """Return the entries that have no row, except private ones, whose hashes a member could guess. Blocks."""
        copy, selector = live.copy, Selector(folder.selection)
        entries = live.local.observation.changes
        if not folder.publishes:  # Its regular scans do not list the files.
            found = scan(Path(copy.path), saved_scan_options(self._store, copy, folder))
            if found.path.as_posix() != copy.path:
                return {}
            entries = {path: file for path, file in found.files.items() if selector.selects(path)}
            entries |= {path: FOLDER_ROW for path in found.folders if selector.selects(path, is_folder=True)}
        known = {path for path, _ in self._store.index.rows_at(copy, entries)}
        if entries.get(copy.top) is FOLDER_ROW:
            known.add(copy.top)  # An empty folder needs no history.
        return {path: entry for path, entry in entries.items() if entry and path not in known}

    async def _find_in_history(
        self, live: LiveCopy, situation: Situation, unknown: dict[str, Change]
    ) -> tuple[RowChanges, list[t.FileView]]:
        """Return rows for those of the `unknown` entries that some version has at the same path, and those versions."""
        assert situation.folder is not None
        # A two-way folder would publish these files anyway. Any other must not serve what it has not downloaded.
        scope = ContentScope.GROUP if situation.folder.publishes else ContentScope.LOCAL
        # The history store protects one published state of each file, and that must remain the user's own.
        trash = await asyncio.to_thread(self._store.index.trash, live.copy.parent.as_posix())
        protected = {row.path for row in trash if row.reason is TrashReason.SHARED}
        hashed: dict[str, Row] = {}
        rows: RowChanges = {}
        size_bytes = sum(
            file.signature.size_bytes
            for file in unknown.values()
            if isinstance(file, ScannedFile) and file.target is None
        )
        sources, newer = [], None
        for version in await self._versions_to_compare(live, situation):
            if (manifest := await self._fetch_manifest(live, situation, version, size_bytes)) is None:
                continue
            states = await asyncio.to_thread(_states_of, unknown, live.copy.top, manifest, newer)
            files = {
                path: file
                for path in states.keys() - hashed.keys()
                if isinstance(file := unknown[path], ScannedFile)
                if file.target is not None or file.signature.size_bytes == states[path].size_bytes
            }
            hashed |= await self._hashing.hash_files(live, files)
            count_before = len(rows)
            for path, state in states.items():
                if state.is_folder and unknown[path] is FOLDER_ROW:
                    rows[path] = FOLDER_ROW
                elif path in hashed and hashed[path].content == state.content:
                    # This may be the file's last copy, so it gets the protection of a published file in the trash.
                    rows[path] = replace(
                        hashed[path], scope=scope, is_published=state.is_file and path not in protected
                    )
            if len(rows) > count_before:
                sources.append(version)
            if len(rows) == len(unknown):
                break
            newer = manifest
        return rows, sources

    async def _versions_to_compare(self, live: LiveCopy, situation: Situation) -> list[t.FileView]:
        """Return the versions that the head or the base includes, newest first."""
        copy, views = live.copy, self._agent.views
        views.track(copy.group, copy.share_id)
        await views.wait_for_histories(copy.group, [copy.share_id])
        if (history := situation.history) is None:
            raise UnavailableError("waiting for its history", code="cluster-unavailable")
        current = [history[-1], copy.base or history[-1]]
        return [version for version in reversed(history) if any(other.includes(version) for other in current)]

    async def _fetch_manifest(
        self, live: LiveCopy, situation: Situation, version: t.FileView, size_bytes: int
    ) -> Manifest | None:
        """Return a version's manifest, or None if no peer sends it. Its files may then become conflict copies.

        A new folder waits for the likely versions: the head, and those that have the size of its own files.
        """
        assert situation.folder is not None and situation.head is not None
        failure = live.failures.get(Adopt)
        is_likely = version.version_id == situation.head.version_id or version.size_bytes == size_bytes
        must_wait = live.copy.base is None and is_likely
        patience_seconds = self._agent.timings.unavailable_seconds if must_wait else 0
        request = FetchRequest(
            live.copy.group, live.name, version.manifest_id, patience_seconds=patience_seconds
        )
        try:
            await self._downloads.offer_manifest(request, version, situation.folder.quota_bytes)
        except TrimaranError as error:
            if must_wait and is_transient(error) and (failure is None or failure.count < ADOPTION_RETRIES):
                raise
            return None
        return await self._downloads.saved_manifest(version)


def _states_of(
    paths: Collection[str], top: str, manifest: Manifest, newer: Manifest | None
) -> dict[str, TargetEntry]:
    """Return a version's entries at these paths. Those that equal the `newer` version's may be left out. Blocks."""
    subtrees = None
    if newer is not None and manifest.kind == newer.kind == "folder":
        subtrees = outermost_paths({f"{top}/{path}" for path in manifest.changed_paths(newer)})
    return {
        path: entry
        for path, entry in target_entries(manifest, top, subtrees=subtrees).items()
        if path in paths
    }
