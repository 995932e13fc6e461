"""The rules for names and paths: which paths a manifest may contain, and which names unfinished downloads have.

`manifest.py` checks all paths of a manifest with this module. A path in a manifest from another peer may be an attack.
`check_paths` refuses a path that leads out of the target folder, that names a device, or that is a different file on
another system. The same rules apply when a file is shared, so what one peer can share, every other peer can download.
Allowed paths are never changed.

A path is relative and in UTF-8, with "/" between its parts. The limits on lengths are those of common file systems.
"""

from __future__ import annotations

import os
import re
import unicodedata
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

PART_BYTES_MAX: Final = 255  # ext4, xfs, btrfs, zfs; APFS and NTFS allow 255 characters
PATH_BYTES_MAX: Final = 1_024
PATH_DEPTH_MAX: Final = 64
FOLDERS_MAX: Final = 200_000  # that are not empty, in one manifest

MARK: Final = ".trimaran"  # in a followed folder: has its old versions, and shows that its disk is connected
VERSION_DATE: Final = "%Y-%m-%dT%H-%M-%S"  # the name of an old version begins with this local time

_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069]")
_DRIVE: Final = re.compile(r"^[A-Za-z]:")
_DEVICE: Final = re.compile(r"^(con|prn|aux|nul|conin\$|conout\$|com[0-9¹²³]|lpt[0-9¹²³])$", re.IGNORECASE)

_UNFINISHED: Final = re.compile(r"\.trimaran-[0-9a-f]{16}-[0-9a-f]{8}\.(part|replaced)")


class PathError(ValueError):
    """A path that is not allowed. `reason` is a phrase that follows the path in a message."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path[:300]!r}: {reason}")
        self.path = path
        self.reason = reason


def _check_length_and_characters(path: str) -> None:
    """Check a path as a whole. Raises PathError."""
    try:
        encoded = path.encode()
    except UnicodeEncodeError:
        raise PathError(path, "the name is not valid UTF-8") from None
    if not path:
        raise PathError(path, "a name is empty")
    if path.startswith("/") or _DRIVE.match(path):
        raise PathError(path, "an absolute path")
    if len(encoded) > PATH_BYTES_MAX:
        raise PathError(path, f"a path longer than {PATH_BYTES_MAX} bytes")
    if "\\" in path:
        raise PathError(path, "a backslash in a name")
    if _CONTROL.search(path):
        raise PathError(path, "a control character in a name")


def _check_part(path: str, part: str) -> None:
    """Check one name in a path. Raises PathError."""
    if not part:
        raise PathError(path, "an empty name between slashes")
    if part in (".", ".."):
        raise PathError(path, f"{part!r} as a name")
    if len(part) * 4 > PART_BYTES_MAX and len(part.encode()) > PART_BYTES_MAX:
        raise PathError(path, f"a name longer than {PART_BYTES_MAX} bytes")
    if part[-1] in ". ":
        raise PathError(path, "a name that ends in a dot or a space")
    stem = part.split(".", 1)[0].rstrip(" ")
    if len(stem) <= 7 and _DEVICE.match(stem):
        raise PathError(path, "a name that some systems reserve for a device")


def check_name(name: str) -> None:
    """Check the name of a share, which becomes the name of a file or folder. Raises PathError."""
    if "/" in name:
        raise PathError(name, "a slash in the name")
    _check_length_and_characters(name)
    _check_part(name, name)


def unfinished_name(manifest_id: str, download_id: str) -> str:
    """Return the name of an unfinished download beside its target. `download_id` is 8 hex digits."""
    return f".trimaran-{manifest_id[:16]}-{download_id}.part"


def replaced_path(part: Path) -> Path:
    """Return the path at which the previous version is deleted. `part` is the path of the part that replaced it."""
    return part.with_suffix(".replaced")


def kept_path(target: Path, number: int) -> Path:
    """Return a path beside `target` for what was there before: `boat.old`, then `boat.old-2`."""
    suffix = ".old" if number == 1 else f".old-{number}"
    stem = os.fsencode(target.name)[: PART_BYTES_MAX - len(suffix)].decode(errors="ignore")
    return target.with_name(stem + suffix)


def versions_path(target: Path) -> Path:
    """Return the folder for the old versions of a file in a followed folder."""
    return target.parent / MARK / "versions" / target.name


def is_unfinished(name: str) -> bool:
    """Whether a file or folder has a name made by `unfinished_name` or `replaced_path`."""
    return _UNFINISHED.fullmatch(name) is not None


class _Use(Enum):
    FILE = "a file"
    EMPTY_FOLDER = "an empty folder"
    PARENT = "a folder that is not empty"


@dataclass(slots=True)
class _Entry:
    """A file or folder in the tree that the paths of a manifest make up."""

    name: str
    use: _Use
    entries: dict[str, _Entry] | None = None  # of a folder that is not empty, by folded name


def check_paths(files: Iterable[str], empty_folders: Iterable[str]) -> None:
    """Check all paths of a manifest, and that they can exist together on every system.

    Raises PathError for a path that is not allowed, that occurs twice or is both a file and a folder, and for a folder
    that is listed as empty but is not. Also raises it for two names that differ only in case or Unicode normalization,
    because on some systems they are the same file.
    """
    for error in path_errors(files, empty_folders):
        raise error


def path_errors(files: Iterable[str], empty_folders: Iterable[str]) -> Iterator[PathError]:
    """Yield an error for each path that `check_paths` refuses, so that a user can rename all these files at once.

    A manifest may be an attack, so each name is checked only once, although many paths contain the name of a folder.
    """
    root = _Entry("", _Use.PARENT)
    names: list[str] = []  # of the folders in the previous path
    folders = [root]  # the root, and then the folder of each name in `names`
    folder_count = 0
    for use, paths in ((_Use.FILE, files), (_Use.EMPTY_FOLDER, empty_folders)):
        for path in paths:
            try:
                _check_length_and_characters(path)
                *parents, name = path.split("/")
                if len(parents) >= PATH_DEPTH_MAX:
                    raise PathError(path, f"folders nested deeper than {PATH_DEPTH_MAX}")
                if parents != names:
                    known = _common_length(parents, names)
                    del folders[known + 1 :], names[known:]
                    for parent in parents[known:]:
                        folder, is_new = _add(folders[-1], path, parent, _Use.PARENT)
                        folders.append(folder)
                        names.append(parent)
                        folder_count += is_new
                    if folder_count > FOLDERS_MAX:
                        raise PathError(path, f"more than {FOLDERS_MAX} folders")
                if not _add(folders[-1], path, name, use)[1]:
                    raise PathError(path, "named twice")
            except PathError as error:
                yield error


def _common_length(one: list[str], other: list[str]) -> int:
    """Return how many names are the same at the start of two lists."""
    length = 0
    for name, other_name in zip(one, other, strict=False):
        if name != other_name:
            break
        length += 1
    return length


def _add(folder: _Entry, path: str, name: str, use: _Use) -> tuple[_Entry, bool]:
    """Return the entry with this name, and whether it is new. Raises PathError if the name is not allowed, or cannot
    exist beside the entries of the folder."""
    if folder.entries is None:
        folder.entries = {}
    folded = fold(name)
    entry = folder.entries.get(folded)
    if entry is None:
        _check_part(path, name)
        entry = folder.entries[folded] = _Entry(name, use)
        return entry, True
    if entry.name != name:
        raise PathError(path, f"{name!r} and {entry.name!r} differ only in case or in Unicode form")
    if entry.use is not use:
        raise PathError(path, f"both {entry.use.value} and {use.value}")
    return entry, False


def fold(name: str) -> str:
    """Return a form of a name that is equal for all names that differ only in case or normalization (Unicode, D145)."""
    if name.isascii():
        return name.lower()
    return unicodedata.normalize("NFD", unicodedata.normalize("NFD", name).casefold())
