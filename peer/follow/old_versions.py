"""The old versions of files in a followed folder, in `FOLDER/.trimaran/versions/NAME/DATE`.

An old version stays for 30 days after it was replaced, by this machine's clock and by the trackers'. Then the follower
deletes it, if it still looks as it did when it was moved there. A file that is the same in several old versions is stored
once. All functions in this module block.
"""

from __future__ import annotations

import filecmp
import hashlib
import math
import os
import shutil
import stat
import time
from collections import Counter
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec import Struct

from peer.paths import VERSION_DATE, versions_path

KEPT_SECONDS: Final = 30 * 86_400.0


class OldVersion(Struct):
    """Saved in the home: fields keep their names, and new ones need a default."""

    name: str
    path: str
    size_bytes: int  # without the files that the next old version has, too
    fingerprint: str
    replaced_at: float = math.inf  # Unix time; `delete_expired` sets it, when it has both clocks


def unrecorded(folder: Path, names: Iterable[str], recorded: Container[str]) -> list[Path]:
    """Return the old versions of these files whose paths are not `recorded`, the oldest first."""
    found = (path for name in names for path in versions_path(folder / name).glob("*"))
    return sorted(path for path in found if str(path) not in recorded and _date(path) is not None)


def describe(path: Path, *, is_just_moved: bool) -> OldVersion:
    """Return the record of a version. One that was written to after its date is never deleted. Raises OSError."""
    found, date = list(_files(path)), _date(path) or 0.0
    is_edited = not is_just_moved and any(int(status.st_mtime) > date for _, status in found)
    size_bytes = sum(status.st_size for _, status in found)
    return OldVersion(path.parent.name, str(path), size_bytes, "" if is_edited else _fingerprint(found))


def _date(path: Path) -> float | None:
    """Return the Unix time in the name of a version; None for another name."""
    with suppress(ValueError, OverflowError):
        return time.mktime(time.strptime(path.name[: len("2000-01-01T00-00-00")], VERSION_DATE))
    return None


def link_same_files(earlier: Path, later: Path) -> int:
    """Turn the files of an old version that an earlier one has, too, into hard links. Return the bytes that this frees;
    0 on a disk without hard links. The present version is never linked, because the user may edit it. Raises OSError."""
    freed_bytes, link = 0, later.with_name(".link")
    for name, status in list(_files(later)):
        with suppress(OSError):
            is_alike = stat.S_ISREG(status.st_mode) and (earlier / name).lstat().st_mode == status.st_mode
            if is_alike and filecmp.cmp(earlier / name, later / name, shallow=False):
                link.unlink(missing_ok=True)
                link.hardlink_to(earlier / name)
                link.replace(later / name)
                freed_bytes += status.st_size
    return freed_bytes


def delete_expired(versions: list[OldVersion], keep: int, trackers_seconds: float) -> set[str]:
    """Delete the versions whose time is over, except the last `keep` of each file. One that the user has changed stays,
    with its record. Return the paths that are gone, also of versions that the user has deleted."""
    earliest, latest = sorted((time.time(), trackers_seconds))  # either clock may be wrong
    ended: set[str] = set()
    counted: Counter[str] = Counter()
    for version in reversed(versions):
        path = Path(version.path)
        counted[version.name] += 1
        if version.replaced_at == math.inf:
            version.replaced_at = latest
        if counted[version.name] > keep and earliest - version.replaced_at > KEPT_SECONDS:
            with suppress(OSError):
                if _fingerprint(list(_files(path))) == version.fingerprint:
                    shutil.rmtree(path) if path.is_dir() else path.unlink()
                    path.parent.rmdir()  # if it is empty now
        if not os.path.lexists(path):
            ended.add(version.path)
    return ended


def _files(path: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the name and state of a file, or of all files and links in a folder. Raises OSError."""
    if not path.is_dir():
        yield "", path.lstat()
        return
    for folder, _, names in os.walk(path, onerror=_raise):
        for name in names:
            yield os.path.relpath(os.path.join(folder, name), path), os.lstat(os.path.join(folder, name))


def _raise(error: OSError) -> None:
    raise error


def _fingerprint(files: list[tuple[str, os.stat_result]]) -> str:
    seen = sorted((name, status.st_size, status.st_mtime_ns, status.st_ino) for name, status in files)
    return hashlib.sha256(repr(seen).encode("utf-8", "surrogateescape")).hexdigest()
