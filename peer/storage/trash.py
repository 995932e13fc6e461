"""The trash: entries that an update replaced or removed, kept in the working copy's metadata directory.

A relative symlink stays inside its share only at its original depth. A link, or a folder that may contain
links, is therefore stored under its full path inside a wrapper folder (see `Origin.entry`).

A row with empty `content` is a local change. Rows with a hash can still be served, if their `scope` allows it.

An entry expires after 30 days by both the local clock and the trackers' clock. Before that, `History` may
absorb or evict published files, but never local changes. An absorbed file keeps its row, and can still be
restored.
"""

from __future__ import annotations

import errno
import os
import secrets
import shutil
import stat
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import asdict, replace

from peer.home.records import GroupKey, WorkingCopy
from peer.paths import METADATA_FOLDER, PART_BYTES_MAX, base_name, storable_name, temporary_name
from peer.storage import sqlite_files
from peer.storage.access_rules import AccessRules, delete_saved_access
from peer.storage.disk_errors import unless_unsupported
from peer.storage.rows import ContentScope, FileStatus, Row, Signature, TrashReason, TrashRow, is_file
from peer.storage.store import Store
from trimaran.chunks import ChunkList, ChunkListError, buffer_for
from trimaran.system import paths as system_paths
from trimaran.system.access import read_access, set_access
from trimaran.system.durable_files import sync_folder, sync_open_folder
from trimaran.system.entries import (
    DirEntryRef,
    Tree,
    entries_below,
    is_link,
    link_status,
    open_folder,
    remove_tree,
    rename_new,
)
from trimaran.system.file_systems import sync_tree
from trimaran.system.files import create_file, file_status, may_be_written, open_regular_file
from trimaran.system.ownership import make_own_folder, make_work_folder

TRASH_RETENTION_SECONDS: Final = 30 * 86_400.0
ID_CHARS: Final = 10
TRASH: Final = f"{METADATA_FOLDER}/trash"


def make_trash(folder: Path) -> None:
    """Create the trash in `folder` if needed. Raises OSError, or TrimaranError if another user owns it."""
    make_own_folder(folder / METADATA_FOLDER)
    make_own_folder(folder / TRASH)


class Origin(NamedTuple):
    """The share that trash entries come from, and where their trash is. See `TrashRow`."""

    group: GroupKey
    share_id: int
    name: str
    folder: Path
    version: int = 0
    is_inside: bool = False

    @classmethod
    def of(cls, copy: WorkingCopy) -> Origin:
        version = copy.base.version if copy.base else 0
        return cls(
            copy.group, copy.share_id, copy.name, copy.parent, version, copy.metadata_place == "inside"
        )

    def entry(self, path: str, signature: Signature, *, keeps_depth: bool = False) -> TrashRow:
        """Return the row of a local change at a new location. With `keeps_depth`, that ends with the whole of `path`."""
        # The path of a snapshot may come straight from a manifest.
        path, unique = "/".join(map(storable_name, path.split("/"))), secrets.token_hex(ID_CHARS // 2)
        # The entry keeps its original name after a unique id, so that users can find it by hand.
        original = base_name(path).encode()[len(unique) + 1 - PART_BYTES_MAX :].decode(errors="ignore")
        stored = f"{unique}-{original}"
        return TrashRow(
            stored=f"{stored}/{path}" if keeps_depth else stored,
            group_key=str(self.group),
            share_id=self.share_id,
            name=self.name,
            folder=self.folder.as_posix(),
            path=path,
            version=self.version,
            is_inside=self.is_inside and "/" in path,  # A directory cannot move into itself.
            **asdict(signature),
        )


def as_snapshot(row: TrashRow, content: bytes) -> TrashRow:
    """Reclassify an entry as a hidden copy of a published file, which is served to its group."""
    return replace(row, reason=TrashReason.SNAPSHOT, content=content, scope=ContentScope.GROUP)


def may_hold_links(path: Path) -> bool:
    """Whether a path is a symbolic link or a folder, and so must keep its depth when it moves."""
    return is_link(path) or os.path.isdir(path)  # noqa: PTH112 - raise no PermissionError


def trash_root(row: TrashRow) -> Path:
    """Return the directory whose metadata directory holds an entry."""
    return Path(row.folder, row.path.partition("/")[0] if row.is_inside else "")


def stored_path(row: TrashRow) -> str:
    """Return the path of a trash entry relative to its `folder`."""
    return location(row).relative_to(row.folder).as_posix()


def location(row: TrashRow) -> Path:
    return Path(trash_root(row), TRASH, row.stored)


def is_in_trash(row: TrashRow) -> bool:
    """Whether an entry is at its `location`. It is not before an update has moved it there, or once it is absorbed."""
    return os.path.lexists(location(row))


def open_entry(row: TrashRow) -> AbstractContextManager[int]:
    """Open a whole file in the trash for reading, without following a symlink. Raises OSError."""
    return open_regular_file(location(row).as_posix(), follows_links=False)


def _remove_stored(row: TrashRow) -> None:
    """Delete an entry from the disk, with the folders that `Origin.entry` put around it. A missing entry is no error."""
    remove_tree(Path(trash_root(row), TRASH, row.stored.partition("/")[0]))


def was_modified(row: TrashRow, now: Signature) -> bool:
    """Whether an entry differs from its row. The inode is ignored, because a rename or a mount may change it."""
    return (now.size_bytes, now.mtime_ns) != (row.size_bytes, row.mtime_ns)


def total_used_bytes(rows: Iterable[TrashRow]) -> int:
    return sum(row.used_bytes for row in rows)


def as_local_change(row: TrashRow, now: Signature) -> TrashRow:
    """Reclassify an entry as a local change with signature `now`, and restart its retention period."""
    return replace(
        row,
        reason=TrashReason.CHANGED,
        content=b"",
        is_chunked=False,
        scope=ContentScope.LOCAL,
        trashed_at=max(row.trashed_at, time.time()),
        **asdict(now),
    )


class Trash:
    """Manages the trash folders of all working copies. Methods may raise OSError.

    `on_deleted` receives the rows whose content is no longer available from the trash.
    """

    def __init__(self, store: Store, on_deleted: Callable[[Sequence[TrashRow]], object]) -> None:
        self._store = store
        self._index = store.index
        self._on_deleted = on_deleted
        # Running updates per folder. An update journals trash rows before it moves the files, so in a busy
        # folder a row without a file is not stale.
        self._busy: Counter[str] = Counter()
        self._busy_lock = threading.Lock()
        self._release_lock = threading.Lock()  # Keeps `rows` from taking an absorbed file for a deleted one.
        self.on_changed: Callable[[], object] = lambda: None  # Any thread calls this after entries arrive.

    def rows(self, folder: Path | None = None) -> list[TrashRow]:
        """Return the entries, oldest first, after reconciling the index with manual deletions and edits."""
        with self._release_lock:
            rows, gone, changed = [], [], []
            for row in self._index.trash(None if folder is None else folder.as_posix()):
                if self._busy[row.folder]:
                    rows.append(row)
                    continue
                try:
                    now = Signature.from_stat(link_status(location(row)))
                except OSError:
                    if row.is_chunked:
                        rows.append(row)
                    # Without the metadata folder, the disk may just be unmounted.
                    elif Path(trash_root(row), METADATA_FOLDER).is_dir():
                        gone.append(row)
                    continue
                if was_modified(row, now):
                    row = as_local_change(row, now)
                    changed.append(row)
                elif row.is_chunked:  # `release_files` was interrupted, and has to be repeated.
                    row = replace(row, is_chunked=False)
                    self._index.mark_chunked([row])
                rows.append(row)
            if gone or changed:
                self._index.delete_trash(gone)
                self._index.put_trash(changed)
                self._on_deleted(gone + changed)
        return rows

    @contextmanager
    def changing(self, folder: Path) -> Iterator[None]:
        """Keep the rows of a folder's trash inside the block, even if their files have yet to arrive."""
        with self._busy_lock:
            self._busy[folder.as_posix()] += 1
        try:
            yield
        finally:
            with self._busy_lock:
                self._busy[folder.as_posix()] -= 1
            self.on_changed()

    def add(self, folder: Path, rows: Mapping[Path, TrashRow]) -> None:
        """Move Trimaran's own files, or those of a replica, to the trash in `folder`. `rows` is by source path."""
        make_trash(folder)
        with self.changing(folder):
            # The rows come first, so that a crash leaves no entry that never expires.
            self._index.put_trash(rows.values())
            for source, row in rows.items():
                source.rename(location(row))
            sync_folder(folder / TRASH)

    def put(self, copy: WorkingCopy, tree: Tree, path: str, known: Row | None = None) -> TrashRow:
        """Move an entry of a working copy to the trash. It counts as a local change unless it matches `known`.

        Raises `UnfinishedError` for a database that is in use.
        """
        sqlite_files.require_closed((copy.parent / path).as_posix())
        at = tree.at(path)
        row = Origin.of(copy).entry(path, Signature.at(at), keeps_depth=may_hold_links(copy.parent / path))
        if known is not None and known.status is FileStatus.UNCHANGED and known.signature == row.signature:
            reason = TrashReason.SHARED if known.is_published else TrashReason.REPLACED
            row = replace(row, reason=reason, content=known.content, scope=known.scope)
        make_trash(trash_root(row))
        AccessRules(self._store.database, copy.parent).save({path: path})
        with self.changing(copy.parent), Tree(tree.root) as other:
            self._index.put_trash([row])
            target = other.at(stored_path(row), folder_mode=0o700)
            rename_new(at, target)
            sync_open_folder(target.folder)
        return row

    def delete(self, rows: Iterable[TrashRow]) -> list[TrashRow]:
        """Permanently delete entries, and return them. Those that a running update has yet to move are skipped."""
        rows = [row for row in rows if row.is_chunked or not self._busy[row.folder] or is_in_trash(row)]
        for row in rows:
            _remove_stored(row)
        deleted = [row for row in rows if not is_in_trash(row)]
        try:
            self._index.delete_trash(deleted)
        finally:
            self._on_deleted(deleted)
        return deleted

    def delete_expired(self, trackers_seconds: float) -> None:
        """Delete the entries past the retention period. `trackers_seconds` is the trackers' Unix time."""
        now = min(time.time(), trackers_seconds)  # Either clock may be wrong.
        rows = [*self.rows(), *(row for row in self._index.unlisted_snapshots() if not row.version)]
        self.delete(row for row in rows if now - row.trashed_at > TRASH_RETENTION_SECONDS)
        delete_saved_access(self._store.database, now - TRASH_RETENTION_SECONDS)

    def restore(self, row: TrashRow, folder: Path, path: str) -> None:
        """Move an entry out of the trash to `path` below `folder`, without following symlinks below `folder`.

        Raises FileExistsError if the path exists, or if one of its parents is a file or link.
        """
        folder.mkdir(parents=True, exist_ok=True)
        with Tree(folder) as tree:
            try:
                target = AccessRules(self._store.database, folder).with_parents(tree, path)
                if is_in_trash(row):
                    with Tree(location(row).parent) as trash:
                        rename_new(DirEntryRef(trash.root, location(row).name), target)
                else:
                    self._copy_out(row, folder / path, target)
            except OSError as error:
                if error.errno in (errno.ENOTDIR, errno.ELOOP):
                    raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path) from error
                if error.errno != errno.EXDEV:
                    raise
                self._copy_out(row, folder / path, target)
            sync_open_folder(target.folder)
        _remove_stored(row)
        self._index.delete_trash([row])
        self._on_deleted([row])

    def _copy_out(self, row: TrashRow, path: Path, target: DirEntryRef) -> None:
        """Copy an entry from another disk or from its chunks to `path`, which `target` also names. It appears atomically."""
        source, private = location(row), path.with_name(temporary_name())
        temporary = private / path.name
        make_work_folder(private)  # Nobody else can open the copy before it has its access rules.
        try:
            if not os.path.lexists(source):
                self._assemble(row, temporary)
            elif source.is_dir() and not is_link(source):
                shutil.copytree(source, temporary, symlinks=True, ignore=_uncopyable_links)
                for entry in (source, *entries_below(source)):
                    _copy_access(entry, temporary / entry.relative_to(source))
            else:
                shutil.copy2(source, temporary, follow_symlinks=False)
                _copy_access(source, temporary)
            sync_tree(target.folder, temporary)
            with Tree(target.folder) as tree:
                rename_new(tree.at(f"{private.name}/{path.name}"), target)
        finally:
            remove_tree(private)

    def _assemble(self, row: TrashRow, path: Path) -> None:
        """Create a file from the chunks of an absorbed entry."""
        access = AccessRules(self._store.database, Path(row.folder)).of_new_file(row.path)
        with create_file(path) as file:
            with unless_unsupported():
                set_access(file.fileno(), access._replace(mode=row.mode))
            for chunk in self.chunks_of(row):
                buffer = buffer_for([chunk])
                if self._store.history_chunks.read(row.group, [chunk], buffer, chunk.offset):
                    raise OSError(errno.EIO, "its content in the history store is damaged")
                file.write(buffer)
        os.utime(path, ns=(row.mtime_ns, row.mtime_ns))

    def chunks_of(self, row: TrashRow) -> ChunkList:
        """Return the chunks of a published file. Raises OSError if the home has lost its chunk list."""
        with suppress(ChunkListError):
            chunks = self._store.chunks(row.group, row.content, row.size_bytes)
            if chunks is not None and is_file(row.content):
                return chunks
        raise OSError(errno.EIO, "its chunk list in the home is damaged")

    # --- Removing published files early ---

    def evictable_rows(self, rows: Iterable[TrashRow]) -> list[TrashRow]:
        """Return the whole files that may leave the trash before they expire.

        Those are the group's files, unless an unfinished update needs them. A `LOCAL`
        file, as in a replica, must have a replacement of at least half its size, which rules out a truncation.
        """
        journaled, evictable = self._index.journaled_shares(), []
        for row in rows:
            if (
                not is_file(row.content)
                or row.is_chunked
                or (row.folder, row.group_key, row.share_id) in journaled
            ):
                continue
            with suppress(OSError):
                if row.scope is ContentScope.LOCAL:
                    present_bytes = link_status(Path(row.folder, row.path)).st_size
                    if row.reason is not TrashReason.REPLACED or 2 * present_bytes < row.size_bytes:
                        continue
                if is_in_trash(row):
                    evictable.append(row)
        return evictable

    def evict(self, rows: Iterable[TrashRow]) -> list[TrashRow]:
        """Delete published entries early, and return those that stay because their file has changed or may be written."""
        verified: list[TrashRow] = []
        spared: list[TrashRow] = []
        for row in rows:
            (verified if self._is_intact(row) else spared).append(row)
        if verified:
            self.delete(verified)
        return spared

    def _is_intact(self, row: TrashRow) -> bool:
        """Whether deleting an entry loses only published content. A file that differs becomes a local change."""
        if row.is_chunked and not is_in_trash(row):
            return True
        with suppress(OSError), open_entry(row) as file:
            if self._store.has_content(row.group, file, row.content, row.size_bytes):
                return not may_be_written(file, idle_seconds=0)
            self.reclassify(row)
        return False

    def reclassify(self, row: TrashRow) -> None:
        """Make an entry that does not match its hash a local change."""
        self._index.put_trash([as_local_change(row, Signature.from_stat(link_status(location(row))))])

    def release_files(self, rows: Sequence[TrashRow]) -> None:
        """Delete the files of entries whose chunks are durable in the history store, and keep their rows."""
        with self._release_lock:
            self._index.mark_chunked(rows)
            for row in filter(is_idle, rows):
                _remove_stored(row)


def is_idle(row: TrashRow) -> bool:
    """Whether a trashed file matches its row, and no program that opened it earlier can change it."""
    with suppress(OSError), open_entry(row) as file:
        return not may_be_written(file) and not was_modified(row, Signature.from_stat(file_status(file)))
    return False


def _copy_access(source: Path, target: Path) -> None:
    """Give the copy of a file or directory the group and the ACLs of its original, and none that it has inherited."""
    status = link_status(source)
    with unless_unsupported(), ExitStack() as stack:
        if stat.S_ISDIR(status.st_mode):
            descriptor = open_folder(target, follows_links=False)
            stack.callback(os.close, descriptor)
        elif stat.S_ISREG(status.st_mode):
            descriptor = stack.enter_context(open_regular_file(target.as_posix(), follows_links=False))
        else:
            return
        set_access(descriptor, read_access(source.as_posix(), status))


def _uncopyable_links(folder: str, names: list[str]) -> list[str]:
    """Return the links that this system cannot create. `copytree` would copy the target of a junction instead."""
    return [] if system_paths.has_links() else [name for name in names if is_link(Path(folder, name))]
