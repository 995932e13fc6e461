"""The merge stage: compares a version, the rows and the disk, and decides what to download and to change.

`make_plan` has the rule for a single path. This module gathers its inputs and applies the guards. It changes the disk
only to create the parent directory of a `get`, to finish an interrupted update, and to let local changes follow a move.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache, partial
from itertools import chain
from pathlib import Path

from peer.download.errors import BlockedFileError, bad_manifest
from peer.home.records import FolderConfig, PathIssue, Selection, WorkingCopy
from peer.manifest import Manifest, ManifestError
from peer.paths import (
    PathsWhere,
    conflict_label,
    covering_path,
    may_overlap,
    outermost_paths,
    parent_of,
    path_in_share,
    with_ancestors,
)
from peer.storage import sqlite_files
from peer.storage.access_rules import AccessRules
from peer.storage.ignores import is_rule_file
from peer.storage.plan import (
    LocalChanges,
    Plan,
    Policy,
    Selector,
    TargetEntry,
    has_same_content,
    make_plan,
    pair_moves,
    target_entries,
    without_unstorable,
)
from peer.storage.rows import ContentScope, FileStatus, Row, TrashReason
from peer.storage.store import Store
from peer.storage.switch import cannot_switch
from peer.storage.threads import OnRead
from peer.storage.trash import Trash
from peer.storage.unsafe_paths import first_unsafe_new_path, reject_homes
from peer.storage.untracked import untracked
from peer.storage.updates.inspection import DiskInspector
from peer.sync import errors
from peer.sync.follow_moves import (
    awaiting_local_moves,
    changed_files,
    drop_superseded_files,
    follow_remote_moves,
    local_moves,
)
from peer.sync.planning.next_version import Tree
from peer.sync.private_paths import private_paths_of
from peer.sync.receive import guards
from peer.sync.receive.consent import check_permission, new_unsafe_paths
from peer.sync.receive.job import OUTSTANDING_MAX, UpdateJob, Work, unchanged_files
from peer.sync.state import folder_settings
from peer.sync.state.copies import WorkingCopies
from trimaran.errors import NoSpaceError, NotFoundError
from trimaran.formatting import format_count
from trimaran.system import entries


@dataclass(eq=False)
class Merger:
    """Plans updates. Its methods block."""

    _store: Store
    _trash: Trash
    _copies: WorkingCopies

    def plan(self, job: UpdateJob, manifest: Manifest, on_read: OnRead) -> Work:
        """Compare the version, the rows and the disk, and decide what to download and change. Blocks.

        The first plan of a `get` reads every local file instead of trusting its metadata.
        The caller must hold `live.lock`. The wanted entries and the rows may cover only the changed subtrees, so a
        guard must not assume that it sees the whole version.
        """
        copy, selector = job.copy, Selector(job.selection)
        # This may precede the replay of the journal. A working copy that has one is unchecked, so everything is planned.
        subtrees = self._subtrees_to_plan(job, manifest)
        follows_links = job.is_partial_get and job.live.synced_folder is None
        wanted = target_entries(manifest, copy.top, selector, subtrees, follows_links=follows_links)
        if not wanted and job.request is not None and not job.is_partial_get:
            raise NotFoundError(
                f"The patterns of the synced folder leave out every file of {copy.label}. Nothing was written.",
                code="not-selected",
                hint="Download it to another directory with --output.",
            )
        if not wanted:
            raise errors.nothing_selected(copy.label)
        selected = _without_blocked_files(self._store, job, manifest, wanted)
        selects_all = _selects_all(job, manifest, wanted, subtrees)
        wanted, unstorable = without_unstorable(selected)
        if subtrees is None:
            job.result.download.size_bytes = sum(item.size_bytes for item in wanted.values())
        folders = [path_in_share(path) for path, item in wanted.items() if item.is_folder]
        reject_homes(self._store.home.folder, Path(copy.path), folders)
        if job.request is not None:
            copy.parent.mkdir(parents=True, exist_ok=True)
        job.live.replay_journal()
        rows = self._store.index.rows_around(copy, subtrees)
        if rows and job.policy is Policy.MERGE and not copy.exists():
            raise errors.folder_missing(copy)  # A merge must not bring back what the user has deleted.
        if any(_has_false_size(item, rows.get(path)) for path, item in wanted.items()):
            raise bad_manifest(job.version, ManifestError("it lists a known file with the wrong size"))
        plan = self._guarded_plan(job, selected, wanted, rows, unstorable, on_read)
        plan.issues |= unstorable
        check_permission(job, manifest, plan, wanted, rows)
        # `get` warns if an update adds unsafe paths to a directory that the user may already trust.
        if job.request is not None and rows and not job.result.unsafe_paths:
            job.result.unsafe_paths = new_unsafe_paths(plan)
        if not guards.fits_issue_limit(self._copies, job, plan.issues):
            raise NoSpaceError(
                f"{format_count(len(plan.issues), 'path')} would be skipped, which exceeds the limit for this group's shares together; "
                "leave them out with --exclude",
                code="over-quota",
            )

        outside = sorted(path for path in rows.keys() - wanted.keys() if not selector.selects(path))
        if job.is_partial_get:
            job.result.outdated_files = sum(_is_outdated(manifest, path, rows[path]) for path in outside)
        takes_all = not outside and selects_all
        trusted = self._trusted_content(job, plan, rows)
        if (checked_by := self._checking_folder(job, plan, rows)) is None:
            pair_moves(plan, rows)  # A check reads the new files from the staging folder.
        needed = _needed_files(job, plan, trusted)
        return Work(plan, rows, needed, trusted, takes_all, wanted, checked_by, plan.issues)

    def vacated_paths(self, job: UpdateJob, manifest: Manifest) -> list[str]:
        """Return the files and directories of the base that a version has moved or deleted."""
        base = job.copy.base and self._store.manifest(job.copy.base.manifest_id)
        paths = with_ancestors(sorted(base.changed_paths(manifest))) if base else ()
        return [f"{job.copy.top}/{path}" for path in paths if not manifest.has_path(path)]

    def _guarded_plan(
        self,
        job: UpdateJob,
        selected: Tree,
        wanted: Tree,
        rows: dict[str, Row],
        unstorable: dict[str, PathIssue],
        on_read: OnRead,
    ) -> Plan:
        """Follow moves, and make a plan without the paths that the guards reject.

        `wanted` is `selected` without the `unstorable` paths. Following moves renames files and commits their rows, and changes `rows` in place to match.

        Some guards need a plan to examine, so a second plan is made if they reject anything.
        """
        copy, store = job.copy, self._store
        with entries.Tree(copy.parent) as tree:
            reads_all = job.request is not None and not job.outdated_plans
            look = DiskInspector(tree, copy, rows, store, on_read, reads_all=reads_all)
            blocked = guards.skipped_paths(job, wanted, rows) | unstorable
            awaiting_move = self._follow_moves(job, rows, wanted, blocked)
            blocked |= awaiting_move
            if job.is_two_way:
                unmoved = job.live.local.observation.changes.keys() - blocked
                job.followed += drop_superseded_files(job.live, rows, wanted, look, unmoved)
            plan_with = partial(
                make_plan,
                wanted,
                rows,
                look,
                job.policy,
                Selector(job.selection),
                local=self._changes_to_revert(job, tree, wanted),
                conflict_label=conflict_label(copy.user, time.time()),
            )

            plan = plan_with(blocked=blocked)
            obstacles = guards.unwritable_paths(job, plan)
            private = guards.blocked_private_paths(store, job, plan)
            protected = private | guards.capturing_links(store, job, plan) | obstacles
            skipped = plan.issues | unstorable | protected
            sources = guards.sources_of_skipped_moves(job, plan, selected, rows, skipped)
            if protected or sources:
                changed_here = [path for path in plan.deleted_rows if covering_path(path, sources)]
                plan = plan_with(blocked=blocked | protected | sources)
                plan.deleted_rows += changed_here  # What the user has deleted or edited waits for no move.
                # The plan does not report a local change that it cannot revert.
                plan.issues |= obstacles
        if awaiting_move:
            # What both sides have removed does not wait for the move. If its row stayed, and the group put the file
            # back, this device would publish a deletion.
            removed = (rows.keys() - wanted.keys()) & job.live.local.observation.deleted_paths
            plan.deleted_rows += sorted(path for path in removed if covering_path(path, awaiting_move))
        return plan

    def _subtrees_to_plan(self, job: UpdateJob, manifest: Manifest) -> set[str] | None:
        """Return the subtrees outside which a merge has nothing to do or to check, or None to plan everything."""
        copy, store, base = job.copy, self._store, job.copy.base
        # With `only`, the update must fail if nothing in the whole version is selected. An update to a base that is
        # complete is meant to reconsider local changes, which no difference between manifests points to.
        if (
            job.policy is not Policy.MERGE
            or job.selection.only
            or base is None
            or copy.outstanding is None
            or (base.manifest_id == manifest.id and copy.is_complete)
        ):
            return None
        if copy.selection.has_patterns and copy.selection != job.selection:
            return None
        previous = store.manifest(base.manifest_id)
        if previous is None or "file" in (previous.kind, manifest.kind):
            return None
        changed = {f"{copy.top}/{path}" for path in manifest.changed_paths(previous)} | copy.outstanding
        if len(changed) > max(OUTSTANDING_MAX, len(manifest.files) // 2):
            return None  # One pass over all rows is faster than a query for each path.
        for path in with_ancestors(changed):
            # A new path that exists on disk may be another spelling of an entry anywhere in the version.
            if store.index.content_at(copy, path) is None and os.path.lexists(copy.parent / path):
                return None
        # Unchanged entries can make the directory around a change a Git repository.
        paths = changed | {f"{copy.top}/{path}" for path in manifest.git_markers()}
        paths.update(copy.issues, job.live.local.observation.issues, store.index.unserved_paths(copy))
        return outermost_paths(paths)

    def _follow_moves(
        self,
        job: UpdateJob,
        rows: dict[str, Row],
        wanted: Tree,
        blocked: Mapping[str, PathIssue],
    ) -> dict[str, PathIssue]:
        """Apply the version's moves to the local changes, and return the paths that must wait for a local move."""
        copy, local, index = job.copy, job.live.local, self._store.index
        if job.folder is None or job.policy is not Policy.MERGE:
            return {}
        awaited = self._awaited_content(copy, {path: rows[path] for path in rows.keys() - wanted.keys()})
        if not (local.observation.changes or local.observation.added or awaited):
            return {}
        private_paths = private_paths_of(self._store, copy, job.folder)
        # Another working copy may publish what moves into it, and the deletion of what moves out.
        others = (other.path for other in list(self._copies.records.values()) if other.id != copy.id)
        nested = [path for path in others if path.startswith(f"{copy.path}/")]
        # An entry of a group folder may have the `include` patterns of a two-way folder that was removed.
        included = Selector(
            Selection(folder_settings.for_copy(self._store.database, copy, job.folder).include)
        )

        def is_protected(path: str) -> bool:
            if not included.selects(path) or any(
                may_overlap((copy.parent / path).as_posix(), other) for other in nested
            ):
                return True
            is_unsafe = first_unsafe_new_path(Path(copy.path), [path_in_share(path)]) or is_rule_file(path)
            return bool(is_unsafe or covering_path(path, blocked)) or private_paths.is_private_file(path)

        label = conflict_label(copy.user, time.time())
        job.followed += follow_remote_moves(
            job.live,
            rows,
            wanted,
            changed_files(job.live, job.folder),
            awaited,
            is_protected=is_protected,
            conflict_label=label,
            rules=AccessRules(self._store.database, copy.parent),
        )
        if not job.is_two_way:
            return {}  # Its own moves are never published.
        return awaiting_local_moves(local_moves(index, copy, local.observation.changes), rows, wanted)

    def _awaited_content(self, copy: WorkingCopy, rows: Mapping[str, Row]) -> dict[str, bytes]:
        """Return the hash in the base of each of these files that still has the content of an earlier version."""
        if copy.is_complete or copy.base is None or not (base := self._store.manifest(copy.base.manifest_id)):
            return {}
        return {
            path: entry.file_hash
            for path, row in sorted(rows.items())
            if row.is_file and row.scope is ContentScope.GROUP and row.status is FileStatus.UNCHANGED
            if (entry := base.find(path_in_share(path))) and entry.file_hash != row.content
        }

    def _changes_to_revert(self, job: UpdateJob, tree: entries.Tree, wanted: Tree) -> LocalChanges:
        """Return what a mirror needs to revert local changes: the untracked paths and the hook's output.

        If the version is unchanged, the result also tells how often each path has been trashed, so that the
        plan can give up on a path that keeps changing.
        """
        if job.policy is not Policy.MIRROR:
            return LocalChanges()
        copy = job.copy
        spared = PathsWhere(lambda path: copy.hook_output and covering_path(path, copy.hook_output))
        added = [
            path
            for path in untracked(tree, Path(copy.path), wanted, Selector(job.selection))
            if path not in spared
        ]
        parents = {path_in_share(parent_of(path)) for path in added}
        reject_homes(self._store.home.folder, Path(copy.path), parents)
        if copy.base is None or copy.base.manifest_id != job.version.manifest_id:
            # A new version is applied even at paths that keep changing.
            return LocalChanges(added, spared=spared)

        @cache  # The trash may be large, so it is read only if something has changed.
        def count_trashed() -> Counter[str]:
            return Counter(
                row.path for row in self._trash.rows(copy.parent) if row.reason is TrashReason.CHANGED
            )

        return LocalChanges(added, lambda path: count_trashed()[path], spared)

    def _checking_folder(self, job: UpdateJob, plan: Plan, rows: Mapping[str, Row]) -> FolderConfig | None:
        """Return the synced folder if it has a check, and the plan does more than revert local changes.

        The check also applies to `get`, so that the web UI cannot bypass it.
        """
        folder = job.live.synced_folder
        if folder is None or not folder.check:
            return None
        if job.is_partial_get:
            raise cannot_switch(
                "a mirror with --check takes only whole versions; download the part elsewhere"
            )
        sqlite_files.raise_if_waiting(plan.issues)
        for path, issue in plan.issues.items():
            if issue.code != "keeps-changing":
                raise cannot_switch(f"{path}: {issue.message}")
        steps = chain(plan.drops, plan.puts, plan.keeps)
        return None if all(has_same_content(rows.get(step.path), step.new) for step in steps) else folder

    def _trusted_content(self, job: UpdateJob, plan: Plan, rows: Mapping[str, Row]) -> set[bytes]:
        """Return the content that is in place already, and is known to belong to the group.

        Trusted content is served. There are three proofs: a row of this working copy has the scope `GROUP`; a two-way
        folder would publish the file anyway; or `Index.statuses` finds it, which looks only at the group's served content.
        """
        unchanged = {item.content for item in unchanged_files(plan)}
        trusted = unchanged.intersection(
            row.content for row in rows.values() if row.scope is ContentScope.GROUP
        )
        if job.is_two_way:
            # The folder would publish a new file anyway, unless it is ignored or looks secret.
            observation = job.live.local.observation
            private = observation.issues.keys() | observation.ignored.keys()
            unlisted = {row.content for row in rows.values() if row.scope is ContentScope.WITHDRAWN}
            trusted |= {
                step.new.content
                for step in plan.keeps
                if step.new
                and step.new.content not in unlisted
                and not has_same_content(rows.get(step.path), step.new)
                and not covering_path(step.path, private)
            }
        return trusted | self._store.index.statuses(job.copy.group, unchanged - trusted).keys()


def _without_blocked_files(
    store: Store, job: UpdateJob, manifest: Manifest, wanted: dict[str, TargetEntry]
) -> dict[str, TargetEntry]:
    """Return the wanted entries as if the version lacked its blocked files. Raises if they are all that was asked for."""
    withdrawn = store.withdrawn_from(job.copy.group, job.version.share_id)
    if not (blocked := {file.file_hash: file.path for file in withdrawn.blocked_in(manifest)}):
        return wanted
    rest = {path: item for path, item in wanted.items() if item.content not in blocked}
    job.result.withdrawn_files = len(wanted) - len(rest)
    is_nothing_left = len(rest) < len(wanted) and all(item.is_folder for item in rest.values())
    if is_nothing_left and (job.is_partial_get or manifest.kind == "file"):
        first = next(item for item in wanted.values() if item.content in blocked)
        raise BlockedFileError(job.version, blocked[first.content])
    return rest


def _selects_all(job: UpdateJob, manifest: Manifest, wanted: Tree, subtrees: set[str] | None) -> bool:
    """Whether the patterns leave out no entry of the version, given the `wanted` entries of the planned subtrees."""
    if subtrees is not None and job.copy.selection.has_patterns:
        return False  # An earlier update has left something out, possibly elsewhere.
    if not job.selection.has_patterns:
        return True
    if subtrees is None and len(wanted) < sum(page.entry_count for page in manifest.pages):
        return False
    return len(wanted) == len(target_entries(manifest, job.copy.top, subtrees=subtrees))


def _needed_files(job: UpdateJob, plan: Plan, trusted: set[bytes]) -> dict[int, bytes]:
    """Return the hashes of the files to download, by their index in the manifest."""
    needed = {item.number: item.content for item in plan.new_files.values()}
    # Any member can guess a hash, so an untrusted local file with the right one stays private until it has been
    # downloaded too. A plain `get` and the folder of a single share spare that download, and leave the file private.
    adopts_as_is = job.policy is Policy.ADD or (job.folder is not None and job.folder.is_single_share)
    if not adopts_as_is:
        needed |= {item.number: item.content for item in unchanged_files(plan) if item.content not in trusted}
    return needed


def _has_false_size(item: TargetEntry, row: Row | None) -> bool:
    """Whether an entry has a row's hash but another size. It would pass for present, but nobody could download it."""
    if row is None or not item.is_file or row.content != item.content:
        return False
    return row.status is FileStatus.UNCHANGED and row.signature.size_bytes != item.size_bytes


def _is_outdated(manifest: Manifest, path: str, row: Row) -> bool:
    """Return whether a row is a file that the manifest lacks, or has with other content."""
    entry = manifest.find(path_in_share(path))
    return row.is_file and (entry is None or entry.file_hash != row.content)
