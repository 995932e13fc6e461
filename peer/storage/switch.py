"""Primitives for replacing a whole working copy with one rename.

The next tree is assembled in the staging folder. It starts as hard links to the live files, which costs no space, and
keeps local files such as logs. The update changes that tree only by renames, so the live files stay as they are. It
is then exchanged with the live tree. No other program is given the path of the hard links.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import suppress

from peer.storage.access_rules import AccessRules
from trimaran.errors import ConflictError, TrimaranError
from trimaran.system.entries import (
    DirEntryRef,
    Tree,
    exchange,
    hard_link,
    list_folder,
    rename_new,
)
from trimaran.system.files import file_status


def cannot_switch(why: str) -> TrimaranError:
    return ConflictError(f"cannot switch versions in one rename: {why}", code="cannot-switch")


def walk(tree: Tree, top: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the path and `lstat` result of everything at and below `top`, parents first. Raises OSError."""
    paths = [top]
    while paths:
        path = paths.pop()
        with suppress(FileNotFoundError):
            status = tree.at(path).status()
            if stat.S_ISDIR(status.st_mode):
                paths += [f"{path}/{name}" for name in list_folder(tree.at(f"{path}/.").folder)]
            yield path, status


def link_tree(live: Tree, assembled: Tree, top: str, rules: AccessRules) -> Iterator[str]:
    """Recreate `top` with hard links, like `cp -al`, and yield the new folders. Raises OSError and TrimaranError."""
    for path, status in walk(live, top):
        if not stat.S_ISDIR(status.st_mode):
            _link(live.at(path), assembled.at(path))
        elif status.st_dev != file_status(live.root).st_dev:
            raise cannot_switch("it has a mount point")
        else:
            rules.make_folder(assembled, path)
            with suppress(PermissionError):
                assembled.at(path).set_owner(status.st_uid)
            yield path


def _link(source: DirEntryRef, target: DirEntryRef) -> None:
    try:
        hard_link(source, target)
    except FileNotFoundError:
        pass  # The file was deleted during the walk.
    except OSError as error:
        if error.errno not in (errno.EXDEV, errno.EPERM, errno.EOPNOTSUPP):
            raise
        raise cannot_switch(
            "it has a mount point or another user's file, or the file system lacks hard links"
        ) from error


def switch(new: DirEntryRef, live: DirEntryRef, *, has_exchange: bool) -> None:
    """Move `new` to `live` with one rename. What was at `live` ends up at `new`. Raises OSError and TrimaranError.

    `has_exchange` is the result of `can_exchange` for their file system.
    """
    try:
        live.status()
        if not (has_exchange and exchange(new, live)):
            raise cannot_switch("the file system lacks an atomic exchange")
    except FileNotFoundError:  # This is the first version.
        rename_new(new, live)
    except OSError as error:
        if error.errno not in (errno.EBUSY, errno.EXDEV):
            raise
        raise cannot_switch("it is a mount point, or part of a container image") from error
