"""Reviews the changes from a time when a folder could not publish. `peer.sync.planning.consent` has the rules."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from msgspec.structs import replace

from peer.errors import translated_errors
from peer.home.holds import EARLIER, EARLIER_CHANGE, QUESTION_CODES, Hold
from peer.home.records import NO_WRITE_ACCESS, NOT_PUBLISHING
from peer.paths import path_in_share
from peer.storage.plan import FOLDER_ROW
from peer.storage.rows import Row
from peer.storage.store import Store
from peer.storage.tree_walk import ScannedFile, ScanOptions
from peer.sync.change_log import log_paths, subject_of
from peer.sync.planning.consent import missing_paths
from peer.sync.planning.situation import Presence, Review, Situation
from peer.sync.privacy.ledger import Ledger
from peer.sync.publish.hashing import Hashing
from peer.sync.scan.scanner import Scanner
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.local_state import Change
from peer.tracker.agent import TrackerAgent


@dataclass(eq=False)
class ConsentGuard:
    """Runs the step `Review`. Its methods raise `TrimaranError` and `OSError`."""

    _agent: TrackerAgent
    _store: Store
    _copies: WorkingCopies
    _scanner: Scanner
    _hashing: Hashing

    async def current_membership(self, live: LiveCopy) -> str:
        """Ask the trackers for the user's membership in the group of a working copy."""
        with translated_errors():
            return await self._agent.views.refresh_membership(live.copy.group)

    async def review(self, live: LiveCopy, situation: Situation, step: Review) -> None:
        recorded = live.membership
        if step.membership is None:
            await self.current_membership(live)  # The planner then decides what follows from it.
        elif step.membership == NO_WRITE_ACCESS or not recorded:
            await live.in_thread(live.save_membership, step.membership)
            await self._copies.save(live)
        elif recorded == NOT_PUBLISHING:
            await self.review_deletions(live, asks=False)
        else:
            await self._hold_all(live, step.membership)

    async def review_deletions(self, live: LiveCopy, *, asks: bool) -> Collection[str]:
        """Keep the deletions of a folder that has begun to publish from the group, and return their paths.

        The files are downloaded again, or with `asks` become a question together with their directories. No step may be running, except `Review`.
        """
        if (changes := await self._all_changes(live)) is None:
            return ()
        removed = await asyncio.to_thread(self._removed_rows, live, changes)
        written = await self._rows_of_possible_moves(live, changes, removed.values())
        directories = {path for path, change in changes.items() if change is FOLDER_ROW}
        missing = await asyncio.to_thread(missing_paths, removed, written, directories)
        # A file whose name a directory has taken comes back in any case, and the directory becomes a conflict copy.
        held = dict[str, Change].fromkeys(missing - directories) if asks else {}
        restored = missing - held.keys()
        await self._finish(live, "", held, restored)
        event = "downloading {} again, because they were deleted while the folder did not share changes"
        await asyncio.to_thread(log_paths, subject_of(live.copy), event, restored)
        return held.keys() if asks else [path for path in missing if not removed[path].is_folder]

    async def _hold_all(self, live: LiveCopy, membership: str) -> None:
        if (changes := await self._all_changes(live)) is None:
            return
        # A path that cannot be read now, such as an open database, may have changed too. A secret has its own question.
        issues = live.local.observation.issues
        unknown: dict[str, Change] = {
            path: FOLDER_ROW for path, issue in issues.items() if issue.code not in QUESTION_CODES
        }
        await self._finish(live, membership, unknown | changes, ())

    async def _all_changes(self, live: LiveCopy) -> dict[str, Change] | None:
        """Scan a working copy, and return its changes, including the held ones. Return None if it cannot be read."""
        await live.in_thread(live.replay_journal)
        await self._scanner.scan(live)
        found, top = live.local.observation, live.copy.top
        is_unreadable = top in found.issues and top not in found.held
        if live not in self._copies or found.presence is not Presence.PRESENT or is_unreadable:
            return None
        return found.changes | found.held

    def _removed_rows(self, live: LiveCopy, changes: Mapping[str, Change]) -> dict[str, Row]:
        """Return the rows of the paths that are gone, and of the files that have become directories. Blocks."""
        paths = [path for path, change in changes.items() if not isinstance(change, ScannedFile)]
        return dict(self._store.index.rows_at(live.copy, paths))

    async def _rows_of_possible_moves(
        self, live: LiveCopy, changes: Mapping[str, Change], removed: Collection[Row]
    ) -> dict[str, Row]:
        """Return the rows of the changed files that may have a removed one's content. Renamed files are not read."""
        by_signature = {row.signature: row for row in removed if not row.is_folder}
        sizes = {signature.size_bytes for signature in by_signature}
        renamed, others = {}, {}
        for path, change in changes.items():
            if isinstance(change, ScannedFile) and change.signature in by_signature:
                renamed[path] = by_signature[change.signature]
            elif isinstance(change, ScannedFile) and change.signature.size_bytes in sizes:
                others[path] = change
        return renamed | await self._hashing.hash_files(live, others)

    async def _finish(
        self, live: LiveCopy, membership: str, held: Mapping[str, Change], restored: Collection[str]
    ) -> None:
        """Save the outcome of a review. The `restored` paths lose their rows, so that the next update brings them."""

        def save() -> None:
            ledger = Ledger(live.copy, live.holds, ScanOptions())
            for path, change in held.items():
                if ledger.entries.get(path_in_share(path), Hold("")).is_undone:
                    del ledger.entries[path_in_share(path)]  # The earlier answer does not cover this change.
                kind: Literal["deleted", "file"] = "deleted" if change is None else "file"
                ledger.record(path_in_share(path), Hold(EARLIER, EARLIER_CHANGE.message, kind=kind))
            before = live.holds
            try:
                with live.committing(
                    dict.fromkeys(restored), transitions.finish_review, held, restores=bool(restored)
                ):
                    live.save_holds(replace(ledger.result(), membership=membership))
            except OSError:
                with suppress(OSError):  # The review is repeated, so it must not ask yet.
                    live.save_holds(replace(live.holds, entries=before.entries, membership=before.membership))
                raise
            # A scan that has not looked for these changes would end the hold.
            live.local.unreported.update(held)

        await live.in_thread(save)
        if held or restored:
            await self._scanner.scan(live)
