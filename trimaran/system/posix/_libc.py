"""The C library, for the system calls that Python does not expose."""

from __future__ import annotations

import ctypes
import errno
import os
import sys
from collections.abc import Container
from typing import Final

assert sys.platform != "win32"

# On macOS, the last two are different errors.
UNSUPPORTED: Final = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)

libc: Final = ctypes.CDLL(None, use_errno=True)


def raise_errno(ignored: Container[int] = (), name: str | None = None) -> None:
    """Raise the error of this thread's last failed call to `libc`, unless it is `ignored`."""
    code = ctypes.get_errno()
    if code not in ignored:
        raise OSError(code, os.strerror(code), name)
