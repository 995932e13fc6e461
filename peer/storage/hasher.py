"""The hasher: reads the files of a scan once, on all cores, and makes their rows and the manifest."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterable, Mapping
from concurrent.futures import Executor
from typing import Final

from peer.chunks import SMALL_BYTES_MAX, ChunkList, cut
from peer.home.records import GroupKey
from peer.manifest import FileEntry, Kind, LinkEntry, Manifest
from peer.paths import with_folders
from peer.storage.index import FOLDER, Index, Row, Signature, is_file, link_content, link_target
from peer.storage.scanner import Scan, Seen, unreadable
from peer.storage.store import opened

_LIST_BYTES_UNSAVED: Final = 4 << 20
# A file that is written again within one tick of the disk's clock looks as before (Git calls that "racy").
_TICK_NS: Final = 20_000_000
_COARSE_TICK_NS: Final = 2_000_000_000  # of disks that keep whole seconds


class _StoppedError(Exception):
    """The caller was cancelled, or another thread has failed."""


class Hasher:
    """Hashes some files of a scan, and saves their chunk lists. Any thread may read `done_bytes`."""

    def __init__(self, scan: Scan, paths: Iterable[str], group: GroupKey, index: Index) -> None:
        self._scan = scan
        self._group = group
        self._index = index
        self._left = sorted(paths, reverse=True)
        self._is_stopped = False
        self.size_bytes = sum(scan.files[path].signature.size_bytes for path in self._left)
        self.done_bytes = 0
        self.rows: dict[str, Row] = {}
        self.changed: list[str] = []  # while they were read; they have no row

    async def run(self, executor: Executor, workers: int) -> None:
        """Raises TrimaranError, and OSError if the home is full. If the caller is cancelled, the threads stop soon."""
        loop = asyncio.get_running_loop()
        # Threads only wait for each other over small files.
        workers = min(workers, 1 + self.size_bytes // (SMALL_BYTES_MAX * len(self._left) or 1))
        jobs = [loop.run_in_executor(executor, self._work) for _ in range(workers)]
        try:
            await asyncio.gather(*jobs)
        finally:
            self._is_stopped = True
            await asyncio.gather(*jobs, return_exceptions=True)

    def _work(self) -> None:
        unsaved: list[ChunkList] = []
        unsaved_bytes = 0
        while not self._is_stopped:
            try:
                chunks = self._hash(self._left.pop())
            except (IndexError, _StoppedError):
                break
            if chunks is not None and chunks.size_bytes > SMALL_BYTES_MAX:
                unsaved.append(chunks)
                if (unsaved_bytes := unsaved_bytes + len(chunks.encoded)) > _LIST_BYTES_UNSAVED:
                    self._index.put_lists(self._group, unsaved)
                    unsaved, unsaved_bytes = [], 0
        if unsaved:
            self._index.put_lists(self._group, unsaved)

    def _hash(self, path: str) -> ChunkList | None:
        seen, began_ns = self._scan.files[path], time.time_ns()
        if seen.target is not None:
            self.rows[path] = Row(link_content(seen.target), seen.signature, ctime_ns=seen.ctime_ns)
            return None
        try:
            with opened(f"{self._scan.path.parent}/{path}") as descriptor:
                with open(descriptor, "rb", closefd=False) as file:
                    chunks = cut(file, seen.signature.size_bytes, self._count)
                is_same = (
                    Seen.of(os.fstat(descriptor)) == seen and chunks.size_bytes == seen.signature.size_bytes
                )
        except FileNotFoundError:
            is_same = False
        except OSError as error:
            raise unreadable(self._scan.path, error) from error
        if not is_same:
            self.changed.append(path)
            return None
        tick_ns = _TICK_NS if seen.ctime_ns % 1_000_000_000 else _COARSE_TICK_NS
        ctime_ns = seen.ctime_ns if abs(began_ns - seen.ctime_ns) > tick_ns else -1
        self.rows[path] = Row(chunks.file_hash, seen.signature, seen.executable, ctime_ns=ctime_ns)
        return chunks

    def _count(self, size_bytes: int) -> None:
        if self._is_stopped:
            raise _StoppedError
        self.done_bytes += size_bytes


def with_folder_rows(files: Mapping[str, Row], empty_folders: Iterable[str]) -> dict[str, Row]:
    """Return the rows of files and links, and one for each folder."""
    folder = Row(FOLDER, Signature(0, 0, 0))
    folders = with_folders({*(path.rpartition("/")[0] for path in files), *empty_folders})
    return {**dict.fromkeys(folders, folder), **files}


def manifest_of(kind: Kind, rows: Mapping[str, Row]) -> Manifest:
    """Return the manifest of the rows of a copy. Raises ManifestError."""
    files, links, folders = [], [], set()
    for path, row in rows.items():
        inner = path.partition("/")[2]
        if is_file(row.content):
            size_bytes, mtime_ns = row.signature.size_bytes, row.signature.mtime_ns
            files.append(FileEntry(inner, size_bytes, row.content, row.executable, mtime_ns))
        elif (target := link_target(row.content)) is not None:
            links.append(LinkEntry(inner, target))
        elif inner:
            folders.add(path)
    folders -= {path.rpartition("/")[0] for path in rows}
    return Manifest.of(kind, files, (path.partition("/")[2] for path in folders), links)
