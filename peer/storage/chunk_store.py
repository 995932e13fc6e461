"""A content-addressed directory with one file per chunk, like Git's loose objects.

It has no index and no policy: `History` and `ReadCache` decide which chunks stay. Deleting a chunk needs no free
space. Writes are neither atomic nor durable, so every read is verified.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cluster.api.durable_files import drop_cache
from peer.chunks import Chunk, blake3_digest
from peer.home.records import GroupKey


def chunk_name(group: GroupKey, chunk: Chunk) -> str:
    """Return the name of a chunk's file. Groups share no chunks, because knowing a hash grants no access."""
    return f"{group.name}.{group.id}.{chunk.digest.hex()}"


@dataclass(eq=False)
class ChunkStore:
    """Reads and writes chunks. All methods block, and any thread may call them."""

    folder: Path

    def put(self, name: str, data: bytes | memoryview) -> bool:
        """Store or repair a verified chunk, and return whether it had to be written. Raises OSError."""
        # The file is not truncated, because another thread may be writing or reading the same bytes.
        descriptor = os.open(f"{self.folder}/{name}", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            if os.pread(descriptor, len(data), 0) == data:
                return False
            written_bytes = 0
            while written_bytes < len(data):
                written_bytes += os.pwrite(descriptor, data[written_bytes:], written_bytes)
            drop_cache(descriptor)  # This starts writeback.
        finally:
            os.close(descriptor)
        return True

    def read(self, group: GroupKey, chunks: Sequence[Chunk], buffer: memoryview, base: int) -> list[Chunk]:
        """Read chunks into a buffer that starts at file offset `base`. Return those that are missing or damaged."""
        missing = []
        for chunk in chunks:
            part = buffer[chunk.offset - base :][: chunk.length]
            with suppress(OSError), (self.folder / chunk_name(group, chunk)).open("rb", buffering=0) as file:
                if file.readinto(part) == chunk.length and blake3_digest(part) == chunk.digest:
                    continue
            missing.append(chunk)
        return missing

    def delete(self, names: Iterable[str]) -> None:
        """Delete chunks, ignoring errors."""
        for name in names:
            with suppress(OSError):
                (self.folder / name).unlink()
