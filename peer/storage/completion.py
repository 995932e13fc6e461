"""Completion of a download: gives the complete part its final name.

A file or folder may have that name already. If it has the same content, the download counts as complete. Otherwise the
download fails, unless the user asked for a replacement. Then the present content is moved aside, to a name beside the
target, and stays there. Only a copy of an earlier version of the shared file is deleted, after all of its bytes were
hashed: size and time do not show every change. For a followed group, only a copy of an earlier version is replaced, and
it is kept in a folder for old versions. `download/runner.py` calls this module when all pieces are on the disk.
All functions in this module block.
"""

from __future__ import annotations

import errno
import itertools
import os
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from cluster.api.durable_files import sync_folder
from peer.manifest import Layout, Manifest, StatSignature
from peer.paths import MARK, VERSION_DATE, kept_path, replaced_path, versions_path
from peer.storage.atomic import rename_new
from peer.storage.part_files import remove_part
from peer.storage.part_store import PartStore
from peer.storage.verification import looks_unchanged, same_content
from trimaran.errors import ConflictError, TrimaranError
from trimaran.hints import command_line
from trimaran.ownership import make_own_folder


def conflict(target: Path) -> TrimaranError:
    """Return the error for a target that exists."""
    return ConflictError(
        f"{target} exists and has other content. It was left as it is.",
        code="target-exists",
        hint="Put the new one in its place with --replace: changes of yours are kept beside it. "
        "Or choose another folder with -o.",
    )


def not_replaced(target: Path, reason: str) -> TrimaranError:
    """Return the error for a target that cannot be replaced although the user asked for it."""
    return ConflictError(
        f"{target} was not replaced: {reason}. It was left as it is.",
        code="target-changed",
        hint="Choose another folder with -o.",
    )


def changed_by_user(target: Path) -> TrimaranError:
    """Return the error for a target that is not the earlier version which the download may replace."""
    return ConflictError(
        f"{target} was not replaced: you changed it. It was left as it is.",
        code="changed-by-user",
        hint=f"To get the new version, and keep yours beside it: {command_line('get', 'GROUP/NAME', output=target.parent, replace=True)}",
    )


def move_to_target(
    store: PartStore,
    *,
    replace: bool = False,
    previous: Manifest | None = None,
    versions_folder: Path | None = None,
) -> tuple[list[StatSignature], Path | None]:
    """Give a complete download its final name. Return the signatures of its files, and the path at which the content is
    kept that had the name before.

    If the target exists with the same content, delete the download and use the target. If it has any other content,
    replace it with `replace`, and raise TrimaranError without. A copy of the version `previous` is not kept. Raises
    OSError.

    With `versions_folder`, replace only a copy of the version `previous`, and keep it in that folder.
    """
    signatures, target = store.complete_files(), store.target
    if store.manifest.layout.kind == "folder":
        with suppress(OSError):
            target.rmdir()  # succeeds only if it is an empty folder
    kept = None
    try:
        with store.content.moving_to(target):
            rename_new(store.path, target)
    except FileExistsError as error:
        existing = same_content(target, store.manifest)
        if existing is not None:
            store.discard()
            return existing, None
        if not replace:
            raise conflict(target) from error
        kept = _replace(store) if versions_folder is None else _supersede(store, previous, versions_folder)
    if not store.is_at(target):
        raise ConflictError(
            f"{target} is not the download: another program put it there at that moment.",
            code="target-replaced",
            hint="Get it again into a folder in which only you can write.",
        )
    sync_folder(target.parent)
    store.content.signatures = signatures
    if (
        kept is not None
        and previous is not None
        and versions_folder is None
        and same_content(kept, previous) is not None
    ):
        if (target.parent / MARK).is_dir():  # a followed folder loses no version by a `get`
            with suppress(
                TrimaranError
            ):  # the mark is another user's, so the version stays beside the target
                kept = _move_aside(kept, _dated_paths(versions_path(target)))
        else:
            kept.rename(replaced_path(store.path))  # `remove_part` deletes it, also after a kill
            kept = None
    remove_part(store.path)
    return signatures, kept


def _supersede(store: PartStore, previous: Manifest | None, versions_folder: Path) -> Path:
    """Move the version `previous` from the target into a folder, and give the download its name. Return the new path of
    that version. Raises TrimaranError if the target has any other content."""
    signatures = same_content(store.target, previous) if previous is not None else None
    if previous is None or signatures is None:
        raise changed_by_user(store.target)
    layout = previous.layout
    return _replace(
        store,
        _dated_paths(versions_folder),
        # The user may have changed it while it was hashed.
        is_replaceable=lambda kept: looks_unchanged(kept, layout, signatures),
    )


def _dated_paths(versions_folder: Path) -> Callable[[int], Path]:
    """Create the folder of `versions_path`. Return the `new_path` for a version that is replaced now."""
    for folder in (versions_folder.parent.parent, versions_folder.parent, versions_folder):
        make_own_folder(folder)
    date = time.strftime(VERSION_DATE)
    return lambda number: versions_folder / (date if number == 1 else f"{date}-{number}")


def _replace(
    store: PartStore,
    new_path: Callable[[int], Path] | None = None,
    *,
    is_replaceable: Callable[[Path], bool] = lambda _: True,
) -> Path:
    """Move the target aside, and give the download its name. Return the path of what was there.

    `new_path(number)` returns the paths to which the target may be moved; by default they are beside it. If what was
    moved is not replaceable, move it back, and raise TrimaranError.
    """
    target = store.target
    with store.content.moving_to(target):
        try:
            kept = _move_aside(target, new_path or partial(kept_path, target))
        except OSError as error:
            if error.errno == errno.EBUSY:
                raise not_replaced(target, "it is a mount point") from error
            raise
        try:
            if not is_replaceable(kept):
                raise changed_by_user(target)
            rename_new(store.path, target)
        except (OSError, TrimaranError):
            with suppress(OSError):
                rename_new(kept, target)
            raise
    return kept


def _move_aside(target: Path, new_path: Callable[[int], Path]) -> Path:
    """Rename the target to the first free path of `new_path(1)`, `new_path(2)` and so on. Return that path."""
    for number in itertools.count(1):
        kept = new_path(number)
        with suppress(FileExistsError):
            rename_new(target, kept)
            return kept
    raise AssertionError


def set_executable(path: Path, layout: Layout) -> None:
    """Set or clear the executable bits of the files at `path` as the layout says, for all users who may read them.
    Raises OSError."""
    for entry in layout.files:
        file = path / entry.path if entry.path else path
        descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            mode = os.fstat(descriptor).st_mode
            if stat.S_ISREG(mode) and entry.executable != bool(mode & stat.S_IXUSR):
                mode = stat.S_IMODE(mode)
                os.fchmod(descriptor, mode | (mode & 0o444) >> 2 if entry.executable else mode & ~0o111)
        finally:
            os.close(descriptor)
