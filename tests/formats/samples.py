"""The sample share that the golden files of the manifest, the peer protocol, the home and the replica contain."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path

from peer.home.home import Home
from peer.home.records import GroupKey, WorkingCopy
from peer.home.state_db import StateDatabase
from peer.manifest import BusyPath, FileEntry, FolderEntry, LinkEntry, Manifest
from peer.storage.index import Index
from peer.storage.store import Store
from trimaran.chunks import ChunkList, chunk_file

GROUP = GroupKey(name="crew", id=4)
PEER_ID = "a" * 52
MTIME_NS = 1_700_000_000_000_000_000


def noise(size_bytes: int) -> bytes:
    """Return pseudorandom bytes that are the same in every version of Python."""
    return hashlib.shake_128(b"golden").digest(size_bytes)


def chunks_of(content: bytes) -> ChunkList:
    return chunk_file(io.BytesIO(content), len(content))


SMALL_FILES = {"bin/run": b"true\n", "café.txt": b"hello\n", "empty": b""}
LARGE_FILE = noise(200_000)
FILES = {**SMALL_FILES, "large": LARGE_FILE}


def manifest_of(files: Mapping[str, bytes]) -> Manifest:
    """Return the manifest of a folder with these files, and with one entry of every other kind."""
    entries = [
        FileEntry(
            path=path,
            size_bytes=len(content),
            file_hash=chunks_of(content).file_hash,
            executable=path == "bin/run",
            mtime_ns=MTIME_NS,
        )
        for path, content in files.items()
    ]
    return Manifest.of(
        "folder",
        [*entries, FolderEntry("drafts"), LinkEntry(path="start", target="bin/run")],
        busy=[BusyPath(path="log", device="laptop", since_ms=1_700_000_000_000)],
    )


@contextmanager
def open_store(folder: Path, *copies: WorkingCopy) -> Iterator[Store]:
    """Yield the content store of a new home."""
    home = Home(folder)
    with closing(StateDatabase(home.state_file)) as database:
        yield Store(home, Index(database), {copy.id: copy for copy in copies}, lambda copy_id, path: None)
