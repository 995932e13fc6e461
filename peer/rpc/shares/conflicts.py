"""Lists and resolves the problems that block a synced folder: conflicts and skipped shares.

In a conflict, the group's file keeps the name, and the local file is renamed to a *conflict copy* next to it. The web
UI uses this module to let the user pick one. CLI users move or delete the files themselves.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from typing import Literal

from peer.home.records import WorkingCopy
from peer.paths import conflict_original_path
from peer.rpc.host import Host
from peer.storage.atomic import Tree, rename_new
from peer.storage.trash import Trash
from peer.sync.state.copies import LiveCopy
from trimaran.errors import NotFoundError
from trimaran.reports import Conflict, SkippedShare, SyncFolder
from trimaran.structs import FrozenStruct


class SyncIssue(FrozenStruct):
    """A conflict or a skipped share, and the action that the web UI can offer for it."""

    name: str  # The name of the share.
    path: str  # Starts with the name of the share on disk.
    reason: str
    # "choose": call `resolve_conflict`. "replace": download again, and move what is in the way to the trash. "resume": resume
    # the paused download. Empty if the web UI cannot help.
    remedy: Literal["choose", "replace", "resume", ""] = ""
    is_here: bool = False  # True for a conflict, whose path exists in a working copy.


async def group_folder(host: Host, group: str) -> SyncFolder | None:
    """Return the status of the folder that syncs a whole group, or None if there is none."""
    reports = await (await host.session()).synced_folders()
    return next((report for report in reports if report.group == group and not report.name), None)


def locate(report: SyncFolder, absolute_path: str) -> tuple[str, str]:
    """Return the share that a path in a synced folder belongs to, and the path from that share's parent directory."""
    path = str(Path(absolute_path).relative_to(_parent_of_shares(report)))
    return report.name or path.partition("/")[0], path


def _parent_of_shares(report: SyncFolder) -> Path:
    return Path(report.folder).parent if report.name else Path(report.folder)


def list_issues(report: SyncFolder) -> list[SyncIssue]:
    """Return the conflicts, followed by the shares that were skipped although the user wants them."""
    may_change = not (report.mode == "mirror" or report.command or report.name)
    found = [_conflict_issue(report, conflict, may_change=may_change) for conflict in report.conflicts]
    if report.name:  # The row of a single synced share already says why it is skipped.
        return found
    listed = {issue.name for issue in found}
    wanted = (share for share in report.skipped if not share.is_intentional and share.name not in listed)
    return found + [_skipped_issue(share, may_change=may_change) for share in wanted]


def _conflict_issue(report: SyncFolder, conflict: Conflict, *, may_change: bool) -> SyncIssue:
    name, path = locate(report, conflict.path)
    name = report.name or conflict_original_path(name) or name
    if conflict.code == "unsafe-path" and may_change:  # The download will list the paths and ask for consent.
        return SyncIssue(name=name, path=path, reason="contains an unsafe path", remedy="replace")
    can_choose = conflict.code == "conflict" and report.mode != "mirror"
    return SyncIssue(
        name=name, path=path, reason=conflict.reason, remedy="choose" if can_choose else "", is_here=True
    )


def _skipped_issue(share: SkippedShare, *, may_change: bool) -> SyncIssue:
    name = share.name
    if share.code == "paused":
        return SyncIssue(name=name, path=name, reason=share.reason, remedy="resume")
    if may_change and share.code == "pinned":
        return SyncIssue(name=name, path=name, reason="pinned to a specific version", remedy="replace")
    if may_change and share.code == "unsafe-path":
        return SyncIssue(name=name, path=name, reason="contains an unsafe path", remedy="replace")
    is_in_the_way = may_change and share.code == "target-exists"
    return SyncIssue(name=name, path=name, reason=share.reason, remedy="replace" if is_in_the_way else "")


async def find_conflict(host: Host, group: str, name: str, path: str) -> LiveCopy:
    """Return the working copy to which the conflict copy at `path` belongs. Raises `NotFoundError`."""
    engine = await host.engine()
    for report in await (await host.session()).synced_folders():
        choices = [(choice.name, choice.path) for choice in list_issues(report) if choice.remedy == "choose"]
        if report.group == group and (name, path) in choices:
            for live in engine.sync.copies.at(
                report.folder if report.name else str(Path(report.folder, name))
            ):
                return live
    raise NotFoundError("This conflict is already resolved. Nothing was changed.", code="no-conflict")


async def resolve_conflict(host: Host, live: LiveCopy, path: str, keep: Literal["copy", "original"]) -> None:
    """Resolve a conflict that `find_conflict` has found, and move the losing file to the trash. Raises `OSError`."""
    await change_files(host, live, lambda trash: _keep_one(trash, live.copy, path, keep))


async def change_files(host: Host, live: LiveCopy, change: Callable[[Trash], None]) -> None:
    """Run `change` in a thread while no sync step writes to the working copy, and then scan the working copy."""
    engine = await host.engine()
    async with live.lock:
        await asyncio.to_thread(change, engine.trash)
    await engine.sync.scanner.scan(live)


def _keep_one(trash: Trash, copy: WorkingCopy, conflict_copy: str, keep: Literal["copy", "original"]) -> None:
    """Keep one side of a conflict, and trash the other. Blocks. Raises `OSError`."""
    original = conflict_original_path(conflict_copy)
    assert original is not None
    with Tree(copy.folder) as tree:
        if keep == "original":
            trash.put(copy, tree, conflict_copy)
            return
        if os.path.lexists(copy.folder / original):
            trash.put(copy, tree, original)
        rename_new(tree.at(conflict_copy), tree.at(original))


async def retry_share(host: Host, group: str, name: str) -> None:
    """Retry the failed steps of a share now, because the user has removed what blocked them."""
    copies = (await host.engine()).sync.copies
    for live in copies.by_name(group, name):
        copies.retry_soon(live, *live.failures)
