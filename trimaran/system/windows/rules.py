"""What names, reparse points and errors mean on Windows. These functions are pure.

See "Naming Files, Paths, and Namespaces" in the Win32 documentation, and [MS-FSCC], sections 2.1.2 and 2.1.5.
"""

from __future__ import annotations

import errno
import ntpath
import re
from collections.abc import Iterable
from typing import Final

_FORBIDDEN_CHARACTER: Final = re.compile(r'[\x00-\x1f<>:"/\\|?*]')
_DEVICE: Final = re.compile(
    r"(?:con|conin\$|conout\$|prn|aux|nul|(?:com|lpt)[0-9¹²³]) *(?:\.|$)", re.IGNORECASE
)
# An 8.3 name such as `PROGRA~1` or `REPORT~2.DOC`, which can be another name of any entry in the same directory.
_SHORT_NAME: Final = re.compile(r"(?=[^.]{2,8}(?:\.[^.]{1,3})?$)[^.]*~[0-9]+(?:\.|$)")
_LOCAL_ABSOLUTE: Final = re.compile(r"[A-Za-z]:[\\/]")

_REPARSE_POINT: Final = 0x400
# FILE_ATTRIBUTE_OFFLINE, RECALL_ON_OPEN and RECALL_ON_DATA_ACCESS.
_CONTENT_IS_ELSEWHERE: Final = 0x1000 | 0x40000 | 0x400000
_NAME_SURROGATE: Final = 0x20000000  # The bit of the tags that redirect to another name.
_APP_EXECUTION_LINK: Final = 0x8000001B
_CLOUD, _CLOUD_VARIANTS = 0x9000001A, 0xF000

IN_USE: Final = "it is open in another program"
_BLOCKED: Final = "the antivirus program has blocked it"
# Python reports several of these as ENOENT, which the sync engine would take for a deletion.
_ERRORS: Final[dict[int, tuple[int, str]]] = {
    2: (errno.ENOENT, ""),
    3: (errno.ENOENT, ""),
    4: (errno.EMFILE, ""),
    5: (errno.EACCES, ""),
    6: (errno.EBADF, ""),
    8: (errno.ENOMEM, ""),
    17: (errno.EXDEV, ""),
    19: (errno.EROFS, ""),
    21: (errno.ENODEV, ""),  # The drive has no disk.
    23: (errno.EIO, ""),
    32: (errno.ETXTBSY, IN_USE),
    33: (errno.ETXTBSY, IN_USE),
    39: (errno.ENOSPC, ""),
    53: (errno.ENODEV, ""),  # The network path was not found.
    55: (errno.ENODEV, ""),
    64: (errno.ENODEV, ""),
    67: (errno.ENODEV, ""),
    80: (errno.EEXIST, ""),
    87: (errno.EINVAL, ""),
    112: (errno.ENOSPC, ""),
    123: (errno.EINVAL, ""),  # The name is invalid.
    145: (errno.ENOTEMPTY, ""),
    161: (errno.EINVAL, ""),
    183: (errno.EEXIST, ""),
    206: (errno.ENAMETOOLONG, ""),
    225: (errno.EACCES, _BLOCKED),
    226: (errno.EACCES, _BLOCKED),
    267: (errno.ENOTDIR, ""),
    1006: (errno.ENODEV, ""),  # The volume was removed.
    1117: (errno.EIO, ""),
    1224: (errno.ETXTBSY, IN_USE),  # Another program has mapped the file.
    1295: (errno.ENOSPC, ""),  # The user's quota is used up.
}


def name_problem(name: str) -> str | None:
    if found := _FORBIDDEN_CHARACTER.search(name):
        character = "a backslash" if found[0] == "\\" else repr(found[0])
        return f"Windows does not allow {character} in a name"
    if name.endswith((".", " ")):
        return "Windows does not allow a name that ends with a dot or a space"
    if _DEVICE.match(name):
        return "Windows reserves this name for a device"
    if "~" in name and _SHORT_NAME.match(name):
        return "Windows may take this name for the short name of another file"
    return None


def name_problems(paths: Iterable[str]) -> dict[str, str]:
    return {path: problem for path in paths if (problem := name_problem(path.rpartition("/")[2]))}


def location_problem(path: str) -> str | None:
    """Reject network and device paths, because merely opening one sends the user's password hash to its host."""
    if path.startswith(("~/", "~\\")) or path == "~":
        path = f"C:/{path[2:]}"
    if not _LOCAL_ABSOLUTE.match(path):
        return "it is not on a drive of this device"
    # The profile of a user may itself have a short name, which resolving the path expands.
    names = (name for name in re.split(r"[\\/]", path[3:]) if name not in ("", ".", ".."))
    return next(filter(None, (name_problem(name.replace("~", "")) for name in names)), None)


def native_path(absolute: str) -> str:
    """Return the NT form of an absolute path, which starts with `\\\\??\\\\`."""
    path = ntpath.normpath(absolute)
    if path.startswith(("\\\\?\\", "\\\\.\\")):
        return f"\\??\\{path[4:]}"
    return f"\\??\\UNC{path[1:]}" if path.startswith("\\\\") else f"\\??\\{path}"


def is_link(attributes: int, tag: int) -> bool:
    """Return whether an entry redirects to another name, as a junction, a mount point or a symbolic link does.

    Other reparse points, such as deduplicated, compressed and cloud files, are ordinary files or directories.
    """
    return bool(attributes & _REPARSE_POINT) and bool(tag & _NAME_SURROGATE or tag == _APP_EXECUTION_LINK)


def needs_filter(attributes: int) -> bool:
    """Return whether an entry that is no link must be opened through its driver, which provides the content."""
    return bool(attributes & _REPARSE_POINT)


def is_placeholder(attributes: int) -> bool:
    """Return whether reading an entry would first download it, from a cloud service or from offline storage."""
    return bool(attributes & _CONTENT_IS_ELSEWHERE)


def is_in_cloud_folder(attributes: int, tag: int) -> bool:
    return is_placeholder(attributes) or (
        bool(attributes & _REPARSE_POINT) and tag & ~_CLOUD_VARIANTS == _CLOUD
    )


def os_error(code: int, description: str, name: str | None = None) -> OSError:
    """Convert a Win32 error code. An unknown one concerns only its path, and never means that the path is gone."""
    number, reason = _ERRORS.get(code, (errno.EPERM, ""))
    return OSError(number, reason or description.strip().removesuffix("."), name)
