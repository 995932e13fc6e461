"""Which errors of a disk end an update, and which concern only one path."""

from __future__ import annotations

import errno
from typing import Final

# ENOTDIR and ELOOP mean that a parent is a file or symlink instead of a folder.
NOT_FOUND_ERRORS: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
# These errors concern the whole disk or the process, and abort the update. Any other skips only its path.
FATAL_ERRORS: Final = (
    errno.ENOSPC,
    errno.EDQUOT,
    errno.EIO,
    errno.EROFS,
    errno.ESTALE,
    errno.ENOTCONN,
    errno.ENODEV,
    errno.ENXIO,
    errno.ETIMEDOUT,
    errno.EHOSTDOWN,
    errno.EMFILE,
    errno.ENFILE,
    errno.ENOMEM,
)


class unless_unsupported:
    """Ignore that a disk cannot store some metadata. Drivers report that with many different errors."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        return isinstance(error, OSError) and error.errno not in FATAL_ERRORS
