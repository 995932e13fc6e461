"""Atomic changes of file names: renaming without overwriting.

`completion.py` gives complete downloads their names with it. All functions in this module block.
"""

from __future__ import annotations

import ctypes
import errno
import os
from pathlib import Path
from typing import Final

_RENAME_NOREPLACE: Final = 1  # of renameat2(2), which Linux has
_AT_FDCWD: Final = -100
_RENAME_EXCL: Final = 4  # of renamex_np(2), which macOS has
# On macOS, the last two are different errors.
_UNSUPPORTED: Final = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)
_libc = ctypes.CDLL(None, use_errno=True)


def rename_new(source: Path, target: Path) -> None:
    """Rename a file or folder. Raises FileExistsError if the target exists, instead of replacing it."""
    try:
        _rename_noreplace(source, target)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
    else:
        return
    # The file system cannot do both in one step. So take the name first, which fails if it exists, and rename then.
    if source.is_dir():
        target.mkdir()
    else:
        os.close(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    source.rename(target)


def _rename_noreplace(source: Path, target: Path) -> None:
    old, new = os.fsencode(source), os.fsencode(target)
    if hasattr(_libc, "renameat2"):
        failed = _libc.renameat2(_AT_FDCWD, old, _AT_FDCWD, new, _RENAME_NOREPLACE)
    elif hasattr(_libc, "renamex_np"):
        failed = _libc.renamex_np(old, new, _RENAME_EXCL)
    else:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS), str(target))
    if failed:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), str(target))
