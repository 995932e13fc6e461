"""Locks on whole files. A locked range cannot be read on Windows, so the lock covers one byte far beyond the end."""

from __future__ import annotations

import errno
import sys
import time
from typing import Final

assert sys.platform == "win32"

from trimaran.system.windows import native

_OFFSET: Final = 1 << 40
_POLL_SECONDS: Final = 0.02


def lock(descriptor: int, *, is_shared: bool = False, waits: bool = True) -> None:
    unlock(descriptor)  # As with flock(2), a new lock replaces the earlier one of this descriptor.
    # A call that waits could not be interrupted by Ctrl-C.
    while not native.try_lock_range(descriptor, _OFFSET, 1, is_shared=is_shared):
        if not waits:
            raise BlockingIOError(errno.EAGAIN, "the file is locked")
        time.sleep(_POLL_SECONDS)


def unlock(descriptor: int) -> None:
    native.unlock_range(descriptor, _OFFSET, 1)
