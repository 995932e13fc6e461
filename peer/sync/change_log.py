"""Writes the lines of the log that say why files have changed.

Each line covers the paths of one batch that have the same reason, so the log grows with the number of batches and not
with the number of files. In a group folder, each file may be a share and so a batch of its own. *Routine* lines, which
tell of nothing that was replaced or deleted, therefore have a logger whose rate the daemon limits.

Any thread may call these functions. They block on a large batch, and never on the log's disk.
"""

from __future__ import annotations

import heapq
import logging
import os
from collections import Counter, defaultdict
from collections.abc import Collection, Container, Mapping
from typing import Final

from peer.home.records import PathIssue, WorkingCopy
from peer.paths import conflict_original_path
from peer.storage.plan import Plan, Policy
from peer.storage.rows import RowChanges, TrashReason
from peer.storage.updates.updater import Outcome
from trimaran.formatting import format_count

log = logging.getLogger("trimaran.peer.sync")
routine_log = log.getChild("routine")

PATHS_NAMED_MAX: Final = 100
ROUTINE_PATHS_NAMED_MAX: Final = 10
NAMES_CHARS_MAX: Final = (
    10_000  # Other members choose the names, and must not flush the log with a few lines.
)


def log_paths(
    subject: str, event: str, paths: Collection[str], *, is_routine: bool = False, level: int = logging.INFO
) -> None:
    """Log one event for some paths, unless there are none. In `event`, `{}` stands for their count, such as "2 paths"."""
    logger = routine_log if is_routine else log
    if not paths or not logger.isEnabledFor(level):
        return
    names_max = ROUTINE_PATHS_NAMED_MAX if is_routine else PATHS_NAMED_MAX
    names = _within_limit(list(map(repr, heapq.nsmallest(names_max, paths))))
    named = ", ".join(names)
    if len(paths) > len(names):
        named += f" and {len(paths) - len(names)} more in {_top_directories(paths, names_max)}"
    logger.log(level, "%s: %s: %s", subject, event.replace("{}", format_count(len(paths), "path"), 1), named)


def _top_directories(paths: Collection[str], names_max: int) -> str:
    """Name the common directory of some paths, and its subdirectories that have the most of them, with their counts."""
    # The first and the last path have no common directory that the paths between them lack.
    common = os.path.commonpath([min(paths), max(paths)])
    below = (path.removeprefix(common).lstrip("/").partition("/") for path in paths)
    counts = Counter(name for name, separator, _ in below if separator)
    names = _within_limit([f"{name!r}: {count}" for name, count in counts.most_common(names_max)])
    if len(names) < len(counts):
        names.append(f"{len(counts) - len(names)} more")
    return f"{common!r} (by directory: {', '.join(names)})" if names else repr(common)


def _within_limit(names: list[str]) -> list[str]:
    while len(names) > 1 and sum(map(len, names)) > NAMES_CHARS_MAX:
        names.pop()
    return names


def subject_of(copy: WorkingCopy, version: str = "") -> str:
    """Return the start of a line, such as "crew/docs@7 in /home/ana". The line's paths are relative to that directory."""
    return f"{copy.label}{version} in {copy.parent}"


def log_update(
    subject: str, copy: WorkingCopy, plan: Plan, outcome: Outcome, policy: Policy, synced: Container[str]
) -> None:
    """Log what one batch of an update has done. `synced` has the paths that had rows before it."""
    events: defaultdict[str, list[str]] = defaultdict(list)
    undone = []
    for entry in outcome.trashed:
        if entry.reason is TrashReason.CHANGED:
            undone.append(entry.path)
        elif outcome.rows.get(entry.path) is None:
            events["deleted {} that this version does not have (no local edits)"].append(entry.path)
        else:
            events["replaced {} with the content of this version (no local edits)"].append(entry.path)
    for path in outcome.conflict_copies:
        if (original := conflict_original_path(path)) in synced:
            cause = "this device and the group have both changed the file"
        else:
            cause = "the group has another file at a path that was never synced here"
        event = f"took this version of {{}} and kept the local content as a conflict copy, because {cause}"
        events[event].append(f"{original} -> {path}")

    added = []
    for step in plan.puts:
        if step.new is None or step.new.is_folder or outcome.rows.get(step.path) is None:
            continue
        if (original := conflict_original_path(step.path)) and step.old is None:
            event = "received {} as a conflict copy, which another device made because two members changed the file"
            events[event].append(f"{original} -> {step.path}")
        elif step.source:
            events["moved {} as the group has"].append(f"{step.source} -> {step.path}")
        elif step.old is None and step.path in synced:
            cause = "the group has changed them" if policy is Policy.MERGE else "this version has them"
            events[f"undid the local deletion of {{}}, because {cause}"].append(step.path)
        elif step.old is None:
            added.append(step.path)
    for path in plan.deleted_rows:
        if os.path.lexists(copy.parent / path):
            events["kept {} that this version does not have, because of local edits"].append(path)
    for path, issue in outcome.issues.items():
        if path not in copy.issues:
            events[f"skipped {{}} ({issue.code})"].append(path)

    log_paths(subject, "added {} from the group", added, is_routine=True)
    for event, paths in events.items():
        log_paths(subject, event, paths)
    reason = "a mirror keeps none" if policy is Policy.MIRROR else "this version replaces them"
    event = f"undid the local changes to {{}} and moved them to the trash, because {reason}"
    log_paths(subject, event, undone, level=logging.WARNING)


def log_publish(subject: str, updates: RowChanges, carried: Collection[str]) -> None:
    """Log the local changes in a version that this device has published. `carried` is that of `PendingPublish`."""
    written = [path for path, row in updates.items() if row is not None and not row.is_folder]
    deleted = [path for path, row in updates.items() if row is None and path not in carried]
    conflicts = {
        path: f"{original} -> {path}" for path in carried if (original := conflict_original_path(path))
    }
    log_paths(subject, "published {} that this device has added or changed", written, is_routine=True)
    log_paths(subject, "published the deletion of {} that this device has deleted or moved away", deleted)
    log_paths(
        subject,
        "published the group's content of {} as a conflict copy, because this device changed the file before it arrived",
        conflicts.values(),
    )
    log_paths(subject, "moved {} of the group along with a local move", set(carried) - conflicts.keys())


def log_unpublishable(
    copy: WorkingCopy, issues: Mapping[str, PathIssue], known: Mapping[str, PathIssue]
) -> None:
    """Log the paths that a scan has found unpublishable, unless the previous scan found the same."""
    new: defaultdict[str, list[str]] = defaultdict(list)
    for path, issue in issues.items():
        if path not in known or known[path].code != issue.code:
            new[issue.code].append(path)
    for code, paths in new.items():
        event = f"not publishing {{}} until the user acts ({code}: {issues[paths[0]].message})"
        log_paths(subject_of(copy), event, paths)
