"""Renders the status of synced folders for `sync list`.

Each share's status comes from the planner, so a report cannot disagree with what the engine does.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.api import types as t
from peer.download.space import DiskSpace
from peer.home.records import FolderConfig, PathIssue
from peer.home.state_db import StateDatabase
from peer.paths import base_name, conflict_original_path, is_housekeeping, is_utf8
from peer.storage.plan import Selector
from peer.storage.store import Store
from peer.storage.threads import Author, FileThreads
from peer.sync.exec_hooks.hooks import Hooks
from peer.sync.planning.situation import Presence, Status
from peer.sync.planning.statuses import FOLDER_PAUSED, STARTING, SYNCED_ELSEWHERE, SYNCING
from peer.sync.planning.targets import why_mode_is_unsupported
from peer.sync.planning.versions import has_version
from peer.sync.reconciler import Reconciler
from peer.sync.scan.watches import Watches
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.status.deletions import deletion_notices
from peer.sync.status.places import PlaceProblem, place_problem
from peer.sync.status.questions import QUESTIONS, open_questions
from peer.sync.status.reporter import Reporter
from peer.sync.status.space_question import space_question, waiting_for_space
from peer.sync.status.transfers import known_state
from peer.tracker.agent import TrackerAgent
from trimaran.hints import command_line
from trimaran.reports import OPTION_FLAGS, Conflict, SkippedShare, SyncFolder, SyncState
from trimaran.tasks import TaskSet

PATHS_MAX: Final = 100  # The maximum number of unpublished or missing paths in the report of a folder.
NAME_TAKEN: Final = Status(SyncState.BLOCKED, "target-exists", "another file has this name")
NOT_MIRRORED: Final = (
    "local changes are kept, because this device shares it or it contains another shared file or folder"
)
# Shares with these status codes are left out of `SyncFolder.skipped`. They count as up to date, or their
# paths are listed as unpublished.
_LISTED_ELSEWHERE: Final = ("", "synced-elsewhere", "unpublished", "local-changes", FOLDER_PAUSED.code)
_PENDING_CODES: Final = ("scanning", "starting", "no-share")  # Such shares count as being on their way.
# A folder has the first of these states that any of its shares has.
_WORST_FIRST: Final = (
    SyncState.BLOCKED,
    SyncState.WAITING,
    SyncState.SYNCING,
    SyncState.PARTIAL,
    SyncState.SKIPPED,
)


class FolderShare(NamedTuple):
    """One share of a synced folder. It has a head, a working copy, or both."""

    name: str
    head: t.FileView | None
    live: LiveCopy | None
    status: Status
    has_arrived: bool = False  # The head is on disk, although there may be local changes or a hook to run.


@dataclass(eq=False)
class FolderReports:
    _agent: TrackerAgent
    _store: Store
    _space: DiskSpace
    _copies: WorkingCopies
    _watches: Watches
    _hooks: Hooks
    _reconciler: Reconciler
    _reporter: Reporter
    _scan_threads: FileThreads
    _probes: TaskSet = field(default_factory=TaskSet)  # Nothing waits for these tasks when the engine stops.

    def folder_shares(self, folder: FolderConfig) -> Iterator[FolderShare]:
        """Yield the status of each share in a folder. `sync list` and `rollout` both render this."""
        view, members = self._agent.views.get(folder.group), self._copies.in_folder(folder)
        for live in members:
            head, status = live.head, self._reconciler.status(live)
            if folder.is_single_share and not (folder.publishes and live.copy.share_id):
                # The working copy is about to be bound to the share with this name, which must not count as
                # unwanted.
                named = view.by_name(folder.name)
                head = view.followed(named.share_id, folder.tag) if named else head
            has_head = head is not None and has_version(live.copy, head) and live.copy.is_complete
            is_present = (
                live.local.disk.presence is Presence.PRESENT and status.state is not SyncState.SKIPPED
            )
            has_arrived = has_head and is_present and live.download is None
            yield FolderShare(live.name, head, live, status, has_arrived)
        if view.is_loaded and folder.is_group_folder:
            for share_id in view.shares.keys() - {live.copy.share_id for live in members}:
                head = view.shares[share_id]
                if any(live.is_nested_in(folder) for live in self._copies.for_share(folder.group, share_id)):
                    yield FolderShare(head.name, head, None, SYNCED_ELSEWHERE)
                    continue
                occupants = self._copies.at(f"{folder.path.rstrip('/')}/{head.name}")
                is_blocked = any(
                    live.is_nested_in(folder) or self._reconciler.status(live).state is SyncState.BLOCKED
                    for live in occupants
                )
                yield FolderShare(head.name, head, None, NAME_TAKEN if is_blocked else SYNCING)

    async def folder_report(self, folder: FolderConfig) -> SyncFolder:
        """Return a synced folder's entry for `sync list`.

        `present` counts the shares that are on this device, and `pending` counts those that are on their way.
        """
        if (probed := await self._probe_disk(folder)) is None:
            return replace(
                _empty_report(folder),
                sync_state=SyncState.STALLED,
                reason_code="disk-stalled",
                reason="its disk does not respond",
            )
        misplaced, entries = probed
        # A command may have changed the settings meanwhile, and the old ones have no working copies.
        folder = self._copies.folders.get((folder.group, folder.path), folder)
        mirrored = {live.copy.path for live in self._copies.in_folder(folder) if self._is_mirrored(live)}
        report = replace(
            _empty_report(folder),
            conflicts=[
                conflict
                for conflict in _top_level_conflicts(folder, entries)
                if conflict.path not in mirrored
            ],
            unlisted_reason=self._reporter.rejection(folder.group.name),
            unwatched_reason=max(map(self._watches.problem, self._copies.in_folder(folder)), default=""),
            moved_to=misplaced.moved_to if misplaced else "",
        )
        if (problem := self._folder_problem(folder) or (misplaced.status if misplaced else None)) is not None:
            present = sum(live.copy.base is not None for live in self._copies.in_folder(folder))
            # After a loss of access, the files are still on disk. With any other problem, none are counted.
            present = present if problem.code in ("access-lost", "login-ended") else 0
            return replace(
                report,
                sync_state=problem.state,
                present=present,
                reason_code=problem.code,
                reason=problem.message,
            )

        report.unpublished.extend(self._unshared_entries(folder, entries))
        present, pending, missing_count, states = 0, 0, 0, set()
        for name, head, live, status, has_arrived in self.folder_shares(folder):
            if live is not None:
                report.conflicts.extend(self._conflicts(live, folder))
                if head is not None:
                    report.deletions.extend(deletion_notices(live))
                disk = live.local.disk
                changed = (*disk.changes, *disk.busy, *disk.added) if not folder.undoes_local_changes else ()
                changed += tuple(live.local.observation.unselected)
                report.unpublished.extend(
                    (live.copy.parent / path).as_posix() for path in islice(changed, PATHS_MAX)
                )
                # Until the driver starts, a thread may still be preparing the staging folder.
                if live.download and live.download.driver and live.download.staging:
                    unfinished = live.download.staging.unfinished_paths()[:PATHS_MAX]
                    missing_count += live.download.count_missing_files()
                    is_folder = live.download.version.kind == "folder"
                    report.missing.extend(
                        f"{live.copy.path}/{path}" if is_folder else live.copy.path for path in unfinished
                    )
                if live.copy.id in self._hooks.running:
                    report = replace(report, command_runs_for=live.copy.name)
                if folder.is_single_share:
                    report = replace(report, name=name, reason_code=status.code, reason=status.message)
            is_intentional = status.state is SyncState.SKIPPED
            # A group folder is up to date without the shares that the user has left out, but a single share is
            # not.
            if folder.is_single_share or not is_intentional:
                states.add(_effect_on_folder(status, report))
            if head is None and is_intentional:
                continue
            entry = SkippedShare(
                name=name, code=status.code, reason=status.message, is_intentional=is_intentional
            )
            is_here = has_arrived or status.code == "synced-elsewhere"
            is_pending = status.state is SyncState.SYNCING or status.code in _PENDING_CODES
            present += is_here
            pending += is_pending and not is_here
            if status.code == "hook-failed":
                report.command_failures.append(entry)
            elif status.code not in _LISTED_ELSEWHERE and not is_pending:
                report.skipped.append(entry)
        report.questions.extend(await open_questions(self._copies.held_paths(folder), folder))
        if waiting := waiting_for_space(self._copies, folder):
            report.questions.append(await asyncio.to_thread(space_question, waiting, folder, self._space))
        worst = next((state for state in _WORST_FIRST if state in states), SyncState.UP_TO_DATE)
        if folder.is_paused:
            worst = SyncState.PAUSED
        elif report.questions:
            worst = SyncState.NEEDS_ANSWER
        report = replace(
            report,
            sync_state=worst,
            present=present,
            pending=pending,
            skipped=sorted(report.skipped, key=lambda skipped: skipped.name),
            ignored=list(islice(self._ignored(folder), PATHS_MAX)),
            conflicts=sorted(report.conflicts, key=lambda conflict: conflict.path),
            unpublished=sorted(report.unpublished)[:PATHS_MAX],
            missing=sorted(report.missing)[:PATHS_MAX],
            missing_count=missing_count,
        )
        return self.with_known_state(report)

    def with_known_state(self, report: SyncFolder) -> SyncFolder:
        """Return a report with the state that `known_state` gives, and with the reason for a stall."""
        state = known_state(self._agent, report.sync_state, report.folder)
        if state is SyncState.STALLED and report.sync_state is not state:
            reason = self._agent.watchdog.problems(report.folder)[0]
            report = replace(report, reason_code="daemon-stalled", reason=reason)
        return replace(report, sync_state=state)

    async def _probe_disk(self, folder: FolderConfig) -> tuple[PlaceProblem | None, list[Path]] | None:
        """Return a folder's `place_problem` and `_top_level_entries`, or None if its disk does not respond."""
        copies = [live.copy for live in self._copies.in_folder(folder)]

        def probe(_: object) -> tuple[PlaceProblem | None, list[Path]]:
            return (
                place_problem(self._store.index, folder, copies, self._copies.records),
                _top_level_entries(folder),
            )

        # With a quota of its own, a folder's probes neither wait for scans nor fill the pool while they hang.
        task = self._probes.start(self._scan_threads.run(probe, author=Author(folder.path, "status")))
        try:
            await asyncio.wait({task}, timeout=self._agent.timings.disk_probe_seconds)
            return task.result() if task.done() else None
        finally:
            task.cancel()

    def _folder_problem(self, folder: FolderConfig) -> Status | None:
        """Return why nothing in a folder can be synced, whatever is on its disk, or None."""
        view = self._agent.views.get(folder.group)
        if self._agent.credentials.is_former_group(*folder.group):
            again = command_line("sync add", folder.group.name)
            message = f"another group now has this name; to sync that group: {again}"
            return Status(SyncState.BLOCKED, "group-replaced", message)
        if unsupported := why_mode_is_unsupported(folder, is_file=False):
            effect = (
                "Your files are untouched. Copy any ignore file at the top into the folders that it covers."
            )
            return Status(
                SyncState.BLOCKED, "not-a-folder", f"{unsupported.reason} {effect} {unsupported.advice}"
            )
        if view.lost_reason:
            return Status(SyncState.BLOCKED, "access-lost", view.lost_reason)
        if self._agent.credentials.login_error is not None:
            return Status(SyncState.BLOCKED, "login-ended", "the login has ended; log in again")
        # During an outage, the saved view is good enough to list the local changes.
        if not view.is_loaded and not self._agent.is_outage_confirmed:
            return FOLDER_PAUSED if folder.is_paused else STARTING
        return None

    def _unshared_entries(self, folder: FolderConfig, entries: list[Path]) -> Iterator[str]:
        """Yield the user's own entries in a group folder, which never publishes them."""
        if folder.is_single_share or folder.undoes_local_changes:
            return
        selector = Selector(folder.selection)
        for entry in entries:
            is_hidden = is_housekeeping(entry.name) or selector.excludes(entry.name)
            if is_utf8(entry.name) and not is_hidden and not self._copies.at(entry.as_posix()):
                yield entry.as_posix()

    def _is_mirrored(self, live: LiveCopy) -> bool:
        """Whether local changes to a working copy are reverted, so that its conflicts cannot be resolved here."""
        folder = self._copies.effective_folder(live)
        return folder is not None and folder.undoes_local_changes

    def _ignored(self, folder: FolderConfig) -> Iterator[Conflict]:
        for live in self._copies.in_folder(folder):
            for path, issue in (live.copy.issues | live.local.observation.ignored).items():
                if folder.skips_on_purpose(issue):
                    yield _skipped_path(live.copy.parent / path, issue)

    def _conflicts(self, live: LiveCopy, folder: FolderConfig) -> Iterator[Conflict]:
        """Yield the paths of a working copy that need the user's attention: conflict copies and skipped paths."""
        copy = live.copy
        for path in () if self._is_mirrored(live) else live.local.observation.conflicts:
            # A path without a slash is a conflict copy of a whole share, which `_top_level_conflicts` reports.
            if "/" in path and os.path.lexists(copy.parent / path):
                yield _conflict_copy(copy.parent / path, conflict_original_path(path) or path)
        for path, issue in (*copy.issues.items(), *live.local.disk.issues.items()):
            if issue.code not in (*QUESTIONS, "no-space") and not folder.skips_on_purpose(issue):
                yield _skipped_path(copy.parent / path, issue)
        # A mirror treats some working copies as receive-only, so their local changes are not reverted.
        is_spared = folder.undoes_local_changes and not self._is_mirrored(live)
        if is_spared and (live.local.disk.changes or live.local.disk.added):
            yield Conflict(path=copy.path, reason=NOT_MIRRORED, code="local-changes")


def _effect_on_folder(status: Status, report: SyncFolder) -> SyncState:
    """Return the state that a share gives its folder. A folder is blocked only if nothing in it syncs."""
    path_codes = ("local-changes", *(conflict.code for conflict in report.conflicts))
    if status.state is SyncState.BLOCKED and (report.is_group_folder or status.code in path_codes):
        return SyncState.PARTIAL
    return status.state


def saved_folder_reports(database: StateDatabase, user: str, reason: str) -> list[SyncFolder]:
    """Return the synced folders of a home whose engine is not running, each waiting for `reason`. Blocks."""
    copies = [
        copy
        for copy in database.copies()
        if copy.user == user and copy.base is not None and not copy.is_removed
    ]
    reports = []
    for folder in database.folders(user):
        paths = (
            copy.path if folder.is_single_share else copy.parent.as_posix()
            for copy in copies
            if copy.group == folder.group
        )
        present = sum(path == folder.path for path in paths)
        reports.append(replace(_empty_report(folder), present=present, reason=reason))
    return reports


def _empty_report(folder: FolderConfig) -> SyncFolder:
    return SyncFolder(
        group=folder.group.name,
        name=folder.name,
        folder=folder.path,
        mode=folder.mode,
        **{option: getattr(folder, option) for option in OPTION_FLAGS},
    )


def _top_level_entries(folder: FolderConfig) -> list[Path]:
    """Return the entries of the directory that has a folder's working copies, if it is readable. Blocks."""
    path = Path(folder.path)
    try:
        return list((path.parent if folder.is_single_share else path).iterdir())
    except OSError:
        return []


def _top_level_conflicts(folder: FolderConfig, entries: list[Path]) -> Iterator[Conflict]:
    """Yield the conflict copies of whole shares, which lie next to them."""
    for entry in entries:
        original = conflict_original_path(entry.name)
        if original and (folder.is_group_folder or original == base_name(folder.path)):
            yield _conflict_copy(entry, original)


def _skipped_path(path: Path, issue: PathIssue) -> Conflict:
    return Conflict(path=path.as_posix(), reason=issue.message, code=issue.code)


def _conflict_copy(path: Path, original: str) -> Conflict:
    return Conflict(
        path=path.as_posix(),
        reason=f"a conflicting version of {base_name(original)}; merge it, and delete this copy",
        original=path.with_name(base_name(original)).as_posix(),
    )
