"""Applies a `Plan` to a working copy, crash-safely, using a write-ahead journal.

- First, the staged files are flushed to disk.
- Then the journal is committed to the index: a pending row per changed path, and a row per entry to be
  trashed.
- Then each path changes by one rename, so after a crash it is entirely old or entirely new. `recover` tells
  which from the stat signatures.

Unchanged files and folders are not touched, and symlinks below the working copy's parent are never followed.
No file is deleted: whatever is at a path at the moment of the rename goes to the trash.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from cluster.api.durable_files import sync_open_folder
from peer.home.records import Copy, Mode
from peer.paths import fold, with_folders
from peer.storage.atomic import PROCESS_UMASK, At, Tree, exchange, make_folder, rename_new, sync_file_system
from peer.storage.index import (
    FOLDER,
    Listing,
    Reason,
    Row,
    Signature,
    Status,
    TrashRow,
    is_file,
    link_content,
    link_target,
)
from peer.storage.plan import OTHER, Found, Plan, Step, Wanted
from peer.storage.staging import SYNC_EACH_MAX, Staging
from peer.storage.store import NEW_TREE, Store, opened
from peer.storage.trash import (
    TRASH,
    as_local_change,
    location,
    make_trash,
    may_hold_links,
    stored_path,
)

# ENOTDIR and ELOOP mean that a parent is a file or symlink instead of a folder.
_NOT_FOUND_ERRORS: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
_BAD_NAME_ERRORS: Final = (errno.EINVAL, errno.EILSEQ, errno.ENAMETOOLONG)
# These errors affect only one path. Any other error aborts the update.
_PER_PATH_ERRORS: Final = (
    *_NOT_FOUND_ERRORS,
    *_BAD_NAME_ERRORS,
    errno.EACCES,
    errno.EPERM,
    errno.EXDEV,
    errno.EBUSY,
    errno.EOPNOTSUPP,
)
_NO_SIGNATURE: Final = Signature(0, 0, 0)
# The journal row for a path that is cleared and gets no new file.
_TOMBSTONE: Final = Row(b"", _NO_SIGNATURE, status=Status.GONE)


class DiskInspector:
    """Inspects the paths of a working copy for the planner.

    A file whose stat signature matches its row is trusted without being read, unless `reads_all` is set.
    """

    def __init__(
        self,
        tree: Tree,
        copy: Copy,
        rows: Mapping[str, Row],
        store: Store,
        on_read: Callable[[int], object],
        *,
        reads_all: bool,
    ) -> None:
        self._tree = tree
        self._group = copy.group
        self._rows = rows
        self._store = store
        self._on_read = on_read
        self._reads_all = reads_all

    def __call__(self, path: str, wanted: Wanted | None) -> Found | None:
        """Return what is at `path`, or None if it is missing or inaccessible. Raises OSError."""
        try:
            at = self._tree.at(path)
            status = at.status()
        except OSError as error:
            if error.errno in _PER_PATH_ERRORS:
                return None
            raise
        signature = Signature.of(status)
        if stat.S_ISDIR(status.st_mode):
            return Found(FOLDER, signature)
        if stat.S_ISLNK(status.st_mode):
            return Found(link_content(os.readlink(at.name, dir_fd=at.folder)), signature)
        row = self._rows.get(path)
        if row and row.signature == signature and row.status is Status.HELD and not self._reads_all:
            return Found(row.content, signature)
        candidates = {row.content: row.signature.size_bytes} if row else {}
        if wanted is not None:
            candidates[wanted.content] = wanted.size_bytes
        with suppress(OSError), opened(at.name, folder=at.folder, flags=os.O_NOFOLLOW) as file:
            for content, size_bytes in candidates.items():
                if is_file(content) and self._store.has_content(
                    self._group, file, content, size_bytes, self._on_read
                ):
                    return Found(content, signature)
        return Found(OTHER, signature)


def clashing_paths(paths: Iterable[str], tree: Tree) -> list[str]:
    """Return the paths that collide with an earlier path, if this file system is case-insensitive."""
    first: dict[str, str] = {}
    clashing = []
    for path in sorted(paths):
        earliest = first.setdefault(fold(path), path)
        if earliest != path:
            clashing.append(path)
    return clashing if clashing and _ignores_case(tree.root) else []


def _ignores_case(folder: int) -> bool:
    name = f".trimaran-{os.urandom(8).hex()}"
    os.close(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=folder))
    try:
        return os.access(name.upper(), os.F_OK, dir_fd=folder)
    finally:
        os.unlink(name, dir_fd=folder)


class Outcome(Struct):
    """The result of an update. `is_outdated` means that the disk changed after planning, so plan again."""

    # The caller saves these with `Index.change`, which also clears the journal.
    rows: dict[str, Row | None] = {}
    conflicts: dict[str, str] = {}
    trashed: list[TrashRow] = []
    is_outdated: bool = False


class Updater:
    """Executes one plan, for the files that are fully staged. `now` is the Unix time to record for trash
    entries.
    """

    def __init__(
        self, copy: Copy, rows: Mapping[str, Row], store: Store, staging: Staging | None, now: float
    ) -> None:
        assert copy.update is not None
        self._copy = copy
        self._rows = rows
        self._store = store
        self._staging = staging
        self._now = now
        self._mode = copy.update.mode
        self._umask = PROCESS_UMASK if copy.update.umask is None else copy.update.umask
        self._outcome = Outcome()
        # Maps a target path to its name in the staging folder and its new row.
        self._staged: dict[str, tuple[str, Row]] = {}
        self._trashed: dict[str, TrashRow] = {}  # Keyed by original path.
        self._changed_folders: set[str] = set()
        self._unstorable_links = 0
        self._claimed: set[str] = set()  # Staged files that are already assigned to a target path.

    def apply_plan(self, plan: Plan, held: Callable[[bytes], bool]) -> Outcome:
        """Execute the plan. `held(file_hash)` says whether content is known to belong to the group.

        Raises OSError, after which the caller must call `recover`.
        """
        outcome = self._outcome
        outcome.conflicts |= plan.conflicts
        outcome.rows |= dict.fromkeys(plan.forgotten)
        outcome.rows |= plan.settled
        puts = [step for step in plan.puts if self._stage(step)]
        # Postpone all removals while files are missing, because a removed file may be the old name of a
        # missing file.
        drops = plan.drops if len(puts) + self._unstorable_links == len(plan.puts) else []
        for step in (*drops, *puts):
            if step.old is not None and step.old.content != FOLDER:
                self._trashed[step.path] = self._trash_row(step, step.old)
        if self._trashed:
            make_trash(self._copy.folder)
        if self._staging is not None:
            self._staging.sync()
        pending = dict.fromkeys((*(step.path for step in drops), *self._trashed), _TOMBSTONE)
        pending |= {path: row for path, (_, row) in self._staged.items()}
        if pending:
            self._copy.is_mixed = self._copy.version is not None
            self._store.index.write_journal(self._copy, pending, self._trashed.values())
        with ExitStack() as stack:
            tree = stack.enter_context(Tree(self._copy.folder))
            trash = stack.enter_context(Tree(tree.root)).at(f"{TRASH}/.").folder if self._trashed else -1
            for row in self._trashed.values():
                # This creates the entry's parent folders.
                tree.at(f"{TRASH}/{row.stored}", folder_mode=0o700)
            for step in plan.keeps:
                self._run_step(step, self._keep, tree, held)
            for step in drops:
                self._run_step(step, self._drop, tree, trash)
            if self._is_new_folder(puts) and self._staging is not None:
                self._put_new_folder(puts, tree, self._staging)
            else:
                for step in puts:
                    self._run_step(step, self._put, tree, trash)
            if self._mode is Mode.KEEP:
                for step in (*plan.keeps, *puts):
                    self._run_step(step, _make_read_only, tree)
            self._sync(tree)
            if self._trashed:
                sync_open_folder(trash)
        _discard_unused_trash(self._trashed.values(), self._store)
        return outcome

    def _run_step(self, step: Step, action: Callable[..., None], *arguments: object) -> None:
        """Run one step, and record an error that affects only its path as a conflict."""
        try:
            action(step, *arguments)
        except FileExistsError:
            self._outcome.is_outdated = True
            self._outcome.conflicts[step.path] = "something else is in its place"
        except FileNotFoundError:
            self._outcome.is_outdated = True
            self._outcome.conflicts[step.path] = "it was deleted during the update"
        except OSError as error:
            if error.errno not in _PER_PATH_ERRORS:
                raise
            if error.errno in _BAD_NAME_ERRORS:
                self._outcome.conflicts[step.path] = "this disk cannot store its name"
            else:
                self._outcome.conflicts[step.path] = f"it cannot be written: {error.strerror}"

    # --- Preparation, before the journal is written ---

    def _stage(self, step: Step) -> bool:
        """Prepare a new file or link in the staging folder, with its mode and mtime. Return whether it is
        ready.
        """
        assert step.new is not None
        new, staging = step.new, self._staging
        if new.content == FOLDER:
            return True
        assert staging is not None
        name = f"put-{len(self._staged)}"
        if (target := link_target(new.content)) is not None:
            # At a smaller depth, a relative link could point out of the staging folder.
            name = f"links/{step.path}"
            try:
                with Tree(staging.folder) as tree:
                    at = tree.at(name, folder_mode=0o700)
                    os.symlink(target, at.name, dir_fd=at.folder)
            except OSError as error:
                if error.errno not in _PER_PATH_ERRORS:
                    raise
                self._outcome.conflicts[step.path] = "this disk cannot store links"
                self._unstorable_links += 1
                return False
        elif new.entry is not None and staging.has(new.content):
            name = self._claim_staged_file(new.content.hex(), name, staging)
            mode = (0o777 if new.executable else 0o666) & ~self._umask & ~self._restricted_mode_bits(step)
            with suppress(PermissionError):  # Some file systems do not support modes.
                os.chmod(name, mode, dir_fd=staging.folder)
            os.utime(name, ns=(new.entry.mtime_ns, new.entry.mtime_ns), dir_fd=staging.folder)
            staging.mark_unsynced(name)
        else:
            return False
        signature = Signature.of(At(staging.folder, name).status())
        self._staged[step.path] = name, Row(new.content, signature, new.executable)
        return True

    def _restricted_mode_bits(self, step: Step) -> int:
        """Return the mode bits to clear, so that replacing a file shared from this device does not widen
        access.
        """
        if step.old is None or not self._copy.is_source:
            return 0
        try:
            mode = (self._copy.folder / step.path).lstat().st_mode
        except OSError:
            return 0
        return (0 if mode & stat.S_IRGRP else stat.S_IRWXG) | (0 if mode & stat.S_IROTH else stat.S_IRWXO)

    def _claim_staged_file(self, staged: str, duplicate: str, staging: Staging) -> str:
        """Return a staged file for one target path. Further paths with the same content each get a duplicate."""
        if staged not in self._claimed:
            self._claimed.add(staged)
            return staged
        opener = partial(os.open, mode=0o600, dir_fd=staging.folder)
        with open(staged, "rb", opener=opener) as source, open(duplicate, "xb", opener=opener) as target:
            shutil.copyfileobj(source, target)
        return duplicate

    def _trash_row(self, step: Step, old: Found) -> TrashRow:
        copy, row = self._copy, self._rows.get(step.path)
        is_change = step.reason is Reason.CHANGED
        reason = Reason.SHARED if row and row.ctime_ns and not is_change else step.reason
        if self._mode is Mode.KEEP and not is_change and is_file(old.content) and old.signature.size_bytes:
            reason = Reason.KEPT
        # The new entry passes through the same trash location (see `_swap`), so a new link needs its depth
        # too.
        becomes_link = step.new is not None and link_target(step.new.content) is not None
        return TrashRow(
            stored=stored_path(
                step.path, keeps_depth=becomes_link or may_hold_links(copy.folder / step.path)
            ),
            group_key=str(copy.group),
            name=copy.history_name if reason is Reason.KEPT else copy.name,
            folder=str(copy.folder),
            path=step.path,
            reason=reason,
            version=copy.version.number if copy.version else 0,
            trashed_at=self._now,
            content=b"" if is_change else old.content,
            size_bytes=old.signature.size_bytes,
            mtime_ns=old.signature.mtime_ns,
            inode=old.signature.inode,
            listing=Listing.OWN if is_change or row is None else row.listing,
        )

    # --- Plan steps ---

    def _keep(self, step: Step, tree: Tree, held: Callable[[bytes], bool]) -> None:
        assert step.new is not None and step.old is not None
        new, before = step.new, self._rows.get(step.path)
        has_other_mode = before is None or before.executable != new.executable
        resets_mode = self._mode in (Mode.REPLACE, Mode.MIRROR)
        syncs_mode = self._mode is Mode.FOLLOW and has_other_mode
        if new.entry is not None and (resets_mode or syncs_mode):
            _set_executable(tree.at(step.path), executable=new.executable)
        listing = Listing.LISTED if not new.size_bytes or held(new.content) else Listing.OWN
        signature = _NO_SIGNATURE if new.content == FOLDER else step.old.signature
        row = Row(new.content, signature, new.executable, listing=listing)
        if before is None or replace(before, ctime_ns=0) != row:
            self._outcome.rows[step.path] = row

    def _drop(self, step: Step, tree: Tree, trash: int) -> None:
        at = tree.at(step.path)
        self._changed_folders.add(step.path.rpartition("/")[0])
        if (row := self._trashed.get(step.path)) is None:
            with suppress(OSError):  # The folder stays if the user has added something to it.
                os.rmdir(at.name, dir_fd=at.folder)
        elif _is_as_planned(at, row):
            _move_to_trash(at, At(trash, row.stored))
            self._record_trashed(row, trash)
        self._outcome.rows[step.path] = None

    def _put(self, step: Step, tree: Tree, trash: int) -> None:
        at = tree.at(step.path, folder_mode=0o777 & ~self._umask)
        self._changed_folders.add(step.path.rpartition("/")[0])
        old, staged = self._trashed.get(step.path), self._staged.get(step.path)
        if old is not None and not _is_as_planned(at, old):
            raise FileExistsError
        if staged is None:  # The new entry is a folder.
            if old is not None:
                _move_to_trash(at, At(trash, old.stored))
                self._record_trashed(old, trash)
            with suppress(FileExistsError):
                make_folder(at, 0o777 & ~self._umask)
            if not stat.S_ISDIR(at.status().st_mode):
                raise FileExistsError
            self._outcome.rows[step.path] = Row(FOLDER, _NO_SIGNATURE)
            return
        assert self._staging is not None
        staged_name, new_row = staged
        new = At(self._staging.folder, staged_name)
        if old is None:
            rename_new(new, at)
        else:
            self._swap(new, at, At(trash, old.stored))
            self._record_trashed(old, trash)
        # Some file systems assign a new inode on rename. Refresh only the inode, so that a write since the
        # rename still shows as a modification.
        inode = Signature.of(at.status()).inode
        self._outcome.rows[step.path] = replace(new_row, signature=replace(new_row.signature, inode=inode))

    def _swap(self, new: At, at: At, in_trash: At) -> None:
        """Put `new` at `at` and move the old entry to the trash. With atomic exchange, the path is never
        empty.
        """
        rename_new(new, in_trash)
        is_swapped = False
        try:
            is_swapped = exchange(in_trash, at)
        finally:
            if not is_swapped:
                rename_new(in_trash, new)
        if not is_swapped:
            _move_to_trash(at, in_trash)
            try:
                rename_new(new, at)
            except OSError:
                rename_new(in_trash, at)
                raise

    def _record_trashed(self, row: TrashRow, trash: int) -> None:
        """Record a trashed entry, checking it again because the user may have saved it just before the
        rename.
        """
        now = Signature.of(At(trash, row.stored).status())
        if (now.size_bytes, now.mtime_ns) != (row.size_bytes, row.mtime_ns):
            row = as_local_change(row, now)
            self._store.index.put_trash([row])
        self._outcome.trashed.append(row)

    def _is_new_folder(self, puts: list[Step]) -> bool:
        top = self._copy.top
        return (
            bool(puts)
            and puts[0].path == top
            and top not in self._staged
            and not os.path.lexists(self._copy.path)
        )

    def _put_new_folder(self, puts: list[Step], tree: Tree, staging: Staging) -> None:
        """Assemble a new working copy inside the staging folder, and move it into place with one rename."""
        make_folder(At(staging.folder, NEW_TREE), 0o700)
        with Tree(staging.folder) as outer, Tree(outer.at(f"{NEW_TREE}/.").folder) as inner:
            for step in puts:
                self._run_step(step, self._put, inner, -1)
            self._sync(inner)
            rename_new(inner.at(self._copy.top), tree.at(self._copy.top))
        self._changed_folders = {""}

    def _sync(self, tree: Tree) -> None:
        if len(self._changed_folders) > SYNC_EACH_MAX and sync_file_system(tree.root):
            return
        for folder in self._changed_folders:
            with suppress(FileNotFoundError, NotADirectoryError), Tree(tree.root) as fresh:
                sync_open_folder(fresh.at(f"{folder}/.".lstrip("/")).folder)


def _move_to_trash(at: At, in_trash: At) -> None:
    """Move an entry with a plain rename. The link-and-unlink fallback of `rename_new` could lose a concurrent
    save.
    """
    os.rename(at.name, in_trash.name, src_dir_fd=at.folder, dst_dir_fd=in_trash.folder)


def _is_as_planned(at: At, row: TrashRow) -> bool:
    """Whether an entry is unchanged since planning. A known local change is trashed in any case."""
    return row.reason is Reason.CHANGED or Signature.of(at.status()) == row.signature


def _make_read_only(step: Step, tree: Tree) -> None:
    """Make a replica's file read-only, and set its executable bit as the version specifies."""
    if step.new is not None and step.new.entry is not None:
        at = tree.at(step.path)
        with opened(at.name, folder=at.folder, flags=os.O_NOFOLLOW) as file, suppress(PermissionError):
            mode = (0o555 if step.new.executable else 0o444) & ~PROCESS_UMASK
            if stat.S_IMODE(os.fstat(file).st_mode) != mode:
                os.fchmod(file, mode)


def _set_executable(at: At, *, executable: bool) -> None:
    """Set or clear the bit for all users who may read the file."""
    with opened(at.name, folder=at.folder, flags=os.O_NOFOLLOW) as file, suppress(PermissionError):
        mode = stat.S_IMODE(os.fstat(file).st_mode)
        if executable != bool(mode & stat.S_IXUSR):
            if executable:
                os.fchmod(file, mode | (mode & 0o444) >> 2)
            else:
                os.fchmod(file, mode & ~0o111)


def has_any_file(copy: Copy, store: Store, tree: Tree, top: str) -> bool:
    """Whether `top` contains any entry of the working copy with a matching stat signature."""
    for path, row in store.index.iter_rows(copy):
        with suppress(OSError):
            if Signature.of(tree.at(top + path.removeprefix(copy.top)).status()) == row.signature:
                return True
    return False


def recover(copy: Copy, store: Store) -> None:
    """Reconcile the journal of an interrupted update with the disk, and clear it. Raises OSError.

    Entries that reached their path keep their new rows, and paths that are now empty lose theirs. New files
    that were in transit return to the staging folder.
    """
    pending = store.index.rows(copy, pending=True)
    if not pending:
        return
    staging = copy.update.staging if copy.update else ""
    recovered: dict[str, Row | None] = {}
    trashed = [old for old in store.index.trash(str(copy.folder)) if old.path in pending]
    with Tree(copy.folder) as tree:
        for path, row in pending.items():
            try:
                if Signature.of(tree.at(path).status()) == row.signature:
                    recovered[path] = row
                    recovered |= {folder: Row(FOLDER, _NO_SIGNATURE) for folder in _folders_above(path)}
            except OSError as error:
                # A row without its file would look like a deletion by the user.
                if error.errno in _NOT_FOUND_ERRORS:
                    recovered[path] = None
            if staging and recovered.get(path) is None:
                _roll_back(tree, f"{staging}/{NEW_TREE}/{path}", row, staging)
        for old in trashed:  # Just before the exchange in `_swap`, the new file is in the trash.
            _roll_back(tree, f"{TRASH}/{old.stored}", pending[old.path], staging)
    _discard_unused_trash(trashed, store)
    store.index.change(copy, recovered)


def _discard_unused_trash(rows: Iterable[TrashRow], store: Store) -> None:
    """Remove the trash rows and wrapper folders that an update prepared but did not use."""
    unused = [row for row in rows if not os.path.lexists(location(row))]
    for row in unused:
        for folder in location(row).parents[: row.stored.count("/")]:
            with suppress(OSError):  # Only empty folders go, so a failed `lexists` cannot lose anything.
                folder.rmdir()
    if unused:
        store.index.delete_trash(unused)


def _roll_back(tree: Tree, path: str, new: Row, staging: str) -> None:
    """Remove the new entry from an intermediate `path`, if it is there. A file returns to the staging folder."""
    try:
        at = tree.at(path)
        if Signature.of(at.status()) == new.signature:
            if staging and is_file(new.content):
                with suppress(FileExistsError, FileNotFoundError), Tree(tree.root) as other:
                    rename_new(at, other.at(f"{staging}/{new.content.hex()}"))
            os.unlink(at.name, dir_fd=at.folder)
    except OSError as error:
        if error.errno not in _PER_PATH_ERRORS:
            raise


def _folders_above(path: str) -> list[str]:
    return with_folders([path.rpartition("/")[0]])
