"""The locks with which a running program keeps its cached versions from being evicted.

A program has a shared lock on the file `N-ID.lock` beside each content directory that it uses, and eviction needs the
exclusive one. Forked processes inherit the locks, and the system releases them when the last one ends. The file is not
inside the directory, because Windows cannot rename a directory with an open file.

A server that follows a share for months must not fill the disk. A program therefore gives up a version once it has asked
for `RECENT_VERSIONS` others of that share, and no longer has any `Path` object that it received for the version.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from trimaran.system import locks
from trimaran.system.files import create_file, file_status, open_for_reading, open_for_update

RECENT_VERSIONS: Final = 2  # A server that is switching to a version still needs the previous one.
LOCKS_MAX: Final = 128  # Each takes one of the program's file descriptors, of which macOS allows 256.
LOCK_SECONDS_MAX: Final = 2.0  # An exclusive lock is held for a moment, unless its holder is frozen.
_PATHS_MAX: Final = 100  # A data loader may ask for millions of files of one version.


class _Lock(NamedTuple):
    descriptor: int
    status: os.stat_result  # Of the lock file.
    paths: dict[str, Path]  # The first objects that the program has received, by their text.
    requested_at: list[float]  # One monotonic time.


# By content directory. Threads use only atomic operations on it, because a child could inherit a held mutex.
_locks: dict[Path, _Lock] = {}


def lock_file(content_directory: Path) -> Path:
    return content_directory.with_name(f"{content_directory.name}.lock")


def create_lock_file(content_directory: Path) -> None:
    """Create the lock file unless it exists. Every reader of the share may open it. Raises OSError."""
    with suppress(FileExistsError):
        create_file(path := lock_file(content_directory), 0o644).close()
        with suppress(PermissionError):  # Some file systems do not support modes.
            path.chmod(0o644)


def wait_for_lock(descriptor: int, path: Path, *, is_shared: bool) -> None:
    """Lock an open file. Raises `TimeoutError` after `LOCK_SECONDS_MAX`."""
    deadline = time.monotonic() + LOCK_SECONDS_MAX
    while not locks.try_lock(descriptor, is_shared=is_shared):
        if time.monotonic() > deadline:
            raise TimeoutError(f"another process holds {path}")
        time.sleep(0.005)


# --- For a program ---


def acquire(content_directory: Path, path: Path) -> Path:
    """Lock a version for this program, and return the object that it must be given for `path`. Raises OSError.

    The caller then checks that the version still exists.
    """
    file = lock_file(content_directory)
    held = _locks.get(content_directory)
    # `cache clear --in-use` deletes the file, and a later download creates another.
    if held is None or not (_is_open(held) and os.path.samestat(held.status, file.stat())):
        _release(content_directory)
        descriptor = open_for_reading(file)
        try:
            wait_for_lock(descriptor, file, is_shared=True)
            new = _Lock(descriptor, file_status(descriptor), {}, [time.monotonic()])
            if not os.path.samestat(new.status, file.stat()):
                raise FileNotFoundError(file)
        except BaseException:
            os.close(descriptor)
            raise
        if (held := _locks.setdefault(content_directory, new)) is not new:
            os.close(descriptor)
    held.requested_at[0] = time.monotonic()
    return held.paths.setdefault(str(path), path) if len(held.paths) < _PATHS_MAX else path


def release_unused() -> None:
    """Release the versions that this program has moved on from, and the least recently requested beyond `LOCKS_MAX`."""
    if len(_locks) <= RECENT_VERSIONS:
        return
    counts: dict[str, int] = {}
    kept = 0
    for directory, held in sorted(_locks.copy().items(), key=lambda item: -item[1].requested_at[0]):
        share = directory.parts[-2]
        counts[share] = counts.get(share, 0) + 1
        is_used = counts[share] <= RECENT_VERSIONS or _has_references(held.paths)
        if is_used and kept < LOCKS_MAX:
            kept += 1
        else:
            _release(directory)


def release_all() -> None:
    """Release all versions, as the end of the program does."""
    for directory in _locks.copy():
        _release(directory)


def _has_references(paths: Mapping[str, Path]) -> bool:
    """Whether anything but the mapping refers to one of its values. A `Path` cannot have weak references."""
    unshared = {"": Path()}  # This shows how many references an unused value has here.
    unused, *counts = map(sys.getrefcount, [*unshared.values(), *paths.values()])
    return any(count > unused for count in counts)


def _release(content_directory: Path) -> None:
    # Unlocking would also end the lock of the parent and the forks of this process.
    if (held := _locks.pop(content_directory, None)) is not None and _is_open(held):
        os.close(held.descriptor)


def _is_open(held: _Lock) -> bool:
    """Whether a lock still has its descriptor. A program that turns into a daemon closes all, and reuses their numbers."""
    try:
        return os.path.samestat(file_status(held.descriptor), held.status)
    except OSError:
        return False


# --- For eviction ---


@contextmanager
def locked_if_unused(content_directory: Path) -> Iterator[bool]:
    """Yield whether no program has locked a version. If so, none can until the block ends. Raises OSError."""
    try:
        # NFS grants an exclusive lock only to a writer.
        descriptor = open_for_update(lock_file(content_directory), creates=False, follows_links=False)
    except FileNotFoundError:
        yield True
        return
    try:
        is_unused = locks.try_lock(descriptor)
        try:
            yield is_unused
        finally:
            if is_unused:
                locks.unlock(descriptor)  # Another thread may have forked meanwhile.
    finally:
        os.close(descriptor)


def is_in_use(content_directory: Path) -> bool:
    """Return whether a running program has locked a version. Raises OSError."""
    with locked_if_unused(content_directory) as is_unused:
        return not is_unused
