"""Looks at a working copy before an update is planned. All functions block, and none changes a file."""

from __future__ import annotations

import errno
import stat
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from peer.home.records import WorkingCopy
from peer.paths import (
    fold_case,
    temporary_name,
)
from peer.storage import sqlite_files
from peer.storage.disk_errors import FATAL_ERRORS
from peer.storage.plan import OTHER, DiskEntry, PathStep, TargetEntry
from peer.storage.rows import FOLDER, FileStatus, Row, Signature, is_file, link_content
from peer.storage.store import Store
from peer.storage.threads import OnRead
from trimaran.system.entries import (
    Tree,
)
from trimaran.system.files import open_regular_file


@dataclass(eq=False)
class DiskInspector:
    """Inspects the paths of a working copy for the planner.

    A file whose stat signature matches its row is trusted without being read, unless `reads_all` is set.
    """

    _tree: Tree
    _copy: WorkingCopy
    _rows: Mapping[str, Row]
    _store: Store
    _on_read: OnRead
    reads_all: bool
    _absent = "/"  # The prefix of the paths below the last entry that did not exist.

    def __call__(self, path: str, wanted: TargetEntry | None) -> DiskEntry | None:
        """Return what is at `path`, or None if it is missing or inaccessible. Raises OSError."""
        self._on_read(0)  # A cancelled plan stops here, even if it reads no file.
        if path.startswith(self._absent):
            return None
        try:
            at = self._tree.at(path)
            status = at.status()
        except OSError as error:
            if error.errno == errno.ENOENT:
                self._absent = f"{path}/"
            if error.errno not in FATAL_ERRORS:
                return None
            raise
        signature = Signature.from_stat(status)
        if stat.S_ISDIR(status.st_mode):
            return DiskEntry(FOLDER, signature)
        if stat.S_ISLNK(status.st_mode):
            return DiskEntry(link_content(at.read_link()), signature)
        row = self._rows.get(path)
        if (
            row is not None
            and not self.reads_all
            and row.status is FileStatus.UNCHANGED
            and row.signature == signature
            and row.matches_ctime(status.st_ctime_ns)
        ):
            return DiskEntry(row.content, signature, status.st_ctime_ns)
        candidates = {row.content: row.signature.size_bytes} if row else {}
        if wanted is not None:
            candidates[wanted.content] = wanted.size_bytes
        with suppress(OSError), open_regular_file(at.name, folder=at.folder, follows_links=False) as file:
            for content, size_bytes in candidates.items():
                if is_file(content) and self._store.has_content(
                    self._copy.group, file, content, size_bytes, self._on_read
                ):
                    return DiskEntry(content, signature, status.st_ctime_ns)
        return DiskEntry(OTHER, signature)


def displaces_open_database(parent: str, step: PathStep, *, counts_idle: bool) -> bool:
    """Whether a step below the directory `parent` would move a database that `sqlite_files.is_in_use`."""
    return (
        step.old is not None
        and sqlite_files.may_be_database(step.old.signature.size_bytes)
        and sqlite_files.is_in_use(f"{parent}/{step.path}", counts_idle=counts_idle)
    )


def clashing_paths(paths: Iterable[str], directory: Path, known: Container[str] = ()) -> list[str]:
    """Return the paths that collide with another path, if the file system of `directory` is case-insensitive.

    Among colliding paths, the one that is `known` to be on disk keeps the name, or else the first in sort order.
    """
    first: dict[str, str] = {}
    clashing = []
    for path in sorted(paths, key=lambda path: (path not in known, path)):
        if first.setdefault(fold_case(path), path) != path:
            clashing.append(path)
    return clashing if clashing and _ignores_case(directory) else []


def _ignores_case(directory: Path) -> bool:
    probe = directory / temporary_name()
    probe.touch(exist_ok=False)
    try:
        return (directory / probe.name.upper()).exists()
    finally:
        probe.unlink()


def unchanged_entries(copy: WorkingCopy, store: Store, top: str) -> Iterator[bool]:
    """Yield for each file and link of a working copy whether it is below `top`, with the signature of its row."""
    with Tree(copy.parent) as tree:
        for path, row in store.index.iter_rows(copy):
            if not row.is_folder:
                signature = None
                with suppress(OSError):
                    signature = Signature.at(tree.at(top + path.removeprefix(copy.top)))
                yield signature == row.signature
