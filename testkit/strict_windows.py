"""A double of the platform interface that adds the rules of NTFS, including those that Wine lacks.

It applies to one directory, except for the rules for names and links, which apply to the whole process. A symbolic link
stands for a junction. Like the real layer, it takes its errors from `trimaran.system.windows.rules`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from testkit.case_insensitive import ignore_case
from trimaran.system import file_systems, paths
from trimaran.system.posix import entries
from trimaran.system.posix.entries import DirEntryRef
from trimaran.system.windows import rules

SHARING_VIOLATION = 32
VIRUS_INFECTED = 225
CLOUD_FILE_UNAVAILABLE = 362


class StrictDisk:
    """`errors` has the Win32 error with which opening or renaming a file fails, by the file's name."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, root: Path) -> None:
        self.errors: dict[str, int] = {}
        # The directories in which this process itself had something open.
        self.blocked_renames: list[Path] = []
        self._root = root
        ignore_case(monkeypatch, root)
        open_file, rename = os.open, entries._rename

        def strict_open(path: Any, *arguments: Any, dir_fd: int | None = None) -> int:
            self._check(_location(DirEntryRef(dir_fd, path)) if dir_fd is not None else Path(path))
            return open_file(path, *arguments, dir_fd=dir_fd)

        def strict_rename(source: DirEntryRef, target: DirEntryRef, flag: int) -> bool:
            if not (location := _location(source)).is_relative_to(root):
                return rename(source, target, flag)
            if flag == entries._EXCHANGE:
                return False
            self._check(location)
            if any(location in path.parents for path in self.open_paths()):
                self.blocked_renames.append(location)
                raise rules.os_error(SHARING_VIOLATION, "")
            return rename(source, target, flag)

        monkeypatch.setattr(os, "open", strict_open)
        monkeypatch.setattr(entries, "_rename", strict_rename)
        monkeypatch.setattr(paths, "name_problem", rules.name_problem)
        monkeypatch.setattr(paths, "name_problems", rules.name_problems)
        monkeypatch.setattr(file_systems, "reports_all_changes", lambda folder: False)
        monkeypatch.setattr(paths, "has_links", lambda: False)

    def _check(self, path: Path) -> None:
        if path.is_relative_to(self._root) and (code := self.errors.get(path.name)):
            raise rules.os_error(code, "The file cannot be opened.", path.name)

    def open_paths(self) -> Iterator[Path]:
        """Yield the entries that this process has open. On Windows, nobody could rename the directories above them."""
        for descriptor in Path("/proc/self/fd").iterdir():
            with suppress(OSError):
                if (path := descriptor.readlink()).is_relative_to(self._root):
                    yield path


def _location(entry: DirEntryRef) -> Path:
    return Path(f"/proc/self/fd/{entry.folder}").readlink() / entry.name
