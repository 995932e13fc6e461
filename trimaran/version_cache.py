"""The version cache of a home: one read-only directory for each version that `cached_path` has returned.

    version-cache/lock
    version-cache/SHARE/staging/             The files of an unfinished download.
    version-cache/SHARE/N-MANIFEST/record    A `VersionRecord`.
    version-cache/SHARE/N-MANIFEST/files/    The content. Unchanged files are hard links to those of other versions.

SHARE has a hash of GROUP/NAME. Only the daemon adds a version, by renaming its complete and durable directory into
place. Any process may look one up or remove one, without a daemon. The modification time of a version's directory is
its last use. The lock makes checking that time and removing the version atomic.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from trimaran.reports import CachedVersion
from trimaran.system import locks

PROTECTED_SECONDS: Final = 86_400  # A version is never evicted this soon after a use.
CACHE_DIRECTORY: Final = "version-cache"
SHARE_PREFIX: Final = "share-"
FILES: Final = "files"
RECORD: Final = "record"
WITHDRAWN: Final = "withdrawn"  # A marker beside the record. Only a pinned call returns such a version.
STAGING: Final = "staging"
BUILDING: Final = "building"  # A version's directory before it is complete.
# The cache may be a link to a directory that has other content, which must never be deleted.
_ANY_SHARE: Final = SHARE_PREFIX + "[0-9a-f]" * 32


class CachedFile(Struct, frozen=True, array_like=True, gc=False):
    """A file as it was written. If its size or time differs now, it was modified despite its mode."""

    path: str
    file_hash: bytes
    executable: bool
    size_bytes: int
    mtime_ns: int
    inode: int


class VersionRecord(Struct, frozen=True):
    group: str
    group_id: int
    name: str
    share_id: int
    version: int
    version_id: int
    manifest_id: str
    size_bytes: int
    # The files whose chunk lists the home keeps, so that later versions can reuse them.
    chunked_hashes: list[bytes]
    encoded_files: bytes  # Listings do not need `files`, so it is decoded separately.

    def files(self) -> list[CachedFile]:
        return msgspec.msgpack.decode(self.encoded_files, type=list[CachedFile])


class StoredVersion(NamedTuple):
    directory: Path
    used_at: float  # Unix time.
    record: VersionRecord

    def report(self) -> CachedVersion:
        return CachedVersion(
            group=self.record.group,
            name=self.record.name,
            version=self.record.version,
            path=str(self.directory / FILES),
            size_bytes=self.record.size_bytes,
            used_at=f"{datetime.fromtimestamp(self.used_at, UTC):%Y-%m-%dT%H:%M:%SZ}",
        )


class VersionCache:
    """Finds and removes cached versions. All methods block, and may raise `OSError`."""

    def __init__(self, home: Path) -> None:
        self._root = home / CACHE_DIRECTORY

    def share_directory(self, group: str, name: str) -> Path:
        digest = hashlib.sha256(os.fsencode(f"{group}/{name}")).hexdigest()
        return self._root / f"{SHARE_PREFIX}{digest[:32]}"

    def version_directory(self, group: str, name: str, number: int, manifest_id: str) -> Path:
        return self.share_directory(group, name) / f"{number}-{manifest_id[:32]}"

    def find(self, group: str, name: str, number: int | None) -> StoredVersion | None:
        """Return a complete version, and mark it as used. None selects the highest that is not known to be withdrawn."""
        directories = self.share_directory(group, name).glob(f"{number or '[0-9]*'}-*")
        for directory in sorted(directories, key=lambda path: -int(path.name.partition("-")[0])):
            if (number or not (directory / WITHDRAWN).exists()) and (version := self.use(directory)):
                return version
        return None

    def use(self, directory: Path) -> StoredVersion | None:
        """Mark a version as used, and return it. None if it is not cached, or if a file is missing or has another size."""
        # The cache may be missing, or read-only as in a container image. Images do not preserve times either.
        with suppress(OSError), self._locked(is_shared=True):
            os.utime(directory)
        with suppress(FileNotFoundError, msgspec.DecodeError):
            version, root = _load(directory), str(directory / FILES)
            if all(
                os.lstat(f"{root}/{file.path}").st_size == file.size_bytes for file in version.record.files()
            ):
                return version
        return None

    def set_withdrawn(self, directory: Path, *, is_withdrawn: bool) -> None:
        """Set whether unpinned calls must not fall back to a version. This does not count as a use."""
        marker = directory / WITHDRAWN
        if marker.exists() == is_withdrawn:
            return
        with suppress(FileNotFoundError), self._locked():
            used_at = directory.stat().st_mtime
            if is_withdrawn:
                marker.touch()
            else:
                marker.unlink()
            os.utime(directory, (used_at, used_at))

    def versions(self, share: Path | None = None) -> list[StoredVersion]:
        """Return all versions, or those in one share's directory, least recently used first."""
        found = []
        for path in self._root.glob(f"{share.name if share else _ANY_SHARE}/[0-9]*/{RECORD}"):
            with suppress(FileNotFoundError, msgspec.DecodeError):
                found.append(_load(path.parent))
        return sorted(found, key=lambda version: version.used_at)

    def evict(self, budget_bytes: int) -> None:
        """Remove the least recently used versions until the others fit the budget, or are all protected."""
        versions = self.versions()
        if sum(version.record.size_bytes for version in versions) > budget_bytes:
            links = Counter(
                (file.inode, file.size_bytes) for version in versions for file in version.record.files()
            )
            for version in versions:
                if sum(size_bytes for _, size_bytes in links) <= budget_bytes:
                    break
                if self._retire(version.directory, PROTECTED_SECONDS):
                    links -= Counter((file.inode, file.size_bytes) for file in version.record.files())
        for unfinished in (
            *self._root.glob(f"{_ANY_SHARE}/{STAGING}"),
            *self._root.glob(f"{_ANY_SHARE}/{BUILDING}"),
        ):
            self._retire(unfinished, PROTECTED_SECONDS)
        self._delete_retired()

    def clear(self, *, in_use: bool) -> list[StoredVersion]:
        """Remove the unprotected versions, or with `in_use` all of them, and return them."""
        versions = self.versions()
        for directory in list(self._root.glob(f"{_ANY_SHARE}/*/")):
            self._retire(directory, None if in_use else PROTECTED_SECONDS)
        self._delete_retired()
        return [version for version in versions if not version.directory.exists()]

    def _retire(self, directory: Path, unused_seconds: float | None) -> bool:
        """Rename a directory for deletion, unless it was used within `unused_seconds`. Return whether it is gone."""
        with suppress(FileNotFoundError), self._locked():
            if unused_seconds is not None and time.time() - directory.stat().st_mtime < unused_seconds:
                return False
            directory.rename(directory.with_name(f"retired-{uuid.uuid4().hex}"))
        return True

    def _delete_retired(self) -> None:
        for directory in list(self._root.glob(f"{_ANY_SHARE}/retired-*")):
            remove_read_only(directory)

    @contextmanager
    def _locked(self, *, is_shared: bool = False) -> Iterator[None]:
        with (self._root / "lock").open("a+b") as lock:
            locks.lock(lock.fileno(), is_shared=is_shared)
            yield


def _load(directory: Path) -> StoredVersion:
    record = msgspec.msgpack.decode((directory / RECORD).read_bytes(), type=VersionRecord)
    return StoredVersion(directory, directory.stat().st_mtime, record)


def remove_read_only(directory: Path) -> None:
    """Delete a tree with read-only directories. It may be missing, or be deleted by another process meanwhile."""
    with suppress(FileNotFoundError):
        for parent, _, _ in os.walk(directory):
            Path(parent).chmod(0o700)
        shutil.rmtree(directory)
