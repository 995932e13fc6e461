"""Derives what `trimaran rollout` shows for this device from the sync status of its folders that receive."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from msgspec import Struct

from cluster.api import types as t
from peer.home.records import FolderConfig, GroupKey
from peer.supervision.supervisor import Supervisor
from peer.sync.exec_hooks.hooks import Hooks
from peer.sync.planning.situation import Publish, RunHook
from peer.sync.state.copies import WorkingCopies
from peer.sync.status.folders import FolderReports, FolderShare
from peer.sync.status.public_reasons import UNAVAILABLE_FOLDER, public_reason
from peer.sync.status.reporter import GroupSyncStatus, Reporter, ShareStatus
from peer.sync.top_level.discovery import TopLevel
from peer.tracker.agent import TrackerAgent
from peer.tracker.group_view import GroupView
from state_machine.schema.sync_reports import PRECEDENCE, SyncStatus
from trimaran.reports import SyncState
from trimaran.tasks import wait_for_event

# The loop pauses this many times as long as it worked, which bounds its CPU use in very large groups.
PAUSE_FACTOR: Final = 5
# A reason to wait is first reported when it has lasted this many times `Timings.status_report_seconds`.
DEBOUNCE_REPORTS: Final = 1.5


class DebouncedReason(Struct):
    """Why a version has not arrived. Only persistent reasons are sent, because each report is a Raft write."""

    needed_seconds: float  # How long a reason must last. It doubles with each reason that is reported.
    reason: str = ""  # The reason that was last observed.
    since: float = 0.0  # The monotonic time at which `reason` was first observed.
    reported: str = ""  # The reason to report, which lags behind `reason`.

    def observe(self, reason: str, now: float) -> str:
        """Take the current reason, or "" if the version is arriving. Return the reason to report."""
        if reason != self.reason:
            self.reason, self.since = reason, now
        if reason != self.reported and (not reason or now - self.since >= self.needed_seconds):
            self.reported = reason
            self.needed_seconds *= 2 if reason else 1
        return self.reported


@dataclass(eq=False)
class Rollout:
    """Recomputes the sync status of each group that has changed, and passes it to the `Reporter`.

    It must be used on the event loop.
    """

    _agent: TrackerAgent
    _copies: WorkingCopies
    _hooks: Hooks
    _top_level: TopLevel
    _folder_reports: FolderReports
    _reporter: Reporter
    _tasks: Supervisor

    def __post_init__(self) -> None:
        # The debouncers of the versions that are being fetched, by group name and version id. These groups
        # are also recomputed periodically, because a reason can become reportable without any event.
        self._waits: dict[str, dict[int, DebouncedReason]] = {}
        self._dirty: set[str] = set()  # The names of the groups to recompute.
        self._has_dirty = asyncio.Event()
        self._agent.views.subscribe(self._view_changed)

    def _view_changed(self, view: GroupView, share_ids: Collection[int] | None) -> None:
        # None means that the whole view has changed, as after a reconnect, so the trackers may have lost the
        # report.
        if share_ids is None:
            self._reporter.repeat(view.key.name)
        self.mark_dirty(view.key)

    def mark_dirty(self, group: GroupKey) -> None:
        self._dirty.add(group.name)
        self._has_dirty.set()

    async def flush(self, group: str) -> None:
        """Try to report a group now, so that the user's next command sees it."""
        self._update(group)
        await self._reporter.flush(group)

    def start(self) -> None:
        """Keep the reports current, and send them, until the engine stops."""
        self._tasks.supervise("the rollout status", self._run)
        self._tasks.supervise(
            "the sending of the rollout status", lambda: self._reporter.run_report_loop(self._synced_groups())
        )

    def _synced_groups(self) -> set[str]:
        return {folder.group.name for folder in self._copies.all_folders() if folder.receives}

    async def _run(self) -> None:
        self._dirty |= self._synced_groups()
        timings = self._agent.timings
        while True:
            self._has_dirty.clear()
            started_at = time.monotonic()
            groups, self._dirty = self._dirty, set()
            for group in groups | self._waits.keys():
                self._update(group)
            busy_seconds = time.monotonic() - started_at
            await asyncio.sleep(max(timings.debounce_seconds / 4, PAUSE_FACTOR * busy_seconds))
            await wait_for_event(self._has_dirty, timings.status_report_seconds / 2 if self._waits else None)

    def _update(self, group: str) -> None:
        """Compute the status of every share of a group, and give it to the reporter."""
        earlier_waits = self._waits.pop(group, {})
        view = self._agent.views.by_name(group)
        folders = [
            folder for folder in self._copies.all_folders() if folder.receives and folder.group.name == group
        ]
        # Until the group's shares are known, the previous report stays in place.
        if folders and (view is None or not (view.is_loaded or view.lost_reason)):
            return
        # Ignore the folders of a deleted group that had the same name.
        folders = [folder for folder in folders if view is not None and folder.group == view.key]
        if view is None or view.lost_reason or not folders:
            self._reporter.set_report(group, None)
            return
        if any(folder in self._top_level.unavailable for folder in folders):
            failed = ShareStatus("", 0, "failed", UNAVAILABLE_FOLDER)
            mirrors = {(folder.name, folder.tag): failed for folder in folders if folder.tag}
            self._reporter.set_report(
                group, GroupSyncStatus(view.revision, {}, failure=UNAVAILABLE_FOLDER, tagged=mirrors)
            )
            return

        found: dict[tuple[int, str], ShareStatus] = {}  # By share id and tag.
        for folder in folders:
            for share in self._folder_reports.folder_shares(folder):
                if (head := share.head) is not None:
                    sync_status, reason = self._summarize(folder, share)
                    status = ShareStatus.from_file(head, sync_status, reason)
                    known = found.get((head.share_id, folder.tag), status)
                    found[head.share_id, folder.tag] = min(
                        known, status, key=lambda status: PRECEDENCE.index(status.sync_status)
                    )
        for (share_id, tag), status in found.items():
            if status.sync_status == "fetching" and (head := view.followed(share_id, tag)):
                reason = self._debounced_reason(group, head, status.reason, earlier_waits)
                found[share_id, tag] = status._replace(reason=reason)
        tagged = {
            (view.shares[share_id].name, tag): status for (share_id, tag), status in found.items() if tag
        }
        followed = {name: f"it follows the tag {tag}" for name, tag in tagged}
        shares = {
            head.name: found.get((head.share_id, ""))
            or ShareStatus.from_file(head, "unwanted", followed.get(head.name, "it syncs other folders"))
            for head in view.shares.values()
        }
        has_patterns = any(folder.include or folder.exclude for folder in folders)
        self._reporter.set_report(group, GroupSyncStatus(view.revision, shares, has_patterns, tagged=tagged))

    def _summarize(self, folder: FolderConfig, share: FolderShare) -> tuple[SyncStatus, str]:
        """Map the local status of a share to the status and the reason that every member can read."""
        _, _, live, status, has_arrived = share
        reason = public_reason(status).replace(folder.path, "FOLDER")
        if status.code == "deleted-locally":
            return "failed", reason
        if status.state is SyncState.PAUSED:
            return ("done", "") if has_arrived and not folder.command else ("failed", "syncing is paused")
        if status.state is SyncState.SKIPPED:
            return "unwanted", reason

        # A private file does not delay a rollout, unless the version needs its path.
        if status.code in (
            "secrets",
            "git-ignored",
            "git-tree",
            "ignore-file",
            "not-shareable",
            "unreadable",
        ):
            return ("done", "") if has_arrived else ("failed", "a local file is in the way")
        if status.state is SyncState.BLOCKED:
            return "failed", reason
        if live is not None and isinstance(live.step, RunHook):
            if live.copy.id in self._hooks.running:
                return "fetching", "the command is still running"
            return "fetching", "waiting for an earlier command"
        # Unpublished local changes do not delay a rollout.
        is_publishing = live is not None and (isinstance(live.step, Publish) or status.code == "unpublished")
        if status.state is SyncState.UP_TO_DATE or (is_publishing and has_arrived):
            return "done", ""
        return "fetching", "" if is_publishing else reason

    def _debounced_reason(
        self, group: str, head: t.FileView, reason: str, earlier: dict[int, DebouncedReason]
    ) -> str:
        """Return the debounced reason why `head` is still being fetched, or "".

        `earlier` has the group's debouncers from the previous update. Only those that pass through here are
        kept.
        """
        wait = earlier.get(head.version_id) or DebouncedReason(
            DEBOUNCE_REPORTS * self._agent.timings.status_report_seconds
        )
        self._waits.setdefault(group, {})[head.version_id] = wait
        # A retry briefly has no reason. Keep the previous reason until the download has a peer.
        if not reason and not self._is_moving(head):
            reason = wait.reason
        return wait.observe(reason, time.monotonic())

    def _is_moving(self, head: t.FileView) -> bool:
        """Whether a version is arriving, as opposed to being between two attempts."""
        downloads = (live.download for live in self._copies.by_name(head.group, head.name))
        return any(download is not None and download.progress().peers for download in downloads)
