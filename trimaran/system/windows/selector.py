"""A selector for any number of sockets.

Python's `select` raises an error if it gets more than `FD_SETSIZE` sockets, which would end the event loop. Winsock
itself has no such limit, because its `fd_set` is a count that is followed by the sockets.
"""

from __future__ import annotations

import ctypes
import selectors
import sys
from collections.abc import Collection

assert sys.platform == "win32"

from ctypes.wintypes import INT, LONG, LPVOID

from trimaran.system.windows import native

_select = native.declare("ws2_32", "select", INT, INT, LPVOID, LPVOID, LPVOID, LPVOID)


class Selector(selectors.SelectSelector):
    def _select(
        self, readers: Collection[int], writers: Collection[int], _: object, timeout: float | None = None
    ) -> tuple[list[int], list[int], list[int]]:
        readable, writable, failed = (
            (ctypes.c_size_t * (len(sockets) + 1))(len(sockets), *sockets)
            for sockets in (readers, writers, writers)
        )
        duration = None if timeout is None else (LONG * 2)(*divmod(round(timeout * 1e6), 10**6))
        if _select(0, readable, writable, failed, duration) < 0:
            raise ctypes.WinError(ctypes.get_last_error())
        # Winsock reports a failed connection attempt only in the third set.
        return _sockets_in(readable), _sockets_in(writable) + _sockets_in(failed), []


def _sockets_in(fd_set: ctypes.Array[ctypes.c_size_t]) -> list[int]:
    return list(fd_set[1 : 1 + fd_set[0]])
