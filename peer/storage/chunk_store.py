"""A directory of immutable files that hold chunks: the disk layer of the read cache and of the history store.

`History` stores one chunk in each file, like Git's loose objects, and `ReadCache` one segment. They decide what stays.
Deleting needs no free space. Writes are neither atomic nor durable, so every read is verified.
"""

from __future__ import annotations

import fnmatch
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from peer.home.records import GroupKey
from peer.manifest_folder import HASH_GLOB
from peer.paths import storable_name
from trimaran.chunks import Chunk, blake3_digest
from trimaran.system.entries import list_folder
from trimaran.system.files import file_status, open_for_update, read_at, read_into, write_all


def chunk_name(group: GroupKey, chunk: Chunk) -> str:
    """Return the name of a chunk's file. Groups share no chunks, because knowing a hash grants no access."""
    return f"{storable_name(group.name)}.{group.id}.{chunk.digest.hex()}"


@dataclass(eq=False)
class ChunkStore:
    """Reads and writes chunks. All methods block, and any thread may call them."""

    folder: Path

    def put(self, name: str, data: bytes | memoryview) -> bool:
        """Store or repair a file of verified chunks, and return whether it had to be written. Raises OSError."""
        # The file is not truncated, because another thread may be writing or reading the same bytes.
        descriptor = open_for_update(f"{self.folder}/{name}")
        try:
            if file_status(descriptor).st_size and read_at(descriptor, len(data), 0) == data:
                return False
            write_all(descriptor, data, 0)
        finally:
            os.close(descriptor)
        return True

    def read(self, group: GroupKey, chunks: Sequence[Chunk], buffer: memoryview, base: int) -> list[Chunk]:
        """Read chunks by their `chunk_name` into a buffer that starts at file offset `base`. Return those that are missing or damaged."""
        missing = []
        for chunk in chunks:
            part = buffer[chunk.offset - base :][: chunk.length]
            if not self.read_at(chunk_name(group, chunk), 0, part, chunk.digest):
                missing.append(chunk)
        return missing

    def read_at(self, name: str, offset: int, part: memoryview, digest: bytes) -> bool:
        """Fill `part` from a file, and return whether it then has this hash."""
        with suppress(OSError), (self.folder / name).open("rb", buffering=0) as file:
            return read_into(file.fileno(), part, offset) == len(part) and blake3_digest(part) == digest
        return False

    def names(self) -> set[str]:
        """Return the names of the files that `chunk_name` has named. Raises OSError."""
        names = list_folder(self.folder) if self.folder.exists() else ()
        return set(fnmatch.filter(names, f"*.{HASH_GLOB}"))

    def delete(self, names: Iterable[str]) -> None:
        """Delete files, ignoring errors."""
        for name in names:
            with suppress(OSError):
                (self.folder / name).unlink()
