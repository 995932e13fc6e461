"""Decides the mode, group and ACL of the entries that this device creates for the user. All methods block.

A new entry gets what its directory would give it. The exception is a path for which rules are *saved*. Before an entry
is removed or moved, its rules are saved in the home, unless the path would inherit the same ones. They therefore
outlast a crash in the middle of a move, the removal of a directory, and the history store, which keeps only content.
"""

from __future__ import annotations

import stat
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec import Struct, msgpack

from peer.home.state_db import StateDatabase
from peer.paths import conflict_original_path, parent_of
from peer.storage.disk_errors import unless_unsupported
from trimaran.system.access import PROCESS_GROUP, Access, read_access, set_access
from trimaran.system.entries import (
    PROCESS_UMASK,
    DirEntryRef,
    Tree,
    link_status,
    list_folder,
    make_folder,
    path_status,
)
from trimaran.system.files import file_status, open_regular_file

SETTING_PREFIX: Final = "access "  # The entry's absolute path follows.
_IN_RANGE: Final = "FROM settings WHERE name>=?1 AND name<?1 || char(0x10ffff)"


class SavedAccess(Struct, frozen=True, array_like=True):
    access: Access
    is_folder: bool
    saved_at: float  # Unix time.


_decoder: Final = msgpack.Decoder(SavedAccess)


@dataclass(eq=False)
class AccessRules:
    """The rules of the paths below `_root`, for one operation. It reads each entry on the disk only once."""

    _database: StateDatabase
    _root: Path
    _umask: int = PROCESS_UMASK
    _own_group: int = PROCESS_GROUP  # The group of a new entry, unless its directory passes one on.

    def __post_init__(self) -> None:
        self._prefix = f"{self._root.as_posix().rstrip('/')}/"
        self._has_saved = bool(self._database.read(f"SELECT 1 {_IN_RANGE} LIMIT 1", (self._setting(""),)))
        self._on_disk: dict[str, tuple[int, Access] | None] = {}  # The type and the rules, by path.
        self._folders: dict[str, Access] = {}
        self._defaults: dict[tuple[str, int, int], Access] = {}  # By directory, requested mode and umask.

    def _setting(self, path: str) -> str:
        return f"{SETTING_PREFIX}{self._prefix}{path}"

    def existing(self, path: str, file_type: int) -> Access | None:
        """Return the rules of the entry at a path, if it has this type, and is not behind a link."""
        found = self._read(path)
        return found[1] if found and found[0] == file_type else None

    def _read(self, path: str) -> tuple[int, Access] | None:
        if path not in self._on_disk:
            found = None
            if not path or self.existing(parent_of(path), stat.S_IFDIR):
                with unless_unsupported():  # The entry is missing, or the disk cannot store its name.
                    status = (link_status if path else path_status)(self._prefix + path)
                    if stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode):
                        found = stat.S_IFMT(status.st_mode), read_access(self._prefix + path, status)
            self._on_disk[path] = found
        return self._on_disk[path]

    def _saved(self, path: str, *, is_folder: bool) -> Access | None:
        if self._has_saved and (body := self._database.setting(self._setting(path))):
            saved = _decoder.decode(body)
            if saved.is_folder == is_folder:
                return saved.access
        return None

    def _inherited(self, path: str, mode: int, umask: int) -> Access:
        if not path:  # The root cannot be read.
            return Access(0o700, self._own_group)
        key = parent_of(path), mode, umask
        if key not in self._defaults:
            self._defaults[key] = self.of_folder(key[0]).inherited(mode, umask, self._own_group)
        return self._defaults[key]

    def of_folder(self, path: str) -> Access:
        """Return the rules that a directory has, or will get."""
        if path not in self._folders:
            self._folders[path] = (
                self.existing(path, stat.S_IFDIR)
                or self._saved(path, is_folder=True)
                or self._inherited(path, stat.S_IFDIR | 0o777, self._umask)
            )
        return self._folders[path]

    def of_new_file(self, path: str, *, executable: bool = False, is_private: bool = False) -> Access:
        """Return the rules for a file that replaces none. A conflict copy gets those of its original.

        A private file is created as if with a umask of 077. It is never open to all, even under a default ACL.
        """
        original = conflict_original_path(path)
        earlier = self.existing(original, stat.S_IFREG) if original else None
        if earlier := earlier or self._saved(path, is_folder=False):
            return earlier._replace(mode=earlier.mode & (0o770 if is_private else 0o777))
        mode = 0o777 if executable else 0o666
        if is_private:
            return self._inherited(path, mode & 0o770, self._umask | 0o077)
        return self._inherited(path, mode, self._umask)

    def save(self, origins: Mapping[str, str]) -> None:
        """Save the rules of entries that are about to leave their paths. Raises OSError.

        `origins` maps the next path of each entry to its present one. Both are the same unless the entry moves.
        """
        saved, inherited, now = [], [], time.time()
        for path in sorted(origins):  # A directory comes before the entries that inherit from it.
            if (found := self._read(origins[path])) is None:
                continue
            file_type, access = found
            is_folder = file_type == stat.S_IFDIR
            mode = 0o777 if is_folder or access.mode & stat.S_IXUSR else 0o666
            if is_folder:
                self._folders[path] = self.existing(path, stat.S_IFDIR) or access
            if access != self._inherited(path, file_type | mode, self._umask):
                saved.append((self._setting(path), msgpack.encode(SavedAccess(access, is_folder, now))))
            elif self._has_saved and self._saved(path, is_folder=is_folder):
                inherited.append((self._setting(path),))
        if saved or inherited:
            with self._database.transaction() as sql:
                sql.executemany("INSERT OR REPLACE INTO settings VALUES (?, ?)", saved)
                sql.executemany("DELETE FROM settings WHERE name=?", inherited)
            self._has_saved = True

    def forget(self, top: str) -> None:
        """Delete the saved rules at and below a path. Raises OSError."""
        if self._has_saved:
            name = self._setting(top)
            self._database.write(f"DELETE {_IN_RANGE} OR name=?2", (f"{name}/", name))

    def with_parents(self, tree: Tree, path: str) -> DirEntryRef:
        """Like `tree.at`, but create the missing parents. The tree stands for the root. Raises OSError."""
        try:
            return tree.at(path)
        except FileNotFoundError:
            with suppress(FileExistsError):
                self.make_folder(tree, parent_of(path))
        return tree.at(path)

    def make_folder(self, tree: Tree, path: str) -> None:
        """Create a directory, and its missing parents. Raises OSError."""
        access = self.of_folder(path)
        # Until it has rules of its own, the directory is private.
        is_inherited = access == self._inherited(path, stat.S_IFDIR | 0o777, self._umask)
        make_folder(self.with_parents(tree, path), access.mode & 0o777 if is_inherited else 0o700)
        _set_folder_access(tree.at(f"{path}/.").folder, access)

    def finish_folder(self, tree: Tree, path: str) -> None:
        """Give a directory its saved rules, if a crash in `make_folder` has left it private. Raises OSError."""
        if access := self._saved(path, is_folder=True):
            folder = tree.at(f"{path}/.").folder
            if not file_status(folder).st_mode & 0o077 and not list_folder(folder):
                _set_folder_access(folder, access)


def _set_folder_access(folder: int, access: Access) -> None:
    with unless_unsupported():
        set_access(folder, access._replace(mode=access.mode | stat.S_IRWXU))


def set_file_access(at: DirEntryRef, access: Access) -> None:
    """Set the rules of a regular file, as far as its disk stores them. Raises OSError."""
    with open_regular_file(at.name, folder=at.folder, follows_links=False) as file, unless_unsupported():
        set_access(file, access)


def delete_saved_access(database: StateDatabase, before: float) -> None:
    """Delete the rules that were saved before a Unix time. Raises OSError."""
    with database.transaction() as sql:
        found = sql.execute(f"SELECT name, body {_IN_RANGE}", (SETTING_PREFIX,)).fetchall()
        expired = [(name,) for name, body in found if _decoder.decode(body).saved_at < before]
        sql.executemany("DELETE FROM settings WHERE name=?", expired)
