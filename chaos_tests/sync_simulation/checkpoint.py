"""Lets many runs start from the same state: a fork preserves the memory, and a checkpoint preserves the files."""

from __future__ import annotations

import os
import shutil
import traceback
from collections.abc import Callable
from pathlib import Path

import msgspec


def call_in_fork[T](function: Callable[[], T], result_type: type[T]) -> T | None:
    """Call a function in a forked process that exits without any cleanup. Return None if that process fails."""
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        try:
            with os.fdopen(writer, "wb") as pipe:
                pipe.write(msgspec.json.encode(function()))
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader, "rb") as output:
        encoded = output.read()
    os.waitpid(child, 0)
    return msgspec.json.decode(encoded, type=result_type) if encoded else None


class Checkpoint:
    """The state of a directory tree.

    Hard links in the new directory `links` preserve the inodes of the files, because the daemons have recorded their
    numbers and have the databases open.
    """

    def __init__(self, root: Path, links: Path) -> None:
        links.mkdir()
        self._root, self._links = root, links
        self._statuses = {path: path.stat() for path in sorted(root.rglob("*"))}
        self._contents = {path: path.read_bytes() for path in self._statuses if path.is_file()}
        for path in self._contents:
            self._link_of(path).hardlink_to(path)

    def restore(self) -> None:
        """Undo all changes to the tree. Only the change times differ afterwards, and the inodes of lost directories."""
        self._clear(self._root)
        for path, status in self._statuses.items():
            if path in self._contents:
                path.hardlink_to(self._link_of(path))
                path.write_bytes(self._contents[path])
                os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
            else:
                path.mkdir(exist_ok=True)
            path.chmod(status.st_mode)

    def _clear(self, directory: Path) -> None:
        """Delete everything in a directory, except the subdirectories that the checkpoint has."""
        for path in directory.iterdir():
            if not path.is_dir():
                path.unlink()
            elif path in self._statuses and path not in self._contents:
                self._clear(path)
            else:
                shutil.rmtree(path)

    def _link_of(self, path: Path) -> Path:
        return self._links / str(self._statuses[path].st_ino)
