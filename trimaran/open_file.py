"""The file that `Client.open` returns.

It holds an entry and a position, and nothing in the peer: each fetch is a call of its own. So it outlives the peer's
process, and a forked process has a file of its own.

It is no `io.BufferedReader`. That would fetch the last bytes of a large read in a second call, which looks like a reader in
order and starts the read-ahead. It would also lose bytes at an error.
"""

from __future__ import annotations

import errno
import io
import os
import sys
from typing import Final

from trimaran.reports import Entry
from trimaran.verbs.files import Files

FETCH_BYTES_MIN: Final = 64 << 10
AHEAD_BYTES_MAX: Final = 4 << 20


class OpenFile(io.BufferedIOBase):
    """A file of a group in one version, which `entry` describes. For one thread at a time.

    A read that fails leaves the position as it was. It raises `TrimaranError`, never `OSError`: readers such as `zipfile`
    take an `OSError` for the end or for a bad format.
    """

    mode = "rb"

    def __init__(self, files: Files, entry: Entry) -> None:
        self.entry = entry
        self.name = f"{entry.group}/{entry.name}@{entry.version}/{entry.path}".removesuffix("/")
        self._files = files
        self._position = 0
        self._block = b""  # the latest fetch
        self._block_start = 0
        self._run_start = 0  # the fetches since this position were in order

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
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))  # as a local file does; `zipfile` needs it
        self._position = origins[whence] + offset
        return self._position

    def read(self, size: int | None = -1, /) -> bytes:
        at, end, parts = self.tell(), self._end_of(size), []
        while at < end:
            offset = self._fetch(at, end)
            parts.append(self._block[offset : offset + end - at])
            at += len(parts[-1])
        self._position = at
        if len(self._block) > AHEAD_BYTES_MAX:  # all of it was asked for, and is not needed again
            self._block, self._block_start = b"", at
        return b"".join(parts)

    def read1(self, size: int | None = -1, /) -> bytes:
        return self.read(FETCH_BYTES_MIN if size is None or size < 0 else size)

    def readline(self, size: int | None = -1, /) -> bytes:
        at, end, line = self.tell(), self._end_of(size), bytearray()
        while at + len(line) < end and not line.endswith(b"\n"):
            offset = self._fetch(at + len(line), 0)
            limit = end - self._block_start
            line += self._block[offset : self._block.find(b"\n", offset, limit) + 1 or limit]
        self._position += len(line)
        return bytes(line)

    def close(self) -> None:
        self._block = b""
        super().close()

    def _end_of(self, size: int | None) -> int:
        return min(
            self._position + (sys.maxsize if size is None or size < 0 else size), self.entry.size_bytes
        )

    def _fetch(self, start: int, end: int) -> int:
        """Return where `start` is in the block. If it is not there, first fetch a new block that reaches at least to `end`."""
        block_end = self._block_start + len(self._block)
        if not self._block_start <= start < block_end:
            if start != block_end:
                self._run_start = start
            # A call costs milliseconds. So the longer a reader stays in order, the more it gets at once.
            size_bytes = max(FETCH_BYTES_MIN, min((start - self._run_start) // 2, AHEAD_BYTES_MAX))
            self._block = self._files.read_bytes(self.entry, start, max(end, start + size_bytes))
            self._block_start = start
        return start - self._block_start
