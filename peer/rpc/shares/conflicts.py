"""Lists and resolves the problems that block a synced group folder: conflicts and skipped shares.

In a conflict, the group's file keeps the name, and the local file is renamed to a *conflict copy* next to it. The web
UI uses this module to let the user pick one. CLI users move or delete the files themselves.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Literal

from msgspec import Struct

from peer.home.records import WorkingCopy
from peer.paths import original_of
from peer.rpc.host import Host
from peer.storage.atomic import Tree, rename_new
from peer.storage.trash import Trash
from trimaran.errors import NotFoundError
from trimaran.reports import Conflict, SkippedShare, SyncFolder


class SyncIssue(Struct, frozen=True, kw_only=True):
    """A conflict or a skipped share, and the action that the web UI can offer for it."""

    name: str  # The name of the share.
    path: str  # Relative to the synced folder.
    why: str
    # "choose": call `resolve_conflict`. "replace": download again, and move what is in the way to the trash. "resume": resume
    # the paused download. Empty if the web UI cannot help.
    remedy: Literal["choose", "replace", "resume", ""] = ""
    is_here: bool = False  # True for a conflict, whose path exists in a working copy.


async def group_folder(host: Host, group: str) -> SyncFolder | None:
    """Return the status of the folder that syncs a whole group, or None if there is none."""
    reports = await (await host.session()).synced_folders()
    return next((report for report in reports if report.group == group and not report.name), None)


async def list_issues(host: Host, report: SyncFolder) -> list[SyncIssue]:
    """Return the conflicts, followed by the shares that were skipped although the user wants them."""
    may_change = not (report.mode == "mirror" or report.command)
    found = [_conflict_issue(report, conflict, may_change=may_change) for conflict in report.conflicts]
    listed = {issue.name for issue in found}
    wanted = (share for share in report.skipped if not share.is_intentional and share.name not in listed)
    return found + [_skipped_issue(share, may_change=may_change) for share in wanted]


def _conflict_issue(report: SyncFolder, conflict: Conflict, *, may_change: bool) -> SyncIssue:
    path = str(Path(conflict.path).relative_to(report.folder))
    name = (original_of(path) or path).partition("/")[0]
    if conflict.code == "unsafe-path" and may_change:  # The download will list the paths and ask for consent.
        return SyncIssue(name=name, path=path, why="contains an unsafe path", remedy="replace")
    can_choose = conflict.code == "conflict" and report.mode != "mirror"
    return SyncIssue(
        name=name, path=path, why=conflict.why, remedy="choose" if can_choose else "", is_here=True
    )


def _skipped_issue(share: SkippedShare, *, may_change: bool) -> SyncIssue:
    name = share.name
    if share.code == "paused":
        return SyncIssue(name=name, path=name, why=share.why, remedy="resume")
    if may_change and share.code == "pinned":
        return SyncIssue(name=name, path=name, why="pinned to a specific version", remedy="replace")
    if may_change and share.code == "unsafe-path":
        return SyncIssue(name=name, path=name, why="contains an unsafe path", remedy="replace")
    is_in_the_way = may_change and share.code == "target-exists"
    return SyncIssue(name=name, path=name, why=share.why, remedy="replace" if is_in_the_way else "")


async def resolve_conflict(
    host: Host, group: str, name: str, path: str, keep: Literal["copy", "original"]
) -> None:
    """Resolve the conflict copy at `path`, and move the losing file to the trash. Raises `TrimaranError`, `OSError`."""
    engine, report = await host.engine(), await group_folder(host, group)
    choices = await list_issues(host, report) if report is not None else []
    if report is not None and any(
        (choice.name, choice.path, choice.remedy) == (name, path, "choose") for choice in choices
    ):
        for live in engine.copies.at(str(Path(report.folder, name))):
            folder = str(live.copy.folder)
            async with live.lock:
                engine.trash.busy[folder] += 1
                try:
                    await asyncio.to_thread(_keep_one, engine.trash, live.copy, path, keep)
                finally:
                    engine.trash.busy[folder] -= 1
            await engine.scanner.scan(live)
            return
    raise NotFoundError("This conflict is already resolved. Nothing was changed.", code="no-conflict")


def _keep_one(trash: Trash, copy: WorkingCopy, conflict_copy: str, keep: Literal["copy", "original"]) -> None:
    """Keep one side of a conflict, and trash the other. Blocks. Raises `OSError`."""
    original = original_of(conflict_copy)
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
    copies = (await host.engine()).copies
    for live in copies.named(group, name):
        copies.retry_soon(live, *live.failures)
