"""The old versions of files in a followed folder, in `FOLDER/.trimaran/versions/NAME/DATE`.

An old version stays for 30 days after it was replaced. Then the follower deletes it, if it still looks as it did when it
was moved there. A file that is the same in several old versions is stored once. All functions in this module block.
"""

from __future__ import annotations

import filecmp
import hashlib
import os
import shutil
import stat
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec import Struct, field

KEPT_SECONDS: Final = 30 * 86_400.0


class OldVersion(Struct):
    """Saved in the home: fields keep their names, and new ones need a default."""

    name: str
    path: str
    size_bytes: int  # without the files that the next old version has, too
    fingerprint: str
    replaced_at: float = field(default_factory=time.time)  # Unix time; if an earlier build saved none, now


def describe(name: str, path: Path) -> OldVersion:
    """Return the record of a version that was just moved to `path`. Raises OSError."""
    found = list(_files(path))
    return OldVersion(name, str(path), sum(status.st_size for _, status in found), _fingerprint(found))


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


def delete_expired(versions: list[OldVersion], keep: int) -> set[str]:
    """Delete the versions whose time is over, except the last `keep` of each file. One that the user has changed stays on
    the disk. Return the paths that need no record any more, also of versions that the user has deleted."""
    ended: set[str] = set()
    counted: Counter[str] = Counter()
    for version in reversed(versions):
        path = Path(version.path)
        counted[version.name] += 1
        if not os.path.lexists(path):
            ended.add(version.path)
        elif counted[version.name] > keep and time.time() - version.replaced_at > KEPT_SECONDS:
            ended.add(version.path)
            with suppress(OSError):
                if _fingerprint(list(_files(path))) == version.fingerprint:
                    shutil.rmtree(path) if path.is_dir() else path.unlink()
                    path.parent.rmdir()  # if it is empty now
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
