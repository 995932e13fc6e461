"""Who owns a file or folder: keeps out what another user of this machine has put where Trimaran works.

Commands check the home and the paths of their settings here. Downloads and followed folders make their hidden folders
here, because others can compute those names. All functions in this module block.
"""

from __future__ import annotations

import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

from trimaran.errors import DeniedError, TrimaranError, UsageError


def is_own(status: os.stat_result, folder: Path) -> bool:
    """Whether something in `folder` has the owner that this user's files get there. Some file systems show another one
    than the user, such as FAT, and NFS for root."""
    if status.st_uid == os.geteuid():
        return True
    try:
        with tempfile.TemporaryFile(dir=folder) as new:
            return os.fstat(new.fileno()).st_uid == status.st_uid
    except OSError:
        return False


def is_trusted(status: os.stat_result, home: Path) -> bool:
    """Whether a home, or something in it, may be obeyed. Root may use the home of another user. Raises OSError."""
    is_for_root = os.geteuid() == 0 and status.st_uid == home.stat().st_uid
    return status.st_uid == 0 or is_for_root or is_own(status, home)


def make_own_folder(path: Path) -> None:
    """Make a private folder, unless this user has it already. Raises TrimaranError if anything else has its name, and
    OSError."""
    try:
        path.mkdir(mode=0o700)
    except FileExistsError:
        status = path.lstat()
        if not stat.S_ISDIR(status.st_mode) or not is_own(status, path.parent):
            raise DeniedError(
                f"{path} belongs to another user, or is no folder. Nothing was written there.",
                code="foreign-folder",
                hint="Choose a folder in which only you can write.",
            ) from None


def refuse_planted(path: Path) -> None:
    """Raise TrimaranError if another user put `path`, or a folder above it, into a folder such as /tmp.

    Elsewhere another owner is usual, as for files that are mounted into a container. Root may use what others made.
    """
    path = path.expanduser().absolute()
    for each in (path, *path.parents) if os.geteuid() else ():
        with suppress(OSError):  # a missing or unreadable path is reported when it is used
            status, around = each.lstat(), each.parent.stat()
            is_public = around.st_mode & stat.S_ISVTX and around.st_mode & 0o022
            if is_public and status.st_uid != around.st_uid and not is_trusted(status, each.parent):
                raise _not_safe(each, "Choose a place where only you may write.")


def refuse_foreign_home(home: Path) -> None:
    """Raise TrimaranError if another user owns the home, or put something into it, such as settings or a socket."""
    refuse_planted(home)
    with suppress(OSError):  # a missing or unreadable home is reported when it is used
        is_open = home.stat().st_mode & 0o022
        _refuse_untrusted(home.resolve(), home)
        for entry in home.iterdir() if is_open else ():
            _refuse_untrusted(entry, home)


def _refuse_untrusted(path: Path, home: Path) -> None:
    with suppress(FileNotFoundError):
        if not is_trusted(path.lstat(), home):
            raise _not_safe(path, "Choose a folder that only you may write to, with --home.")


def _not_safe(path: Path, hint: str) -> TrimaranError:
    return UsageError(
        f"{path} belongs to another user, so it is not safe to use. Nothing was done.",
        code="usage",
        hint=hint,
    )
