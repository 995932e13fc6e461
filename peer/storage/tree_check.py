"""Compares a directory tree with a version, for `verify` and `get`. Everything here blocks, and may raise `OSError`.

As in the index, paths start with the name of the tree.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property
from pathlib import Path

from msgspec.structs import replace

from peer.paths import is_housekeeping, parent_of, path_in_share
from peer.storage.plan import TargetEntry
from peer.storage.threads import OnRead
from peer.storage.tree_walk import ScanOptions, scan
from peer.storage.updates.file_modes import stores_executable_bit
from trimaran.chunks import chunk_file
from trimaran.errors import TrimaranError
from trimaran.system.entries import Tree, link_status, path_status, scan_folder
from trimaran.system.files import open_regular_file


class Difference(StrEnum):
    ADDED = "added"
    MISSING = "missing"
    CHANGED = "changed"  # A file has other content or cannot be read, or a link has another target.
    TYPE = "type"  # A file, a directory or a link is in the place of another kind.
    EXECUTABLE = "executable"  # Only the executable bit differs.


@dataclass
class TreeCheck:
    """Compares the tree at `root` with `entries`, which are all paths of a version."""

    root: Path
    entries: Mapping[str, TargetEntry]
    # The added paths that `share` would ignore with these options do not count.
    options: ScanOptions = field(default_factory=ScanOptions)
    is_required: Callable[[str], bool] = lambda _: True  # Other entries may be absent.
    # Takes a path and whether it is a directory. Such a path may be in any state.
    is_skipped: Callable[[str, bool], bool] = lambda *_: False
    # Whether a file has the content of its entry, or None if it must be hashed.
    is_intact: Callable[[str], bool | None] = lambda _: None
    writable_folder: Path | None = None  # Where to probe whether the file system stores the executable bit.

    def differences(self, on_read: OnRead) -> dict[str, Difference]:
        """Return all differences, sorted by path."""
        found = dict.fromkeys(self.added_paths(), Difference.ADDED)
        absent: set[str] = set()  # Nothing below these directories is examined, because they may be links.
        for path, entry in sorted(self.entries.items()):
            on_read(0)
            difference = (
                Difference.MISSING if parent_of(path) in absent else self._compare(path, entry, on_read)
            )
            if difference is not None and entry.is_folder:
                absent.add(path)
            if difference is None or self.is_skipped(path, entry.is_folder):
                continue
            if difference is not Difference.MISSING or self.is_required(path):
                found[path] = difference
        return dict(sorted(found.items()))

    def added_paths(self) -> list[str]:
        """Return the files, links and empty directories that the version lacks, and that are not ignored."""
        outermost, pending = {}, [self.root.name]
        while pending:
            folder = pending.pop()
            if (
                folder not in self.entries
                or not self.entries[folder].is_folder
                or not self._is_folder(folder)
            ):
                continue
            for path, is_folder in self._children(folder).items():
                if path not in self.entries:
                    outermost[path] = is_folder
                else:
                    pending.append(path)
        return sorted(self._leaves(outermost)) if outermost else []

    def _leaves(self, outermost: Mapping[str, bool]) -> Iterator[str]:
        ignored: set[str] = set()
        with suppress(TrimaranError):
            only = [f"{self.root.resolve().name}/{path_in_share(path)}" for path in outermost]
            scanned = scan(self.root, replace(self.options, defers_key_search=True), only)
            ignored = set(map(path_in_share, scanned.ignored))
        pending = list(outermost.items())
        while pending:
            path, is_folder = pending.pop()
            if path_in_share(path) in ignored or self.is_skipped(path, is_folder):
                continue
            if is_folder and (children := self._children(path)):
                pending += children.items()
            else:
                yield path

    def _children(self, folder: str) -> dict[str, bool]:
        """Return the paths in a directory, and whether each is a directory. A new one that cannot be read looks empty."""
        try:
            with scan_folder(self.root.parent / folder) as found:
                return {
                    f"{folder}/{entry.name}": entry.is_dir(follow_symlinks=False)
                    for entry in found
                    if not is_housekeeping(entry.name)
                }
        except OSError:
            if folder in self.entries and not self.is_skipped(folder, True):
                raise
            return {}

    def _status(self, path: str) -> os.stat_result:
        is_followed = self.options.dereference and self.entries[path].link_target is None
        return (path_status if is_followed else link_status)(self.root.parent / path)

    def _is_folder(self, path: str) -> bool:
        try:
            return stat.S_ISDIR(self._status(path).st_mode)
        except FileNotFoundError, NotADirectoryError:
            return False

    def _compare(self, path: str, entry: TargetEntry, on_read: OnRead) -> Difference | None:
        try:
            status = self._status(path)
            is_kind = stat.S_ISREG if entry.is_file else stat.S_ISDIR
            if entry.link_target is not None:
                return self._compare_link(path, entry) if stat.S_ISLNK(status.st_mode) else Difference.TYPE
            if not is_kind(status.st_mode):
                return Difference.TYPE
            if entry.is_folder or self.is_skipped(path, False):
                return None
            if status.st_size != entry.size_bytes or not self._has_content(path, entry, on_read):
                return Difference.CHANGED
        except FileNotFoundError, NotADirectoryError:
            return Difference.MISSING
        except OSError:
            return Difference.CHANGED
        has_mode = bool(status.st_mode & stat.S_IXUSR) == entry.executable
        return None if has_mode or not self._stores_executable_bit else Difference.EXECUTABLE

    def _compare_link(self, path: str, entry: TargetEntry) -> Difference | None:
        location = self.root.parent / path
        with Tree(location.parent.resolve()) as tree:
            return None if tree.at(location.name).read_link() == entry.link_target else Difference.CHANGED

    def _has_content(self, path: str, entry: TargetEntry, on_read: OnRead) -> bool:
        if (is_intact := self.is_intact(path)) is not None:
            return is_intact
        location = (self.root.parent / path).as_posix()
        with open_regular_file(location) as descriptor, open(descriptor, "rb", closefd=False) as file:
            return chunk_file(file, entry.size_bytes, on_read).file_hash == entry.content

    @cached_property
    def _stores_executable_bit(self) -> bool:
        return stores_executable_bit(self.writable_folder or self.root.parent)
