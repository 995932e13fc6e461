"""A seekable, buffered file object for reading a shared file on demand. `Client.open` returns it.

Each fetch is a separate RPC call, and the daemon keeps no handle. The file therefore survives a restart of the daemon
and a fork. Sequential reads increase the size of each fetch.

`io.BufferedReader` is unsuitable. It fetches the tail of a large read in a second call, which looks sequential and
triggers read-ahead, and it loses buffered bytes on an error.

The daemon fetches and verifies the bytes. `read_range` is `Files.read_bytes`, which either raises or returns the whole
range up to the end of the file. The read loops here rely on that to terminate.
"""

from __future__ import annotations

import errno
import io
import os
import sys
from collections.abc import Callable
from typing import Final

from trimaran.reports import Entry

FETCH_BYTES_MIN: Final = 64 << 10
AHEAD_BYTES_MAX: Final = 4 << 20


class OpenFile(io.BufferedIOBase):
    """One version of a shared file, described by `entry`. Not thread-safe.

    A failed read leaves the position unchanged. It raises `TrimaranError`, never `OSError`, which readers such as
    `zipfile` would mistake for the end of the file or for a bad format.
    """

    mode = "rb"

    def __init__(self, read_range: Callable[[Entry, int, int], bytes], entry: Entry) -> None:
        self.entry = entry
        self.name = entry.shared
        self._read_range = read_range
        self._position = 0
        self._buffer = b""  # The result of the latest fetch.
        self._buffer_start = 0
        self._run_start = 0  # The offset at which the current run of sequential fetches began.

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        if self.closed:
            raise ValueError("I/O operation on closed file.")
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: self.tell(), os.SEEK_END: self.entry.size_bytes}
        if whence not in origins or origins[whence] + offset < 0:
            # `zipfile` expects the same error as from a local file.
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._position = origins[whence] + offset
        return self._position

    def read(self, size: int | None = -1, /) -> bytes:
        position, end, parts = self.tell(), self._end_of(size), []
        while position < end:
            offset = self._fetch(position, end)
            parts.append(self._buffer[offset : offset + end - position])
            position += len(parts[-1])
        self._position = position
        # Such a large block holds no read-ahead, so it can be freed. The empty buffer is placed at the
        # position, so that the next read still counts as sequential.
        if len(self._buffer) > AHEAD_BYTES_MAX:
            self._buffer, self._buffer_start = b"", position
        return b"".join(parts)

    def read1(self, size: int | None = -1, /) -> bytes:
        return self.read(FETCH_BYTES_MIN if size is None or size < 0 else size)

    def readline(self, size: int | None = -1, /) -> bytes:
        position, end, line = self.tell(), self._end_of(size), bytearray()
        while position + len(line) < end and not line.endswith(b"\n"):
            offset = self._fetch(position + len(line), end=0)  # Any block size will do.
            end_offset = end - self._buffer_start  # This may lie beyond the buffer.
            newline = self._buffer.find(b"\n", offset, end_offset)
            stop = end_offset if newline == -1 else newline + 1
            line += self._buffer[offset:stop]
        self._position += len(line)
        return bytes(line)

    def has_buffered(self, size: int) -> bool:
        """Return whether `read(size)` would return without a fetch."""
        return self._buffer_start <= self._position and self._end_of(size) <= self._buffer_start + len(
            self._buffer
        )

    def close(self) -> None:
        self._buffer = b""
        super().close()

    def _end_of(self, size: int | None) -> int:
        """Return the offset at which a read of `size` bytes ends. None or a negative size has no limit."""
        return min(
            self._position + (sys.maxsize if size is None or size < 0 else size), self.entry.size_bytes
        )

    def _fetch(self, start: int, end: int) -> int:
        """Make the buffer contain the byte at the file offset `start`, and return its offset in the buffer.

        On a miss, the new block reaches at least to `end`. On a hit, the buffer may end before `end`, so
        callers loop. `start` must be before the end of the file.
        """
        buffer_end = self._buffer_start + len(self._buffer)
        if not self._buffer_start <= start < buffer_end:
            if start != buffer_end:  # The reader has jumped, so a new run begins with the smallest block.
                self._run_start = start
            # A call costs milliseconds, so the block grows with the length of the sequential run.
            size_bytes = max(FETCH_BYTES_MIN, min((start - self._run_start) // 2, AHEAD_BYTES_MAX))
            self._buffer = self._read_range(self.entry, start, max(end, start + size_bytes))
            self._buffer_start = start
        return start - self._buffer_start
