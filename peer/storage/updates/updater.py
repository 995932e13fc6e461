"""Applies a `Plan` to a working copy, crash-safely, using a write-ahead journal.

- First, the staged files are flushed to disk.
- Then the journal is committed to the index: a pending row per changed path, and a row per entry to be trashed.
- Then each path changes by renames, so after a crash its file is entirely old or entirely new. `recover` tells which
  from the signatures. A replacement is one atomic exchange. During a conflict, or on a file system without exchange,
  it takes two renames, and the path is empty in between.
- A moved file passes through the trash, so moves need no order among themselves or with directories.

A mirror with `--check` applies these renames to a tree in the staging folder, and then switches to that tree at once.

Unchanged files and folders are not touched, and symlinks below the working copy's parent are never followed. No file
is deleted: whatever is at a path at the moment of the rename goes to the trash or becomes a conflict copy.

The caller holds the working copy's lock, and marks its trash as busy. The user may change any file at any time.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import chain
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from peer.home.records import PathIssue, WorkingCopy
from peer.paths import (
    base_name,
    conflict_label,
    conflict_original_path,
    covering_path,
    fold_case,
    parent_of,
    temporary_name,
)
from peer.patterns import DEFAULT_IGNORES, Patterns
from peer.storage import sqlite_files
from peer.storage.access_rules import AccessRules, set_file_access
from peer.storage.disk_errors import FATAL_ERRORS, unless_unsupported
from peer.storage.plan import FOLDER_ROW, DiskEntry, PathStep, Plan, Policy, TargetEntry
from peer.storage.rows import (
    NEW_TREE,
    ContentScope,
    FileStatus,
    Row,
    RowChanges,
    Signature,
    TrashReason,
    TrashRow,
)
from peer.storage.staging import SYNC_EACH_MAX, Staging
from peer.storage.store import Store
from peer.storage.switch import cannot_switch, link_tree, switch
from peer.storage.trash import (
    Origin,
    as_local_change,
    is_in_trash,
    make_trash,
    may_hold_links,
    stored_path,
    was_modified,
)
from peer.storage.updates.file_modes import (
    regular_file_status,
    set_executable,
    with_executable_bit,
)
from peer.storage.updates.inspection import displaces_open_database
from peer.storage.updates.recovery import departure_marker
from peer.storage.updates.rescue import (
    SetAside,
    discard_assembled_tree,
    discard_unused_trash,
    make_conflict_copy,
    rescue,
)
from peer.supervision.jobs import note_progress
from trimaran.system.access import PROCESS_GROUP, Access, read_access
from trimaran.system.durable_files import sync_open_folder
from trimaran.system.entries import (
    PROCESS_UMASK,
    DirEntryRef,
    Tree,
    can_exchange,
    entries_below,
    exchange,
    is_link,
    make_folder,
    rename_in_use,
    rename_new,
    rename_over,
)
from trimaran.system.file_systems import sync_file_system
from trimaran.system.files import create_file, file_status, open_for_update, open_regular_file, write_all

_BAD_NAME_ERRORS: Final = (errno.EINVAL, errno.EILSEQ, errno.ENAMETOOLONG)
_BAD_NAME: Final = "this disk cannot store its name"
_FAT_FORBIDDEN: Final = frozenset('"*:<>?\\|')
# Caches compare modification times in whole seconds, and FAT stores them in steps of two seconds.
_MTIME_STEP_NS: Final = 2_000_000_000
_COPY_BLOCK_BYTES: Final = 64 << 10
# The journal row for a path that is cleared and gets no new file.
_TOMBSTONE: Final = Row(b"", Signature(0, 0, 0), status=FileStatus.MISSING)


class Outcome(Struct):
    """The result of an update. `is_outdated` means that the disk changed after planning, so plan again."""

    # The caller saves these with `Index.apply_row_changes`, which also clears the journal.
    rows: RowChanges = {}
    issues: dict[str, PathIssue] = {}
    conflict_copies: list[str] = []  # The new paths of the local changes that were in the way.
    trashed: list[TrashRow] = []
    remaining_folders: dict[str, str] = {}  # Those that were dropped but not empty, by case-folded path.
    is_outdated: bool = False


@dataclass(eq=False)
class Updater:
    """Executes one plan, for the files that are fully staged."""

    _copy: WorkingCopy
    _rows: Mapping[str, Row]
    _store: Store
    _staging: Staging | None
    _now: float  # The Unix time to record for trash entries.
    _policy: Policy
    umask: int | None = None  # Applies to new entries. None means the daemon's.
    protects_idle_databases: bool = False
    keeps_files_private: bool = False  # A new file that was private on its author's disk is private here.

    def __post_init__(self) -> None:
        self._parent = self._copy.parent.as_posix()
        own_group = PROCESS_GROUP
        if (staging := self._staging) is not None:
            access = read_access(staging.folder, file_status(staging.folder))
            staging.may_have_acls |= bool(access.default_acl)
            if not access.mode & stat.S_ISGID:
                own_group = access.group_id  # Some mounts choose the group themselves.
        umask = PROCESS_UMASK if self.umask is None else self.umask
        self._rules = AccessRules(self._store.database, self._copy.parent, umask, own_group)
        self._outcome = Outcome()
        self._staged: dict[str, Row] = {}  # The new rows of the staged entries, by target path.
        # The names of the staged links and duplicates, by target path. Every other file is named by its hash.
        self._staged_names: dict[str, str] = {}
        self._trashed: dict[str, TrashRow] = {}  # Keyed by original path.
        self._changed_folders: set[str] = set()
        self._replaces_files = False

    def apply_plan(
        self,
        plan: Plan,
        is_trusted: Callable[[bytes], bool],
        *,
        is_atomic: bool = False,
        before_switch: Callable[[int], None] = lambda inode: None,
    ) -> Outcome:
        """Execute the plan. `is_trusted(file_hash)` says whether content is known to belong to the group.

        With `is_atomic`, all paths change in one rename, or none does and TrimaranError is raised. After that error or
        an OSError, the caller must call `recover`. Just before that rename, `before_switch` is called with the inode
        that the working copy is about to have.
        """
        outcome = self._outcome
        outcome.issues |= plan.issues
        outcome.rows |= dict.fromkeys(plan.deleted_rows)
        for step in (*plan.drops, *plan.puts):
            if step.old is not None and not step.old.is_folder and not step.is_conflict:
                self._trashed[step.path] = self._trash_row(step, step.old)
        self._replaces_files = bool(plan.drops) or any(step.old for step in plan.puts)
        if not os.path.lexists(self._copy.path):
            self._rules.forget(self._copy.top)  # They belong to a working copy that was here before.
        leaving = {step.path: step.path for step in (*plan.drops, *plan.puts) if step.old is not None}
        self._rules.save({**leaving, **plan.origins})
        claimed: set[bytes] = set()
        drops, puts = plan.drops, [step for step in plan.puts if self._stage(step, claimed)]
        if self._trashed:
            make_trash(self._copy.storage_root)
        if self._staging is not None:
            self._staging.sync()
        cleared = {step.path: _TOMBSTONE for step in (*drops, *puts) if step.old is not None}
        new_folders = {
            step.path: FOLDER_ROW
            for step in puts
            if step.path not in self._staged and self._rows.get(step.path) != FOLDER_ROW
        }
        if journal := cleared | new_folders | self._staged | self._mode_changes(plan):
            self._store.index.write_journal(self._copy, journal, self._trashed.values())
        # A conflict copy must not take a name that the version uses, even if that file has not arrived yet.
        taken = set(
            filter(
                conflict_original_path, chain(self._rows, plan.later_paths, (step.path for step in plan.puts))
            )
        )
        set_aside = partial(
            make_conflict_copy, label=plan.conflict_label or conflict_label("", self._now), taken=taken
        )
        with ExitStack() as stack:
            tree = stack.enter_context(Tree(self._copy.parent))
            trash = (
                stack.enter_context(Tree(tree.root)).at(f"{self._copy.metadata}/trash/.").folder
                if self._trashed
                else -1
            )
            for row in self._trashed.values():
                # This creates the entry's parent folders.
                tree.at(stored_path(row), folder_mode=0o700)
            for step in plan.keeps:
                self._run_step(step, self._keep, tree, is_trusted)
            target = tree
            # A new working copy is assembled in the staging folder too, so that it appears at once.
            if (is_atomic or self._is_new_folder(puts)) and self._staging is not None:
                make_folder(DirEntryRef(self._staging.folder, NEW_TREE), 0o700)
                staging = stack.enter_context(Tree(self._staging.folder))
                target = stack.enter_context(Tree(staging.at(f"{NEW_TREE}/.").folder))
            if is_atomic:
                self._changed_folders.update(link_tree(tree, target, self._copy.top, self._rules))
            for step in drops:
                if self._is_replaceable(step):
                    self._run_step(step, self._drop, target, trash)
            self._mark_departure([self._trashed[step.source] for step in puts if step.source])
            for step in puts:
                if self._is_replaceable(step):
                    self._run_step(step, self._put, target, trash, set_aside)
            self._sync(target)
            if is_atomic:
                self._switch(target, tree, before_switch)
            elif target is not tree:
                rename_new(target.at(self._copy.top), tree.at(self._copy.top))
                sync_open_folder(tree.root)
            if self._trashed:
                sync_open_folder(trash)
            # This comes last, to catch as many late writes through an open descriptor as possible.
            trashed, outcome.trashed = outcome.trashed, []
            for row in trashed:
                self._check_trashed(row, tree, trash, set_aside)
        self._delete_rows_below_links()
        discard_unused_trash(self._trashed.values(), self._store)
        return outcome

    def _mode_changes(self, plan: Plan) -> dict[str, Row]:
        """Return the journal rows of the files that only get another mode. No other journal row is `CHANGED`."""
        return {
            step.path: replace(row, executable=step.new.executable, status=FileStatus.CHANGED)
            for step in plan.keeps
            if step.new and (row := self._rows.get(step.path)) and row.executable != step.new.executable
        }

    def _mark_departure(self, moving: list[TrashRow]) -> None:
        """Tell `recover` that all moving files have left their old paths, so that any file there is a new one."""
        if moving and self._staging is not None and all(map(is_in_trash, moving)):
            with suppress(OSError):  # Without the marker, `recover` errs towards keeping the files.
                make_folder(DirEntryRef(self._staging.folder, departure_marker(moving[0])), 0o700)

    def _delete_rows_below_links(self) -> None:
        """Delete the rows below each new link. The plan leaves those that are blocked or excluded."""
        rows = self._outcome.rows
        if links := {path for path, row in rows.items() if row and row.link_target}:
            rows |= dict.fromkeys(path for path in self._rows if covering_path(parent_of(path), links))

    def _is_replaceable(self, step: PathStep) -> bool:
        """Return False, and record an issue, if a program has opened the step's database since planning."""
        if displaces_open_database(self._parent, step, counts_idle=self.protects_idle_databases):
            self._outcome.issues[step.path] = sqlite_files.IN_USE
            return False
        return True

    def _run_step(self, step: PathStep, action: Callable[..., None], *arguments: object) -> None:
        """Run one step, and record an error that affects only its path as an issue."""
        try:
            action(step, *arguments)
        except FileExistsError:
            self._outcome.is_outdated = True
            self._report(step, "something else is in its place")
        except FileNotFoundError:
            # The FUSE driver for exFAT reports a forbidden character as ENOENT.
            if step.old is None and not _FAT_FORBIDDEN.isdisjoint(step.path):
                self._report(step, _BAD_NAME)
            elif (
                step.source in self._outcome.issues
            ):  # The file that was to move here is still in its old place.
                self._outcome.issues[step.path] = self._outcome.issues[step.source]
            else:
                self._outcome.is_outdated = True
                self._report(step, "it was deleted during the update")
        except OSError as error:
            if error.errno in FATAL_ERRORS:
                raise
            if error.errno in _BAD_NAME_ERRORS:
                self._report(step, _BAD_NAME)
            elif error.errno == errno.ETXTBSY:
                self._outcome.issues[step.path] = PathIssue(
                    "in-use", f"it cannot be written: {error.strerror}"
                )
            else:
                self._report(step, f"it cannot be written: {error.strerror}")

    def _report(self, step: PathStep, message: str) -> None:
        self._outcome.issues[step.path] = PathIssue("unwritable", message)

    # --- Preparation, before the journal is written ---

    def _stage(self, step: PathStep, claimed: set[bytes]) -> bool:
        """Stage a new file or link with its access rules and mtime, and return whether it is ready.

        `claimed` collects the hashes of the staged files that have a target path. Further paths with the same
        content each get a duplicate.
        """
        assert step.new is not None
        new, staging = step.new, self._staging
        if new.is_folder:
            return True
        if step.source:
            self._staged[step.path] = replace(
                self._rows[step.source],
                status=FileStatus.UNCHANGED,
                signature=self._trashed[step.source].signature,
            )
            return True
        assert staging is not None
        if (target := new.link_target) is not None:
            # At a smaller depth, a relative link could point out of the staging folder.
            name = self._staged_names[step.path] = f"links/{step.path}"
            try:
                with Tree(staging.folder) as tree:
                    tree.at(name, folder_mode=0o700).make_link(target)
            except OSError as error:
                if error.errno in FATAL_ERRORS:
                    raise
                self._report(step, "this disk cannot store links")
                return False
            signature = Signature.at(DirEntryRef(staging.folder, name))
        elif new.is_file and staging.has(new.content):
            name = new.content.hex()
            if new.content in claimed:
                name = self._staged_names[step.path] = f"put-{os.urandom(8).hex()}"
                create_file(name, folder=staging.folder).close()
                _copy_content(staging.folder, new.content.hex(), name)
            claimed.add(new.content)
            signature = self._set_metadata(DirEntryRef(staging.folder, name), step, new)
            staging.mark_unsynced(name)
        else:
            return False
        self._staged[step.path] = Row(new.content, signature, new.executable)
        return True

    def _set_metadata(self, staged: DirEntryRef, step: PathStep, entry: TargetEntry) -> Signature:
        """Set the access rules and the mtime of a staged file, and return its signature.

        It takes over the rules of the file that it replaces.
        """
        path, executable, mtime_ns = step.path, entry.executable, entry.mtime_ns
        old = regular_file_status(f"{self._parent}/{path}") if self._replaces_files else None
        access = self._rules.existing(path, stat.S_IFREG) if old else None
        keeps_bit = access and not (
            step.is_conflict or self._sets_executable_bit(path, executable=executable)
        )
        if access is None:
            is_private = entry.is_private and self.keeps_files_private
            access = self._rules.of_new_file(path, executable=executable, is_private=is_private)
        mode = access.mode & 0o777 | stat.S_IRUSR
        if not keeps_bit:
            mode = with_executable_bit(mode, executable=executable)
        # Python's bytecode cache, make and rsync would miss a change that keeps both the size and the time. An earlier
        # time is avoided too, because it may be that of the version before.
        if old and old.st_size == entry.size_bytes:
            is_newer = mtime_ns // _MTIME_STEP_NS > old.st_mtime_ns // _MTIME_STEP_NS
            mtime_ns = mtime_ns if is_newer else old.st_mtime_ns + _MTIME_STEP_NS
        with unless_unsupported():  # Some file systems reject a time that is outside their range.
            staged.set_mtime(mtime_ns)
        status = staged.status()
        assert self._staging is not None
        self._staging.may_have_acls |= bool(access.acl)
        with unless_unsupported():  # Some file systems do not support modes.
            if status.st_gid == access.group_id and not self._staging.may_have_acls:
                staged.set_mode(mode)
            else:
                status = self._set_access(staged, path, access._replace(mode=mode), status.st_mtime_ns)
        return Signature.from_stat(status)

    def _set_access(self, staged: DirEntryRef, path: str, access: Access, mtime_ns: int) -> os.stat_result:
        """Set the rules of the staged file for `path`, and return its status. Raises OSError.

        A user who is not in a setgid directory's group cannot give a file to that group, but can create one there. The
        content is then copied into such a file.
        """
        set_file_access(staged, access)
        if (status := staged.status()).st_gid == access.group_id:
            return status
        folder = parent_of(path)
        while folder and not self._rules.existing(folder, stat.S_IFDIR):
            folder = parent_of(folder)
        if self._rules.of_folder(folder).inherited(0, 0).group_id != access.group_id:
            return status
        copy = DirEntryRef(staged.folder, temporary_name())
        with Tree(self._copy.parent) as tree:
            empty = tree.at(f"{folder}/{copy.name}")
            create_file(empty.name, folder=empty.folder).close()
            try:
                rename_new(empty, copy)
            except OSError:
                empty.unlink()
                raise
        _copy_content(staged.folder, staged.name, copy.name)
        copy.set_mtime(mtime_ns)
        set_file_access(copy, access)
        rename_over(copy, staged)
        return staged.status()

    def _sets_executable_bit(self, path: str, *, executable: bool) -> bool:
        """Whether the version decides the bit of an existing file. A merge keeps the local bit unless the version changed it."""
        if self._policy is Policy.MERGE:
            row = self._rows.get(path)
            return row is None or not row.is_file or row.executable != executable
        return self._policy is not Policy.ADD

    def _trash_row(self, step: PathStep, old: DiskEntry) -> TrashRow:
        # The new entry passes through the same trash location (see `_swap`), so a new link needs its depth too.
        becomes_link = step.new is not None and step.new.link_target is not None
        keeps_depth = becomes_link or may_hold_links(self._copy.parent / step.path)
        entry = Origin.of(self._copy).entry(step.path, old.signature, keeps_depth=keeps_depth)
        if step.reason is not TrashReason.CHANGED:
            row = self._rows[step.path]
            reason = TrashReason.SHARED if row.is_published else step.reason
            entry = replace(entry, reason=reason, content=old.content, scope=row.scope)
        return replace(entry, trashed_at=self._now)

    # --- Plan steps ---

    def _keep(self, step: PathStep, tree: Tree, is_trusted: Callable[[bytes], bool]) -> None:
        assert step.new is not None and step.old is not None
        new, before = step.new, self._rows.get(step.path)
        if new.is_file and self._sets_executable_bit(step.path, executable=new.executable):
            set_executable(tree.at(step.path), executable=new.executable)
        # A local file that merely has the right hash stays private, because a member could guess a hash.
        scope = ContentScope.GROUP if not new.size_bytes or is_trusted(new.content) else ContentScope.LOCAL
        row = (
            FOLDER_ROW if new.is_folder else Row(new.content, step.old.signature, new.executable, scope=scope)
        )
        if before is None or replace(before, ctime_ns=0, is_published=False) != row:
            self._set_row(step.path, row, step.old.ctime_ns)

    def _set_row(self, path: str, row: Row, ctime_ns: int) -> None:
        # A mirror has no local edits to protect, and each checked switch changes the ctime of all of its files.
        records_ctime = row.is_file and self._policy is not Policy.MIRROR
        self._outcome.rows[path] = replace(row, ctime_ns=ctime_ns) if records_ctime else row

    def _drop(self, step: PathStep, tree: Tree, trash: int) -> None:
        at = tree.at(step.path)
        self._changed_folders.add(parent_of(step.path))
        if (row := self._trashed.get(step.path)) is None:
            try:
                at.remove_folder()
            except OSError:  # The folder stays if the user has added something to it.
                self._outcome.remaining_folders[fold_case(step.path)] = step.path
        elif _is_as_planned(at, row):
            rename_in_use(at, in_trash := DirEntryRef(trash, row.stored))
            self._outcome.trashed.append(row)
            # A file that was saved just before the rename must return before a later step replaces its directory.
            with suppress(FileExistsError, FileNotFoundError):
                if self._policy is Policy.MERGE and was_modified(row, Signature.at(in_trash)):
                    rename_in_use(in_trash, at)
        # An entry that was edited since planning stays. Without its row, the next scan reports it as a new local file.
        self._outcome.rows[step.path] = None

    def _put(self, step: PathStep, tree: Tree, trash: int, set_aside: SetAside) -> None:
        at = self._rules.with_parents(tree, step.path)
        self._changed_folders.add(parent_of(step.path))
        if step.is_conflict:
            self._outcome.conflict_copies.append(set_aside(at, at.folder, step.path))
            # If the put fails now, a row without its file would look like a deletion by the user.
            self._outcome.rows[step.path] = None
        old, new_row = self._trashed.get(step.path), self._staged.pop(step.path, None)
        if old is not None and not _is_as_planned(at, old):
            raise FileExistsError
        if new_row is None:  # The new entry is a folder.
            if old is not None:
                rename_in_use(at, DirEntryRef(trash, old.stored))
                self._outcome.trashed.append(old)
            # On a case-insensitive disk, a folder that remains would keep its old spelling. Other local files must not
            # move with it, because an exclusion might no longer match them.
            old_path = self._outcome.remaining_folders.get(fold_case(step.path))
            if old_path is not None and _has_only_ignored_files(self._copy.parent / old_path):
                with suppress(OSError):
                    rename_over(DirEntryRef(at.folder, base_name(old_path)), at)
            try:
                self._rules.make_folder(tree, step.path)
            except FileExistsError:
                if not stat.S_ISDIR(at.status().st_mode):
                    raise
            self._outcome.rows[step.path] = FOLDER_ROW
            return
        assert self._staging is not None
        staged_name = self._staged_names.get(step.path) or new_row.content.hex()
        new = DirEntryRef(self._staging.folder, staged_name)
        if step.source:
            rename_new(DirEntryRef(trash, self._trashed[step.source].stored), at)
        elif old is None:
            rename_new(new, at)
        else:
            self._swap(new, at, DirEntryRef(trash, old.stored))
            self._outcome.trashed.append(old)
        # Some file systems assign a new inode on rename. Refresh only the inode, so that a write since the
        # rename still shows as a modification.
        status = at.status()
        signature = replace(new_row.signature, inode=Signature.from_stat(status).inode)
        self._set_row(step.path, replace(new_row, signature=signature), status.st_ctime_ns)

    @cached_property
    def _has_exchange(self) -> bool:
        """Whether the disk swaps entries. Each update tests that anew, because another disk may be mounted by then."""
        assert self._staging is not None
        return can_exchange(self._staging.folder)

    def _swap(self, new: DirEntryRef, at: DirEntryRef, in_trash: DirEntryRef) -> None:
        """Put `new` at `at`, and the old entry in the trash. With atomic exchange, the path is never empty."""
        is_swapped = False
        if self._has_exchange:
            rename_new(new, in_trash)
            try:
                is_swapped = exchange(in_trash, at)
            finally:
                if not is_swapped:
                    rename_new(in_trash, new)
        if not is_swapped:
            rename_in_use(at, in_trash)
            try:
                rename_new(new, at)
            except OSError:
                rename_new(in_trash, at)
                raise

    def _check_trashed(self, row: TrashRow, tree: Tree, trash: int, set_aside: SetAside) -> None:
        """Add an entry that is still in the trash to the outcome.

        If the user saved the entry just before the rename, a merge brings it back. Under the other policies,
        or if that fails, the entry is recorded as a local change.
        """
        outcome, in_trash = self._outcome, DirEntryRef(trash, row.stored)
        try:
            now = Signature.at(in_trash)
        except FileNotFoundError:  # It has moved on to its new path, or the user has emptied the trash.
            return
        if not was_modified(row, now):
            outcome.trashed.append(row)
        elif self._policy is Policy.MERGE and (path := rescue(tree, row, in_trash, set_aside, self._store)):
            outcome.conflict_copies.append(path)
        else:
            outcome.trashed.append(as_local_change(row, now))
            self._store.index.put_trash(outcome.trashed[-1:])

    def _is_new_folder(self, puts: list[PathStep]) -> bool:
        top = self._copy.top
        return (
            bool(puts)
            and puts[0].path == top
            and top not in self._staged
            and not os.path.lexists(self._copy.path)
        )

    def _switch(self, assembled: Tree, live: Tree, before_switch: Callable[[int], None]) -> None:
        """Exchange the working copy with the assembled tree, unless a step has failed."""
        top = self._copy.top
        sqlite_files.raise_if_waiting(self._outcome.issues)
        for path, issue in self._outcome.issues.items():
            raise cannot_switch(f"{path}: {issue.message}")
        before_switch(Signature.at(assembled.at(top)).inode)
        switch(assembled.at(top), live.at(top), has_exchange=self._has_exchange)
        sync_open_folder(live.root)
        discard_assembled_tree(self._copy, self._store, self._now)

    def _sync(self, tree: Tree) -> None:
        with Tree(self._copy.storage_root) as disk:
            if len(self._changed_folders) > SYNC_EACH_MAX and sync_file_system(disk.root):
                return
        for folder in self._changed_folders:
            with suppress(FileNotFoundError, NotADirectoryError), Tree(tree.root) as fresh:
                sync_open_folder(fresh.at(f"{folder}/.".lstrip("/")).folder)


def _copy_content(folder: int, name: str, empty_name: str) -> None:
    """Copy a file into an empty one, within an open directory. Raises OSError."""
    with ExitStack() as stack:
        source = stack.enter_context(open_regular_file(name, folder=folder))
        target = open_for_update(empty_name, folder=folder, creates=False)
        stack.callback(os.close, target)
        offset = 0
        while block := os.read(source, _COPY_BLOCK_BYTES):
            write_all(target, block, offset)
            offset += len(block)
            note_progress()


def _has_only_ignored_files(folder: Path) -> bool:
    ignored = Patterns(DEFAULT_IGNORES)
    return all(
        ignored.match(path.name) for path in entries_below(folder) if is_link(path) or not path.is_dir()
    )


def _is_as_planned(at: DirEntryRef, row: TrashRow) -> bool:
    """Whether an entry is unchanged since planning. A known local change is trashed in any case."""
    return row.reason is TrashReason.CHANGED or Signature.at(at) == row.signature
