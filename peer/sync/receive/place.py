"""The place stage: moves staged files into the working copy, in batches that share a flush.

Each batch saves its rows together with the base and the outstanding paths, so an update can stop after any batch.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from peer.download.errors import stalled
from peer.download.space import DiskSpace, unfinished_bytes
from peer.home.records import PathIssue, PendingSwitch, Selection, WorkingCopy
from peer.paths import conflict_original_path
from peer.sharing.gone import ContentGoneError
from peer.sharing.offers import Offers
from peer.storage import sqlite_files
from peer.storage.plan import PathStep, Plan, Policy
from peer.storage.rows import RowChanges, TrashReason, disk_bytes
from peer.storage.staging import allocated_bytes
from peer.storage.store import Store
from peer.storage.threads import FileThreads, OnRead
from peer.storage.trash import Trash
from peer.storage.updates.updater import Outcome, Updater
from peer.sync import errors
from peer.sync.change_log import log_update, routine_log
from peer.sync.follow_moves import origins_of_puts
from peer.sync.privacy.databases import allow_database_copies, is_shared
from peer.sync.privacy.scan_options import remember_rules
from peer.sync.receive.guards import blocked_private_paths, fits_issue_limit
from peer.sync.receive.job import OutdatedPlanError, UpdateJob, Work, unchanged_files, unplaced_content
from peer.sync.scan.scanner import Scanner
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.relocation import advance_marker
from peer.tracker.agent import TrackerAgent
from trimaran.errors import ConflictError, TrimaranError
from trimaran.tasks import KeyedLocks, finish_even_if_cancelled

PLANS_MAX: Final = 4  # The most plans that one step applies, if the local files keep changing.
# These paths are skipped on purpose. Any other issue leaves the update incomplete, so that it is retried.
_PERSISTENT_ISSUES: Final = frozenset(
    {"unsafe-path", "unsafe-link", "keeps-changing", "side-file", "ignored"}
)


@dataclass(eq=False)
class Placer:
    _agent: TrackerAgent
    _store: Store
    _trash: Trash
    _space: DiskSpace
    _offers: Offers
    _copies: WorkingCopies
    _scanner: Scanner
    _file_threads: FileThreads
    _on_received: Callable[[WorkingCopy, RowChanges], None]  # Gets the rows that a two-way folder has placed.
    _quota_lock: KeyedLocks = field(default_factory=KeyedLocks)

    async def claim_quota(self, job: UpdateJob, plan: Plan) -> None:
        """Reserve the space that a plan needs within the folder's quota, or raise `TrimaranError`.

        The reservation replaces this working copy's previous one, so an empty plan releases it. The
        reservations of other running downloads in the folder count as used. A plan that writes nothing is
        never rejected.
        """
        copy, folder = job.copy, job.folder
        if folder is None or not folder.quota_bytes:
            return
        # A replaced file goes to the trash, which frees space when needed. It keeps what was shared from this path, though.
        evictable_bytes = sum(
            disk_bytes(step.old.signature.size_bytes)
            for step in plan.puts
            if step.old and step.new and step.reason is TrashReason.REPLACED and not copy.is_source
        )
        added_bytes = plan.new_bytes - evictable_bytes
        async with self._quota_lock(copy.parent):
            job.live.claimed_bytes = 0
            claims = {
                other.copy.staging_path: other.claimed_bytes
                for other in self._copies.within(copy.parent.as_posix())
                if other is not job.live and (other.claimed_bytes or other.copy.staging)
                if (other.copy.group, other.copy.parent) == (copy.group, copy.parent)
            }
            needed_bytes = added_bytes + await asyncio.to_thread(unfinished_bytes, claims)
            try:
                await asyncio.to_thread(
                    self._space.require_quota, copy.group, copy.parent, folder.quota_bytes, needed_bytes
                )
            except TrimaranError:
                if plan.new_bytes:
                    raise
            job.live.claimed_bytes = max(0, added_bytes)

    async def place(self, job: UpdateJob, work: Work, staged: set[bytes], *, is_last: bool = False) -> None:
        """Apply the steps that need no content besides the `staged` files, and remove them from `work.plan`.

        The last call applies all remaining steps, and finishes the update. Raises `OutdatedPlanError` if another plan
        is needed, and `TrimaranError` or `OSError` if the update fails.
        """
        if work.checked_by is not None and not is_last:
            raise stalled("missing-pieces", "no online device has the rest of this version")

        def waits(step: PathStep) -> bool:
            if step.new is None or step.source:
                return job.request is not None  # A `get` removes nothing until it has every file.
            return step.new.number in work.needed and step.new.content not in staged

        if work.plan.drops:
            work.plan.origins = await asyncio.to_thread(origins_of_puts, work.plan)
        batch, rest = (work.plan, Plan()) if is_last else await asyncio.to_thread(work.plan.split, waits)
        if not (is_last or batch.drops or batch.puts or batch.keeps or batch.deleted_rows):
            return
        # The download has checked the space for its files, but not for links and directories.
        await asyncio.to_thread(
            self._space.require,
            job.copy.group,
            job.copy.storage_root,
            batch.structure_bytes,
            is_automatic=job.folder is not None,
        )
        # A member decides how long the download takes, and the user may have added files meanwhile.
        if any(step.is_conflict for step in batch.puts):
            private_paths = await asyncio.to_thread(blocked_private_paths, self._store, job, batch)
            if private_paths:
                raise OutdatedPlanError  # The next plan skips those paths, so this does not repeat by itself.
        work.plan = rest
        # The download has proved that the group has this content, so an identical local file may now be served.
        work.trusted |= staged.intersection(item.content for item in unchanged_files(batch))
        await finish_even_if_cancelled(self._apply(job, work, batch, is_last=is_last))

    async def _apply(self, job: UpdateJob, work: Work, batch: Plan, *, is_last: bool) -> None:
        """Execute one batch, save its rows, and offer its files.

        After a crash in the middle, the journal has the rows of the files that were placed. The record that was saved
        with it asks for a full update, which does the rest.
        """
        live, copy, download = job.live, job.copy, job.result.download
        now = max(time.time(), self._agent.clock.tracker_time_seconds() or 0)  # Either clock may be wrong.

        def apply_plan(_: OnRead) -> Outcome:
            outcome = self._write_batch(job, work, batch, now)
            log_update(job.log_subject, live.copy, batch, outcome, job.policy, work.rows)
            self._record_batch(job, work, outcome)
            return outcome

        async with live.lock:
            live.apply(transitions.recheck)  # This is saved with the journal.
            with self._trash.changing(copy.parent):
                outcome = await self._file_threads.run(apply_plan, author=download.author)
        job.result.trashed += outcome.trashed
        job.result.is_own_copy |= not all(item.content in work.trusted for item in unchanged_files(batch))
        assert download.manifest is not None
        # The rows are durable now, so a first download need not wait until they are looked up again.
        is_first_download = not work.rows
        has_all_files = (
            is_last and work.takes_all and is_first_download and not (work.issues or job.result.is_own_copy)
        )
        await self._offers.offer(copy.group, job.version, download.manifest, has_all_files=has_all_files)
        if job.is_two_way:
            self._on_received(copy, outcome.rows)
        # After the last plan, each outdated path has an issue, which keeps `_finish` from marking the update as complete.
        if outcome.is_outdated and job.outdated_plans + 1 < PLANS_MAX:
            raise OutdatedPlanError
        if is_last:
            await self._finish(job, work, outcome)
        else:
            await self.claim_quota(job, work.plan)
            # A new row can end a finding of the last scan without any change on the disk, and so without an event.
            settled = outcome.rows.keys() & live.local.observation.issues.keys()
            if settled or outcome.conflict_copies or live.local.observation.changes:
                self._scanner.schedule(live, settled.union(outcome.conflict_copies))

    def _write_batch(self, job: UpdateJob, work: Work, batch: Plan, now: float) -> Outcome:
        """Journal a batch, and change the files. Blocks."""
        live, download = job.live, job.result.download

        def record_switch(inode: int) -> None:
            switch = PendingSwitch(job.version, Selection() if work.takes_all else job.selection, inode)
            live.commit(None, transitions.begin_switch, switch)

        umask = job.request.umask if job.request else None
        updater = Updater(
            live.copy,
            work.rows,
            self._store,
            download.staging,
            now,
            job.policy,
            umask,
            protects_idle_databases=job.is_two_way,
            # Services read mirrors, and what scripts `get`. A build tool leaves many files private by accident.
            keeps_files_private=live.synced_folder is not None
            and not live.synced_folder.undoes_local_changes,
        )
        # A mirror keeps no local files, so it has none to protect.
        is_mirror = job.policy is Policy.MIRROR or work.checked_by is not None
        changed = (step.path for step in (*batch.drops, *batch.puts) if not is_mirror)
        remember_rules(self._store, live, changed)
        return updater.apply_plan(
            batch,
            work.trusted.__contains__,
            is_atomic=work.checked_by is not None,
            before_switch=record_switch,
        )

    def _record_batch(self, job: UpdateJob, work: Work, outcome: Outcome) -> None:
        """Add a batch's outcome to `work`, and commit its rows with the new base. Blocks."""
        live = job.live
        issues = work.issues | outcome.issues
        if not fits_issue_limit(self._copies, job, issues):
            # One path that the disk has rejected is enough to keep the update incomplete, so that it is retried.
            rejected = (item for item in outcome.issues.items() if item[0] not in work.issues)
            issues = work.issues | dict(islice(rejected, 1))
            work.has_unlisted_issues = True
        work.issues = issues
        for path in outcome.rows.keys() - issues.keys():
            work.wanted.pop(path, None)  # The later batches of a large share need this memory.
        if outcome.rows:
            advance_marker(live)
        if job.is_two_way:
            live.apply(transitions.add_leftovers, outcome.remaining_folders.values())
            shared = (
                path
                for path in outcome.conflict_copies
                if is_shared(work.rows.get(conflict_original_path(path) or ""))
            )
            with suppress(OSError):  # The commit saves them too.
                allow_database_copies(live, shared)
        # The files have changed even if their rows cannot be saved. The journal then has the rows.
        live.apply(transitions.advance_base, job.version, None, issues)
        live.commit_update(
            outcome.rows, transitions.advance_base, job.version, job.outstanding_paths(work), issues
        )

    async def _finish(self, job: UpdateJob, work: Work, outcome: Outcome) -> None:
        """Scan the changed paths, and end the update. Raises `TrimaranError` if some paths could not be written."""
        live = job.live
        changed_paths = [
            *outcome.rows,
            *outcome.conflict_copies,
            *job.followed,
            *live.local.observation.modified,
        ]
        outcome.rows.clear()  # The rows have been saved, and the scan of a large share needs this memory.
        await self.claim_quota(job, Plan())
        if live.local.observation.modified or live.synced_folder is not None:
            await self._scanner.scan(live, changed_paths, may_hash=False)
        # A retry cannot store a name, but `get` must report that its download is incomplete.
        accepted = _PERSISTENT_ISSUES if job.request else _PERSISTENT_ISSUES | {"unstorable"}
        failed = {path: issue for path, issue in work.issues.items() if issue.code not in accepted}
        skipped_count = len(work.issues | outcome.issues)  # The record may lack some of the outcome's paths.
        finish = self._finish_sync if job.request is None else self._finish_get
        await finish(job, work, failed, skipped_count)

    async def _finish_get(
        self, job: UpdateJob, work: Work, failed: dict[str, PathIssue], skipped_count: int
    ) -> None:
        """Record the result of a `get`, and wake the commands that wait for it."""
        live, selection = job.live, job.selection_on_disk(work)
        # In a synced folder, a partial `get` leaves the rest to the next automatic update.
        leaves_rest = job.is_partial_get and selection.has_patterns and live.synced_folder is not None
        is_complete = not (failed or leaves_rest or job.result.outdated_files)
        live.apply(transitions.finish_update, selection, job.request, is_complete=is_complete)
        await self._copies.discard_download(live)
        if job.gone_files:
            error = ContentGoneError(job.version.group, job.version.name, job.gone_files)
            error.message += " The other files were downloaded."
            raise error
        if failed:
            sqlite_files.raise_if_waiting(work.issues)
            raise errors.not_all_written(live.copy, skipped_count)
        routine_log.info("downloaded %s@%d for `get`", job.copy.label, job.version.version)
        live.finish_request(job.result)

    async def _finish_sync(
        self, job: UpdateJob, work: Work, failed: dict[str, PathIssue], skipped_count: int
    ) -> None:
        """Record the result of an automatic update. If a path has `failed`, the reconciler retries the update."""
        live, label = job.live, job.copy.label
        live.apply(transitions.finish_update, job.selection_on_disk(work), None, is_complete=not failed)
        staged = (allocated_bytes(live.copy.staging_path, content) for content in unplaced_content(work))
        if len(failed) > 0 and await asyncio.to_thread(any, staged):
            await self._copies.save(live)  # The next attempt places these files without a download.
        else:
            await self._copies.discard_download(live)
        if failed:
            sqlite_files.raise_if_waiting(failed)
            path, issue = next(iter(failed.items()))
            total = f" ({skipped_count} paths are not synced)" if skipped_count > 1 else ""
            raise ConflictError(f"{path}: {issue.message}{total}", code=issue.code)
        routine_log.info("synced %s@%d", label, job.version.version)
