"""Keeps root from leaving its own files in another user's directory, and explains the error if it has."""

from __future__ import annotations

import os
import pwd
import shlex
import stat
import sys
import time
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

assert sys.platform != "win32"

from trimaran.errors import UsageError, usage_error
from trimaran.system.posix.ownership import is_owned_by_user, reject_planted_path

_TIMESTAMP_SECONDS: Final = 2.0  # The time that a file system records may lag behind the clock by this much.


def foreign_owner(path: Path) -> str | None:
    if os.geteuid() != 0:
        return None
    try:
        reject_planted_path(path)
        existing = _nearest_existing(path)
        status = existing.stat()
    except OSError, UsageError:
        return None
    if is_owned_by_user(status, existing if existing.is_dir() else existing.parent):
        return None
    return _user_name(status.st_uid)


@contextmanager
def keeping_owner(path: Path, *, only_for: Container[int | None] | None = None) -> Iterator[int | None]:
    if foreign_owner(path) is None:
        yield None
        return
    existing = next(candidate for candidate in (path, *path.parents) if candidate.is_dir())
    # The block may create the directories above the path too.
    outermost = next(iter(path.relative_to(existing).parts), ".")
    since = time.time() - _TIMESTAMP_SECONDS
    # The other user can redirect the path at any time. So the directory is opened once, and whichever that is, only
    # its own owner gets files, and only from below it.
    directory = os.open(existing, os.O_RDONLY | os.O_DIRECTORY)
    try:
        owner = os.fstat(directory)
        if outermost == ".." or owner.st_uid == 0 or (only_for is not None and owner.st_uid not in only_for):
            yield None
            return
        try:
            yield owner.st_uid
        finally:
            _change_owner(outermost, directory, owner, since)
            with suppress(OSError):  # The block may have failed before it created the path.
                for _, directories, files, descriptor in os.fwalk(outermost, dir_fd=directory):
                    for name in (*directories, *files):
                        _change_owner(name, descriptor, owner, since)
    finally:
        os.close(directory)


def _change_owner(name: str, directory: int, owner: os.stat_result, since: float) -> None:
    """Give an entry of a directory to the user and group of `owner`, if root has written it after the Unix time `since`."""
    with suppress(OSError):  # The entry is gone or is a link, or this container may not change owners.
        # The other user can replace the entry at any time, so it is examined and changed through one descriptor.
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory)
        try:
            status = os.fstat(descriptor)
            # A hard link could be another name of any file of root.
            is_plain_file = stat.S_ISREG(status.st_mode) and status.st_nlink == 1
            # The other user can change the ctime by renaming an entry, and the mtime if they may write to it.
            is_new = status.st_mtime >= since and not status.st_mode & stat.S_IWOTH
            if status.st_uid == 0 and is_new and (is_plain_file or stat.S_ISDIR(status.st_mode)):
                os.fchown(descriptor, owner.st_uid, owner.st_gid)
        finally:
            os.close(descriptor)


def require_access(folder: Path, paths: Iterable[Path], *, writes: bool = False) -> None:
    mode, user_id = os.R_OK | os.W_OK if writes else os.R_OK, os.geteuid()
    for path in paths:
        with suppress(OSError):
            owner_id = path.stat().st_uid
            if owner_id != user_id and not os.access(path, mode, effective_ids=True):
                user = _user_name(user_id)
                raise usage_error(
                    f"{path} belongs to {_user_name(owner_id)}, so the user {user} cannot use it. Nothing was changed.",
                    f"Run this as the user for whom {folder} is meant. If that is {user}, "
                    f"run as root: {shlex.join(['chown', '-R', user, str(folder)])}",
                    code="wrong-owner",
                )


def _nearest_existing(path: Path) -> Path:
    return next(candidate for candidate in (path, *path.parents) if os.path.exists(candidate))


def _user_name(user_id: int) -> str:
    try:
        return pwd.getpwuid(user_id).pw_name
    except KeyError:  # The user of a container often has no name.
        return str(user_id)
