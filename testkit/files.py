"""Writing, reading and damaging files in tests."""

from __future__ import annotations

import fnmatch
import os
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from peer.paths import METADATA_FOLDER
from testkit.waiting import until
from trimaran.chunks import ChunkList, chunk_file


def write(
    directory: Path, files: Mapping[str, str | bytes | None] | None = None, /, **more: str | bytes | None
) -> Path:
    """Write files by relative path, with their parent directories, and return `directory`. None deletes a file."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, content in {**(files or {}), **more}.items():
        path = directory / name
        if content is None:
            path.unlink()
        else:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content.encode() if isinstance(content, str) else content)
    return directory


def random_file(path: Path, size_bytes: int) -> Path:
    """Fill a file with new random bytes, and return its path."""
    write(path.parent, {path.name: os.urandom(size_bytes)})
    return path


def read(directory: Path) -> dict[str, bytes]:
    """Return the contents of all files below a directory, by relative path, except for metadata directories.

    A daemon may be changing the directory, so a file that disappears before it is read is left out.
    """
    assert directory.is_dir(), f"{directory} is not a directory"
    contents = {}
    for path in (Path(parent, name) for parent, _, files in os.walk(directory) for name in files):
        if METADATA_FOLDER in path.relative_to(directory).parts:
            continue
        try:
            contents[str(path.relative_to(directory))] = path.read_bytes()
        except FileNotFoundError, NotADirectoryError, IsADirectoryError:
            assert not path.is_symlink(), f"{path} is a dangling link"
    return contents


def paths_below(directory: Path, pattern: str = "*") -> list[Path]:
    """Return the sorted paths of the entries below a directory whose names match a glob pattern.

    Use this while a daemon runs: `Path.rglob` raises an error if a directory disappears before it is listed.
    """
    return sorted(
        Path(parent, name)
        for parent, directories, files in os.walk(directory)
        for name in fnmatch.filter(directories + files, pattern)
    )


def names(directory: Path) -> set[str]:
    """Return the names in a directory, without the metadata directory of a synced folder."""
    hidden = {METADATA_FOLDER} if (directory / METADATA_FOLDER / ".gitignore").exists() else set()
    return {entry.name for entry in directory.iterdir()} - hidden


async def arrives(path: Path, content: str | bytes) -> None:
    """Wait until a file has this content."""
    expected = content.encode() if isinstance(content, str) else content

    def has_content() -> bool:
        try:
            return path.read_bytes() == expected
        except FileNotFoundError, NotADirectoryError, IsADirectoryError:
            return False

    await until(has_content, what=f"{path} has arrived")


def corrupt(path: Path) -> None:
    """Overwrite a file with random bytes, and keep its size, modification time and inode."""
    before = path.stat()
    with path.open("r+b") as file:
        file.write(os.urandom(before.st_size))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@contextmanager
def paused_hashing() -> Iterator[Callable[[], bool]]:
    """Block the next file hash of a share until the `with` block ends.

    Yields a function that says if one is blocked.
    """
    is_held, may_continue = threading.Event(), threading.Event()

    def cut_slowly(*arguments: Any) -> ChunkList:
        if not is_held.is_set():
            is_held.set()
            may_continue.wait()
        return chunk_file(*arguments)

    with mock.patch("peer.storage.hasher.chunk_file", cut_slowly):
        try:
            yield is_held.is_set
        finally:
            may_continue.set()


@contextmanager
def mounted_disk(directory: Path, megabytes: int) -> Iterator[Path]:
    """Mount an empty file system of this size. It needs root."""
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={megabytes}m,mode=700", "none", directory], check=True
    )
    try:
        yield directory
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


@contextmanager
def disk_space(*, total_bytes: int, free_bytes: int, below: Path = Path("/")) -> Iterator[None]:
    """Make the operating system report this size and free space for all paths below a directory."""
    real = os.statvfs

    def statvfs(path: Path) -> os.statvfs_result:
        actual = real(path)
        if not Path(path).is_relative_to(below):
            return actual
        fields = (1, 1, total_bytes, free_bytes, free_bytes, *actual[5:])
        return os.statvfs_result(fields, {"f_fsid": actual.f_fsid})

    with mock.patch("os.statvfs", statvfs):
        yield
