"""Simulates power failures and fsync errors for a directory, by patching this process's write and sync calls.

The disk remembers each file's content at its last successful sync. In a power failure, each page that has changed
since then either survives or reverts, at random. Renames are never lost.

A failed sync behaves as on Linux: some pages are not written, but stay readable from the page cache, and later
syncs report success.
"""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from unittest import mock

from peer.storage import staging

PAGE_BYTES: Final = 4096


@dataclass
class _File:
    descriptor: int  # Kept open, so that the inode is not reused.
    stored: bytes | None = None  # The durable content, or None before the first sync.
    # Offsets of the pages that a failed sync did not write.
    unstored: set[int] = field(default_factory=set)

    def read(self) -> bytes:
        return os.pread(self.descriptor, os.fstat(self.descriptor).st_size, 0)

    def with_stored_pages(self, offsets: set[int]) -> bytes:
        """Return the current content, with the pages at these offsets reverted to their durable content."""
        content = bytearray(self.read())
        stored = (self.stored or b"")[: len(content)].ljust(len(content), b"\0")
        for offset in offsets:
            content[offset : offset + PAGE_BYTES] = stored[offset : offset + PAGE_BYTES]
        return bytes(content)

    def lose(self, offsets: set[int]) -> None:
        """Revert the pages at these offsets in the real file, keeping its modification time."""
        if offsets:
            status, content = os.fstat(self.descriptor), self.with_stored_pages(offsets)
            with open(self.descriptor, "r+b", closefd=False) as file:
                file.seek(0)
                file.write(content)
            os.utime(self.descriptor, ns=(status.st_atime_ns, status.st_mtime_ns))
        self.unstored = set()


class UnreliableDisk:
    """The simulated disk under `folder`. It intercepts writes and syncs only inside `in_use`."""

    def __init__(self, folder: Path, rng: random.Random) -> None:
        self.folder = folder
        self.fails_next_sync = False
        self._rng = rng
        self._files: dict[int, _File] = {}  # By inode.

    @contextmanager
    def in_use(self) -> Iterator[None]:
        real_write = os.pwrite

        def write(descriptor: int, data: bytes, offset: int) -> int:
            if file := self._files.get(os.fstat(descriptor).st_ino):
                file.unstored -= set(range(offset - offset % PAGE_BYTES, offset + len(data), PAGE_BYTES))
            return real_write(descriptor, data, offset)

        try:
            with (
                mock.patch.multiple(os, pwrite=write, fsync=self._sync),
                mock.patch.multiple(staging, sync_data=self._sync, drop_cache=self._drop_cache),
            ):
                yield
        finally:
            for file in self._files.values():
                os.close(file.descriptor)

    def _scan_files(self) -> Iterator[tuple[Path, _File]]:
        for path in sorted(self.folder.rglob("*")):
            if path.is_file() and not path.is_symlink():
                if (inode := path.stat().st_ino) not in self._files:
                    self._files[inode] = _File(os.open(path, os.O_RDWR))
                yield path, self._files[inode]

    def _file_of(self, descriptor: int) -> _File | None:
        if (inode := os.fstat(descriptor).st_ino) not in self._files:
            list(self._scan_files())
        return self._files.get(inode)

    def _sync(self, descriptor: int) -> None:
        if (file := self._file_of(descriptor)) is None:
            return  # Directories are not tracked.
        fails, self.fails_next_sync = self.fails_next_sync, False
        if fails:
            file.unstored |= self._some_unsynced_pages(file)
        file.stored = file.with_stored_pages(file.unstored)
        if fails:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def _drop_cache(self, descriptor: int) -> None:
        if file := self._file_of(descriptor):
            file.lose(file.unstored)

    def _some_unsynced_pages(self, file: _File) -> set[int]:
        current = file.read()
        stored = (file.stored or b"").ljust(len(current), b"\0")
        offsets = range(0, len(current), PAGE_BYTES)
        changed = (
            offset
            for offset in offsets
            if current[offset : offset + PAGE_BYTES] != stored[offset : offset + PAGE_BYTES]
        )
        return {offset for offset in changed if self._rng.random() < 0.5}

    def store(self, path: Path) -> None:
        """Mark a file as durable, as if another program had synced it successfully."""
        file = dict(self._scan_files())[path]
        file.stored, file.unstored = file.read(), set()

    def lose_writes(self) -> None:
        """Simulate a power failure: revert random unsynced pages, and delete some files that were never synced."""
        for path, file in self._scan_files():
            if file.stored is None and self._rng.random() < 0.2:
                path.unlink()
            else:
                file.lose(file.unstored | self._some_unsynced_pages(file))
                file.stored = file.read()  # What survived is now durable.
