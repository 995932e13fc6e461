"""An unreliable disk: a folder that loses bytes which were written and not synced, and whose syncs may fail.

`campaign.py` lets downloads write to it. The disk remembers what each file contained at its last successful sync. When
it loses writes, each page that has changed since then either stays or returns to its old content, by chance. Renames are
never lost.

A sync fails as on Linux: some pages are not stored, but they can still be read from the cache, and later syncs succeed.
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
    descriptor: int  # stays open, so that no other file gets the inode
    stored: bytes | None = None  # None until its first sync
    unstored: set[int] = field(
        default_factory=set
    )  # the offsets of the pages that a failed sync has given up

    def read(self) -> bytes:
        return os.pread(self.descriptor, os.fstat(self.descriptor).st_size, 0)

    def with_stored_pages(self, offsets: set[int]) -> bytes:
        content = bytearray(self.read())
        stored = (self.stored or b"")[: len(content)].ljust(len(content), b"\0")
        for at in offsets:
            content[at : at + PAGE_BYTES] = stored[at : at + PAGE_BYTES]
        return bytes(content)

    def lose(self, offsets: set[int]) -> None:
        if offsets:
            status, content = os.fstat(self.descriptor), self.with_stored_pages(offsets)
            with open(self.descriptor, "r+b", closefd=False) as file:
                file.seek(0)
                file.write(content)
            os.utime(self.descriptor, ns=(status.st_atime_ns, status.st_mtime_ns))
        self.unstored = set()


class UnreliableDisk:
    """The disk at `folder`. While it is `in_use`, this process writes and syncs through it."""

    def __init__(self, folder: Path, chance: random.Random) -> None:
        self.folder = folder
        self.fails_next_sync = False
        self._chance = chance
        self._files: dict[int, _File] = {}  # by inode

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

    def _present(self) -> Iterator[tuple[Path, _File]]:
        for path in sorted(self.folder.rglob("*")):
            if path.is_file() and not path.is_symlink():
                if (inode := path.stat().st_ino) not in self._files:
                    self._files[inode] = _File(os.open(path, os.O_RDWR))
                yield path, self._files[inode]

    def _file_of(self, descriptor: int) -> _File | None:
        if (inode := os.fstat(descriptor).st_ino) not in self._files:
            list(self._present())
        return self._files.get(inode)

    def _sync(self, descriptor: int) -> None:
        if (file := self._file_of(descriptor)) is None:
            return  # a folder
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
        present = file.read()
        stored = (file.stored or b"").ljust(len(present), b"\0")
        offsets = range(0, len(present), PAGE_BYTES)
        changed = (at for at in offsets if present[at : at + PAGE_BYTES] != stored[at : at + PAGE_BYTES])
        return {at for at in changed if self._chance.random() < 0.5}

    def store(self, path: Path) -> None:
        """Sync a file for another program, without a fault."""
        file = dict(self._present())[path]
        file.stored, file.unstored = file.read(), set()

    def lose_writes(self) -> None:
        """Fail as in a power failure, or when the disk is pulled out."""
        for path, file in self._present():
            if file.stored is None and self._chance.random() < 0.2:
                path.unlink()
            else:
                file.lose(file.unstored | self._some_unsynced_pages(file))
                file.stored = file.read()  # what is on the disk now stays there
