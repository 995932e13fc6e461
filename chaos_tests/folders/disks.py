"""Reads directory trees, and mounts file systems in the run's own mount namespace."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

METADATA: Final = ".trimaran"
# By relative path, the content of each file and the target of each link.
type Tree = dict[str, bytes | str]


def walk(top: Path, *, with_metadata: bool = False) -> Iterator[os.DirEntry[str]]:
    """Yield all entries below a directory, in a fixed order and without following links."""
    with suppress(FileNotFoundError, NotADirectoryError):
        for entry in sorted(os.scandir(top), key=lambda entry: entry.name):
            if with_metadata or entry.name != METADATA:
                yield entry
                if entry.is_dir(follow_symlinks=False):
                    yield from walk(Path(entry.path), with_metadata=with_metadata)


def read_tree(top: Path, *, with_metadata: bool = False) -> Tree:
    tree: Tree = {}
    for entry in walk(top, with_metadata=with_metadata):
        path = entry.path.removeprefix(f"{top}/")
        with suppress(OSError):  # A daemon has just moved the entry.
            if entry.is_symlink():
                tree[path] = str(Path(entry).readlink())
            elif entry.is_file():
                tree[path] = Path(entry).read_bytes()
    return tree


def read_files(*tops: Path, with_metadata: bool = False) -> list[bytes]:
    """Return the content of each file below the directories."""
    trees = (read_tree(top, with_metadata=with_metadata) for top in tops)
    return [content for tree in trees for content in tree.values() if isinstance(content, bytes)]


def remove(path: Path) -> None:
    """Delete a file, a link or a directory. Raises `OSError` if it contains a mount point."""
    if mount_points(path):
        raise OSError("it contains a mount point")
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()


def mount_tmpfs(target: Path, size_bytes: int) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_bytes},mode=755", "none", target], check=True)


def bind(source: Path, target: Path) -> None:
    subprocess.run(["mount", "--bind", source, target], check=True)


def unmount(target: Path) -> None:
    subprocess.run(["umount", "--lazy", target], check=True)


def mount_points(top: Path) -> list[Path]:
    """Return the mount points at and below a path, oldest first."""
    found = []
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        path = re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), line.split(b" ")[4])
        found.append(Path(os.fsdecode(path)))
    return [path for path in found if path.is_relative_to(top)]
