"""Decides which paths an update must leave alone.

A guard returns a `PathIssue` for each such path, and the other paths are updated as usual. The whole update
fails for an unsafe root, for too many issues, and in a mirror with a check. All functions block.

A skipped path keeps its old row, so a local edit to it cannot be published (see `apply_changes`). The update then fails
and is retried, unless the issue's code is one of the place stage's `_PERSISTENT_ISSUES`. In that case the working copy
counts as complete, and its hook runs.
"""

from __future__ import annotations

import os
import posixpath
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Final

from peer.home.holds import GIT_IGNORED, GIT_TREE
from peer.home.records import PathIssue
from peer.paths import (
    canonical_name,
    covering_path,
    parent_of,
    path_in_share,
    with_ancestors,
)
from peer.patterns import Patterns
from peer.storage import sqlite_files
from peer.storage.plan import Plan, Policy, Selector, has_same_content
from peer.storage.rows import ContentScope, Row
from peer.storage.secret_files import ENCRYPTED_SUFFIX, secret_folder_markers
from peer.storage.store import Store
from peer.storage.unsafe_paths import git_markers_above, iter_unsafe_paths
from peer.storage.updates.inspection import clashing_paths, displaces_open_database
from peer.sync import errors
from peer.sync.planning.next_version import Tree
from peer.sync.private_paths import IGNORED_HERE, private_paths_of
from peer.sync.receive.job import UpdateJob
from peer.sync.state.copies import WorkingCopies
from trimaran.errors import DeniedError
from trimaran.system.entries import is_link
from trimaran.values import exact_pattern

# Skipped paths take no space in the folder, so no quota covers them, but they stay in memory and in the home.
GROUP_ISSUES_BYTES_MAX: Final = 64 << 20
# A share may always have this much, so that one member cannot block the shares that skip only a few paths.
SHARE_ISSUES_BYTES_MIN: Final = 4 << 10
_ISSUE_OVERHEAD_BYTES: Final = 100  # The `PathIssue` object and its dictionary entry.
_NAME_CLASH: Final = PathIssue("name-clash", "this disk cannot tell its name from another one")
_READ_ONLY: Final = PathIssue("unwritable", "its directory is read-only")
_SIDE_FILE: Final = PathIssue("side-file", "SQLite would take it for a part of a local database; rename it")
_EXPOSING_LINK: Final = PathIssue(
    "unsafe-link",
    "it links to a path that is unsafe or not synced; skip it with --exclude, or accept it with --allow-unsafe",
)
_CAPTURING_LINK: Final = PathIssue(
    "unsafe-link",
    "it is a link that could share what you write to a secret, ignored or excluded path; "
    "skip it with --exclude, or accept it with --allow-unsafe",
)


def blocked_private_paths(store: Store, job: UpdateJob, plan: Plan) -> dict[str, PathIssue]:
    """Return the paths at which a merge would make a secret, ignored or excluded entry publishable."""
    if job.folder is None or job.policy is not Policy.MERGE:
        return {}
    blocked = private_paths_of(store, job.copy, job.folder).blocked_paths(plan)
    found = job.live.local.observation
    for step in plan.puts:  # Only the scan knows what Git ignores.
        is_asked = step.path in found.issues and found.issues[step.path].code == GIT_IGNORED
        if step.is_conflict and (is_asked or covering_path(step.path, found.ignored)):
            blocked.setdefault(step.path, IGNORED_HERE)
    # A password database that the scan has accepted is the group's, so it may have conflicts like any file.
    changes = found.changes
    return {
        path: issue
        for path, issue in blocked.items()
        if not (path.endswith(ENCRYPTED_SUFFIX) and changes.get(path))
    }


def capturing_links(store: Store, job: UpdateJob, plan: Plan) -> dict[str, PathIssue]:
    """Return the links that a plan creates, and through which the folder could publish private paths.

    The check also applies to `get`, so that the web UI cannot bypass it.
    """
    folder = job.folder or job.live.synced_folder
    if folder is None or not folder.publishes:
        return {}
    private_paths = private_paths_of(store, job.copy, folder)
    allowed = Patterns(folder.allow_unsafe)
    links = {step.path: step.new.link_target for step in plan.puts if step.new and step.new.link_target}
    return {
        path: _CAPTURING_LINK
        for path, target in links.items()
        if private_paths.may_capture(path, target) and not allowed.match(path_in_share(path))
    }


def fits_issue_limit(copies: WorkingCopies, job: UpdateJob, issues: Mapping[str, PathIssue]) -> bool:
    """Return whether these skipped paths fit into the group's limit, which applies to automatic updates."""
    if job.folder is None or (needed_bytes := _issues_bytes(issues)) <= SHARE_ISSUES_BYTES_MIN:
        return True
    used_bytes = sum(
        _issues_bytes(other.issues)
        for other in list(copies.records.values())
        if other.issues and other.group == job.copy.group and other.id != job.copy.id
    )
    return used_bytes + needed_bytes <= GROUP_ISSUES_BYTES_MAX


def skipped_paths(job: UpdateJob, wanted: Tree, rows: Mapping[str, Row]) -> dict[str, PathIssue]:
    """Return the paths that are known to be off limits before a plan is made."""
    clashes = dict.fromkeys(clashing_paths(wanted, job.copy.storage_root, rows), _NAME_CLASH)
    return clashes | _unsafe_paths(job, wanted, rows) | _unscanned(job, rows) | job.left_out


def unwritable_paths(job: UpdateJob, plan: Plan) -> dict[str, PathIssue]:
    """Return the paths of a plan that cannot be written now, so that their files are not downloaded in vain."""
    return _database_issues(job, plan) | _read_only_paths(job, plan) | job.left_out


def _unsafe_paths(job: UpdateJob, wanted: Tree, rows: Mapping[str, Row]) -> dict[str, PathIssue]:
    """Return the unsafe paths that an automatic update would change, and the links that could expose local files."""
    if job.folder is None:
        return {}
    copy, allowed = job.copy, Patterns(job.folder.allow_unsafe)
    changed = {path for path in chain(wanted, rows) if not has_same_content(wanted.get(path), rows.get(path))}
    # Parts of a Git repository may be on disk without a row, because an earlier version has left them behind.
    markers = git_markers_above(Path(copy.path), map(path_in_share, changed))
    paths = map(path_in_share, chain(wanted, rows))
    unsafe: dict[str, PathIssue] = {}
    for relative in iter_unsafe_paths("", chain(paths, markers)):
        if not allowed.match(relative, is_folder=True):
            parent, _, name = f"{copy.top}/{relative}".rpartition("/")
            # HEAD makes its whole parent a bare Git repository.
            path = parent if canonical_name(name) == "head" else f"{parent}/{name}"
            message = errors.unsafe_path_message(exact_pattern(relative))
            unsafe.setdefault(path, PathIssue("unsafe-path", message))  # `.git` comes before `.git/HEAD`.
    if unsafe:
        # A deletion that the user has already made by hand changes nothing on disk.
        changed = {path for path in changed if path in wanted or os.path.lexists(copy.parent / path)}
        unsafe = {path: unsafe[path] for path in with_ancestors(changed) if path in unsafe}
    if issue := unsafe.get(copy.top):
        raise DeniedError(f"{copy.name!r}: {issue.message}", code=issue.code)
    links = _exposing_links(wanted, rows, Selector(job.selection), allowed)
    return dict.fromkeys(links, _EXPOSING_LINK) | unsafe


def _exposing_links(
    wanted: Tree, rows: Mapping[str, Row], selector: Selector, allowed: Patterns
) -> Iterator[str]:
    """Yield the new or changed links whose targets are unsafe or not selected, unless they are `allowed`.

    A file at such a path is this device's own, and a web server that follows the link would serve it.
    """
    targets = {
        path: posixpath.normpath(f"{path}/../{target}")
        for path, item in wanted.items()
        if (target := item.link_target) and not has_same_content(item, rows.get(path))
    }
    unsafe = {
        relative
        for relative in iter_unsafe_paths("", map(path_in_share, targets.values()))
        if not allowed.match(relative, is_folder=True)
    }
    for path, target in targets.items():
        is_selected = target in wanted or (
            selector.selects(target) and selector.selects(target, is_folder=True)
        )
        is_exposing = not is_selected or covering_path(path_in_share(target), unsafe) is not None
        if is_exposing and not allowed.match(path_in_share(path)):
            yield path


def _unscanned(job: UpdateJob, rows: Mapping[str, Row]) -> dict[str, PathIssue]:
    """Return the paths that a merging folder cannot scan, such as a link in place of a directory.

    A merge would replace them with a directory that has only the changed files, and the rest would look
    deleted. A directory that a file from the group makes look like a folder with keys is not included, so that a
    later version can remove that file.
    """

    def has_received_marker(path: str) -> bool:
        folder = job.copy.parent / path
        markers = () if is_link(folder) else secret_folder_markers(folder)
        return any(f"{path}/{name}" in rows for name in markers)

    issues = job.live.local.observation.issues if job.policy is Policy.MERGE else {}
    return {
        path: issue
        for path, issue in issues.items()
        if issue.code in ("not-shareable", "unreadable", GIT_TREE) and not has_received_marker(path)
    }


def _database_issues(job: UpdateJob, plan: Plan) -> dict[str, PathIssue]:
    """Return the paths at which a plan would move a database that is in use, or change a side file."""
    parent, issues = job.copy.parent.as_posix(), {}
    for step in chain(plan.drops, plan.puts):
        if displaces_open_database(parent, step, counts_idle=job.is_two_way):
            issues[step.path] = sqlite_files.IN_USE
        elif step.new and sqlite_files.is_side_file(f"{parent}/{step.path}"):
            issues[step.path] = _SIDE_FILE
    return issues


def _read_only_paths(job: UpdateJob, plan: Plan) -> dict[str, PathIssue]:
    """Return the paths that a merge cannot create, so that their files are not downloaded in vain."""

    @cache
    def is_read_only(directory: str) -> bool:
        path = job.copy.parent / directory
        return not os.access(path, os.W_OK) and os.path.isdir(path)  # noqa: PTH112 - raises no PermissionError

    puts = plan.puts if job.policy is Policy.MERGE else ()
    return {step.path: _READ_ONLY for step in puts if is_read_only(parent_of(step.path))}


def sources_of_skipped_moves(
    job: UpdateJob, plan: Plan, selected: Tree, rows: Mapping[str, Row], skipped: Mapping[str, PathIssue]
) -> dict[str, PathIssue]:
    """Return the paths that a merge would drop although they have only moved, to a path that is `skipped`.

    Each has the code of that path, so that it is retried and listed in the same way.
    """
    if job.policy is not Policy.MERGE or not skipped or not plan.drops:
        return {}
    waits = {
        path: PathIssue(
            issue.code,
            f"it stays here, because the group has moved it to {path_in_share(path)}, which is skipped",
        )
        for path, issue in skipped.items()
    }
    targets = {
        item.content: waits[cause]
        for path, item in selected.items()
        if item.size_bytes and (cause := covering_path(path, skipped))
        if not has_same_content(rows.get(path), item)
    }
    # A source keeps waiting for its target even if that has been edited since.
    still_waiting = set(waits.values())
    earlier = {path: issue for path, issue in job.copy.issues.items() if issue in still_waiting}
    sources: dict[str, PathIssue] = {}
    for step in plan.drops:
        if step.old is None or step.path not in rows or rows[step.path].scope is not ContentScope.GROUP:
            continue
        if issue := earlier.get(step.path) or targets.get(step.old.content):
            sources |= dict.fromkeys(with_ancestors([step.path]), issue)
    return {step.path: sources[step.path] for step in plan.drops if step.path in sources}


def _issues_bytes(issues: Mapping[str, PathIssue]) -> int:
    return sum(
        sys.getsizeof(path) + sys.getsizeof(issue.message) + _ISSUE_OVERHEAD_BYTES
        for path, issue in issues.items()
    )
