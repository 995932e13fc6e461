"""The version cache: one read-only directory for each version that `cached_path` has returned. It has no keys.

    CACHE/.trimaran-cache             The marker. Its owner writes the cache, and its readers may read new shares.
    CACHE/.trimaran-cache-format      The format number. A cache without this file has format 1.
    CACHE/lock                        Makes checking the last use of a version and removing it atomic.
    CACHE/SHARE/lock                  Held by the daemon that downloads a version of this share.
    CACHE/SHARE/staging-ID/           The files of an unfinished download.
    CACHE/SHARE/N-ID/files/           The content.
    CACHE/SHARE/N-ID/record           A `VersionRecord`. It is named `partial-record` while only a part is cached.
    CACHE/SHARE/N-ID/manifest/        The manifest and the chunk lists, with which any home can serve the version.
    CACHE/SHARE/N-ID/protected        Its time is that of the last pinned request, or of one through `cache path`.
    CACHE/SHARE/N-ID/MARK             An empty file for each mark.
    CACHE/SHARE/N-ID.lock             Locked by the programs that use the content; see `version_locks`.
    HOME/cache-marks/SHARE-N-ID/      The marks of a version, if they differ and the home cannot write the cache.

SHARE has a hash of GROUP/NAME, and each ID also depends on the cluster and the group's id. Only a daemon adds files
(`peer/cache/`). It writes the record last, so a file that no record lists does not count. Any process may look a version
up or remove it.

A version with the same content as a cached one, such as a rollback, has only a record and a manifest. Its *content
directory* is the `N-ID` of the other version, and that of any other version is its own. Versions are evicted together
with their content directory, whose modification time is their last use.

A *mark* records what a daemon has learned about a version, for lookups that ask no daemon: `REVOKED`, `NO_FALLBACK`, and
one for each tag that names the version. Marks take no space, so that a rollback works on a full disk.

A cluster is identified by the pin of its CA, which an access key contains too.
"""

from __future__ import annotations

import fnmatch
import hashlib
import math
import os
import re
import shutil
import stat
import sys
import time
import uuid
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from trimaran import version_locks
from trimaran.chunks import chunk_file
from trimaran.errors import ConflictError, DeniedError
from trimaran.reports import CachedVersion
from trimaran.stored_format import StoredFormat
from trimaran.system import locks
from trimaran.system.durable_files import sync_folder, write_durably
from trimaran.system.entries import link_status, scan_folder
from trimaran.system.files import (
    create_file,
    disk_usage_bytes,
    file_status,
    open_for_update,
    open_regular_file,
)
from trimaran.system.ownership import is_owned_by_user, is_trusted, reject_planted_path
from trimaran.values import exact_pattern, split_version
from trimaran.version_locks import RECENT_VERSIONS

PROTECTED_SECONDS: Final = 86_400  # Only a full disk evicts a version this soon after a use.
MARKER_RENEWAL_SECONDS: Final = 60.0  # Repeated hits write the `PROTECTED` marker at most this often.
CACHE_DIRECTORY: Final = "version-cache"  # The default cache, in the home.
CACHE_MARKER: Final = ".trimaran-cache"
FORMAT_FILE: Final = ".trimaran-cache-format"
SHARE_PREFIX: Final = "share-"
LOCK: Final = "lock"
FILES: Final = "files"
MANIFEST: Final = "manifest"
RECORD: Final = "record"
PARTIAL_RECORD: Final = "partial-record"
PROTECTED: Final = "protected"
HOME_MARKS: Final = "cache-marks"
REVOKED: Final = "revoked"  # It was withdrawn or deleted, or its group was replaced. No lookup returns it.
# It may have been withdrawn, or its share has another name now. Only a pinned lookup returns it.
NO_FALLBACK: Final = "withdrawn"
_TAG_PREFIX: Final = "tag-"
# The pin in the records of release 1.0. Such a version belongs to the home in which the cache is.
UNKNOWN_PIN: Final = ""
# The cache may be a directory that has other content, which must never be deleted.
_ANY_SHARE: Final = SHARE_PREFIX + "[0-9a-f]" * 32


def _read_format_number(root: Path) -> int:
    """Other users may be able to add files to the cache's directory, so a file of theirs is ignored."""
    try:
        with open_regular_file((root / FORMAT_FILE).as_posix(), follows_links=False) as descriptor:
            status = file_status(descriptor)
            is_genuine = status.st_uid == root.stat().st_uid or is_trusted(status, root)
            return int(os.read(descriptor, 32)) if is_genuine else 1
    except OSError, ValueError:
        return 1


# A cache may be read-only, as in an image, so it is never migrated: a release reads all earlier formats.
CACHE_FORMAT: Final = StoredFormat(
    description="cache", error_code="cache-format", oldest=1, current=1, read_number=_read_format_number
)


class CachedFile(Struct, frozen=True, array_like=True, gc=False):
    """A file as it was written. If its size or time differs now, it was modified or copied."""

    path: str
    file_hash: bytes
    executable: bool
    size_bytes: int
    mtime_ns: int
    inode: int  # Unused, but the stored arrays have this slot.


class VersionRecord(Struct, frozen=True):
    group: str
    group_id: int
    name: str
    share_id: int
    version: int
    version_id: int
    manifest_id: str
    size_bytes: int  # Of the cached files.
    chunked_hashes: list[bytes]  # The cached files that have chunk lists.
    encoded_files: bytes  # Listings do not need `files`, so it is decoded separately.
    ca_pin: str = UNKNOWN_PIN
    shared_by: str = ""
    # The patterns of each call that has asked for a part. It is empty if the version is whole.
    selections: list[tuple[str, ...]] = []
    # The name of the content directory, if it is another version's.
    content_name: Annotated[str, msgspec.Meta(pattern=r"^([0-9]+-[0-9a-f]+)?\Z")] = ""

    def files(self) -> list[CachedFile]:
        return msgspec.msgpack.decode(self.encoded_files, type=list[CachedFile])

    def covers(self, patterns: Sequence[str]) -> bool:
        """Whether all files that match the patterns are known to be cached. No patterns mean the whole version."""
        if not self.selections or tuple(patterns) in self.selections:
            return True
        folders = tuple(f"{first}/" for first, *others in self.selections if first[:1] == "/" and not others)
        return bool(patterns) and all(f"{pattern}/".startswith(folders) for pattern in patterns)

    def save(self, directory: Path) -> None:
        """Write the record durably into a version's directory. Raises OSError."""
        path = directory / (PARTIAL_RECORD if self.selections else RECORD)
        write_durably(path, msgspec.msgpack.encode(self))
        with suppress(PermissionError):  # Some file systems do not support modes.
            path.chmod(0o644)  # Only the share's directory restricts access, and not the umask.
        if not self.selections:
            (directory / PARTIAL_RECORD).unlink(missing_ok=True)


class StoredVersion(NamedTuple):
    directory: Path
    used_at: float  # Unix time.
    record: VersionRecord
    signature: tuple[int, int]  # The size and the time of the record's file.

    @property
    def content_directory(self) -> Path:
        return _content_directory(self.directory, self.record)

    @property
    def files_root(self) -> Path:
        """The directory that `cached_path` returns."""
        return self.content_directory / FILES

    def report(self) -> CachedVersion:
        return CachedVersion(
            group=self.record.group,
            name=self.record.name,
            version=self.record.version,
            path=self.files_root.as_posix(),
            size_bytes=self.record.size_bytes,
            used_at=f"{datetime.fromtimestamp(self.used_at, UTC):%Y-%m-%dT%H:%M:%SZ}",
            is_partial=bool(self.record.selections),
        )

    def intact_files(self, files: Sequence[CachedFile] | None = None) -> list[CachedFile]:
        """Return the files, by default of all, that still have their content, with their current times. Raises OSError.

        A file is hashed only if its time has changed, which copying the cache into an image may do too.
        """
        intact, root = [], self.files_root.as_posix()
        for file in self.record.files() if files is None else files:
            with suppress(FileNotFoundError, NotADirectoryError):
                status = link_status(f"{root}/{file.path}")
                if status.st_size != file.size_bytes or not stat.S_ISREG(status.st_mode):
                    continue
                if status.st_mtime_ns == file.mtime_ns:
                    intact.append(file)
                elif _file_hash(f"{root}/{file.path}", file.size_bytes, status.st_ctime_ns) == file.file_hash:
                    intact.append(replace(file, mtime_ns=status.st_mtime_ns))
        return intact


def _content_directory(directory: Path, record: VersionRecord) -> Path:
    return directory.with_name(record.content_name) if record.content_name else directory


@lru_cache(maxsize=4)  # A data loader asks for one file of the same version after another.
def _files_by_pattern(encoded_files: bytes) -> dict[str, CachedFile]:
    files = msgspec.msgpack.decode(encoded_files, type=list[CachedFile])
    return {exact_pattern(file.path): file for file in files}


@lru_cache(maxsize=4096)  # A read-only cache cannot record the result.
def _file_hash(path: str, size_bytes: int, _changed_at_ns: int) -> bytes:
    with Path(path).open("rb") as file:
        return chunk_file(file, size_bytes).file_hash


class VersionCache:
    """Finds and removes the versions in the directory `root`. All methods block, and may raise `OSError`.

    Lookups see only the versions of the cluster with one of these `pins`, or with None those of any cluster. Removal
    applies to all clusters. `home` has the marks that cannot be written into the cache.
    """

    def __init__(self, root: Path, pins: Collection[str] | None = None, home: Path | None = None) -> None:
        self.root = root
        self._pins = pins
        self._home = home

    def share_directory(self, group: str, name: str) -> Path:
        return self.root / f"{SHARE_PREFIX}{short_digest(group, name)}"

    # --- Lookups ---

    def find(self, group: str, typed: str, patterns: Sequence[str] = ()) -> StoredVersion | None:
        """Return the first of `versions_named` that is not revoked, and passes `use`."""
        for version in self.versions_named(group, typed):
            if REVOKED not in self.marks(version) and self.use(version, patterns):
                return version
        return None

    def versions_named(self, group: str, typed: str) -> list[StoredVersion]:
        """Return the versions that NAME, NAME@N, NAME@HASH or NAME@TAG may stand for, highest first.

        Without `pins`, this raises `ConflictError` if several clusters or groups have a share with this name.
        """
        name, number = split_version(typed)
        if number is not None:
            # Only a caller without a cluster has to read the records of the other versions.
            found = self._of_share(group, name, number=None if self._pins is None else number)
            return [version for version in found if version.record.version == number]
        name, manifest_id = split_hash(typed)
        if manifest_id and (found := self._of_share(group, name, manifest_id=manifest_id)):
            return found
        name, _, tag = typed.rpartition("@")
        found = self._of_share(group, name) if name else []
        if tagged := [version for version in found if tag_mark(tag) in self.marks(version)]:
            return [version for version in tagged if NO_FALLBACK not in self.marks(version)]
        return [version for version in self._of_share(group, typed) if NO_FALLBACK not in self.marks(version)]

    def _of_share(
        self, group: str, name: str, *, number: int | None = None, manifest_id: str = ""
    ) -> list[StoredVersion]:
        versions = self.versions(self.share_directory(group, name), number=number, manifest_id=manifest_id)
        if self._pins is None and not manifest_id:
            self._reject_if_ambiguous([version.record for version in versions])
        return sorted(versions, key=lambda version: -version.record.version)

    def _reject_if_ambiguous(self, records: Sequence[VersionRecord]) -> None:
        pins = {record.ca_pin for record in records} - {UNKNOWN_PIN}
        if len(pins) > 1 or len({record.group_id for record in records}) > 1:
            raise ConflictError(
                f"The cache {self.root} has {records[0].group}/{records[0].name} of several clusters.",
                code="other-cluster",
                hint="Set TRIMARAN_KEY to an access key of the right one, or give each cluster its own cache.",
            )

    def use(self, version: StoredVersion, patterns: Sequence[str] = ()) -> bool:
        """Mark a version as used, and return whether it has the selected files, and all its files are intact.

        If each pattern names one file, only those files are examined.
        """
        if not version.record.covers(patterns):
            return False
        # The cache may be read-only, as in a container image.
        with suppress(OSError), self._locked_if_possible(is_shared=True):
            for directory in {version.content_directory, version.directory}:
                os.utime(directory)
        if patterns:
            files = _files_by_pattern(version.record.encoded_files)
            if all(pattern in files for pattern in patterns):
                return len(version.intact_files([files[pattern] for pattern in patterns])) == len(patterns)
        recorded, intact = version.record.files(), version.intact_files()
        if len(intact) < len(recorded):
            return False
        if intact != recorded:
            with suppress(OSError):
                # A daemon may have added files meanwhile.
                if _record_file(version.directory)[1] == version.signature:
                    replace(version.record, encoded_files=msgspec.msgpack.encode(intact)).save(
                        version.directory
                    )
        return True

    def versions(
        self,
        share: Path | None = None,
        *,
        number: int | None = None,
        manifest_id: str = "",
        known: Mapping[Path, StoredVersion] | None = None,
    ) -> list[StoredVersion]:
        """Return the versions, or those in one share's directory, least recently used first.

        The records in `known`, by directory, are read again only if they have changed.
        """
        found = []
        for directory in self._subdirectories(share, f"{number or '[0-9]*'}-*"):
            if manifest_id and _has_other_manifest(directory, manifest_id):
                continue
            # One unreadable version must not hide all others.
            with suppress(FileNotFoundError if share else OSError, msgspec.DecodeError):
                version = _load(directory, (known or {}).get(directory))
                record = version.record
                # A user who may write to the root can swap the directories of two shares.
                is_in_place = directory.parent == self.share_directory(record.group, record.name)
                is_of_cluster = self._pins is None or record.ca_pin in self._pins
                if is_in_place and is_of_cluster and manifest_id in ("", record.manifest_id):
                    found.append(version)
        return sorted(found, key=lambda version: version.used_at)

    def _subdirectories(self, share: Path | None, pattern: str) -> Iterator[Path]:
        """Yield the matching directories of one share or of all. Raises `TrimaranError` for what may be planted.

        It also does for a cache of a later format, so that nothing in it is misread or removed.
        """
        try:
            root_status = self.root.stat()
        except FileNotFoundError, NotADirectoryError:
            return
        # This is checked each time, because a directory in /tmp may disappear, and another user may then create it.
        reject_planted_path(self.root)
        CACHE_FORMAT.check(self.root)
        for entry in (self.root / CACHE_MARKER, *([share] if share else self.root.glob(_ANY_SHARE))):
            try:
                status = link_status(entry)
            except FileNotFoundError, NotADirectoryError:
                continue
            if status.st_uid != root_status.st_uid and not is_trusted(status, self.root):
                if entry.name != CACHE_MARKER and share is None:
                    continue
                raise DeniedError(
                    f"{entry} belongs neither to you nor to the owner of the cache, so it is not safe to use.",
                    code="foreign-folder",
                    hint="Set TRIMARAN_CACHE_DIR to a directory that belongs to the user who fills it.",
                )
            if stat.S_ISDIR(status.st_mode):
                names = []
                with suppress(FileNotFoundError if share else OSError), scan_folder(entry) as found:
                    names = [child.name for child in found if child.is_dir(follow_symlinks=False)]
                yield from (entry / name for name in fnmatch.filter(names, pattern))

    def protect(self, content_directory: Path) -> None:
        """Keep a full disk from evicting a version for a day, if this user writes the cache. Never raises."""
        with suppress(OSError):
            is_due = _seconds_since_protection(content_directory) > MARKER_RENEWAL_SECONDS
            if is_due and is_owned_by_user(content_directory.stat(), content_directory):
                with self._locked_if_possible(is_shared=True):
                    (content_directory / PROTECTED).unlink(missing_ok=True)
                    create_file(content_directory / PROTECTED, 0o644).close()

    def lock_for_program(self, content_directory: Path, path: Path) -> Path:
        """Keep a version from being evicted while this program uses it, and return its `path`. Never raises.

        Nothing is locked if the file system has no locks, in which case nothing is evicted either.
        """
        with suppress(OSError):
            with suppress(FileNotFoundError):
                return version_locks.acquire(content_directory, path)
            with self._locked_if_possible(is_shared=True):  # The releases up to 1.2 create no lock file.
                if is_owned_by_user(content_directory.stat(), content_directory):
                    version_locks.create_lock_file(content_directory)
                return version_locks.acquire(content_directory, path)
        return path

    def unfinished_bytes(self) -> int:
        """Return the disk space that unfinished downloads take."""
        used_bytes = 0
        for staging in self._subdirectories(None, "staging-*"):
            # The download may be running.
            with suppress(FileNotFoundError), scan_folder(staging) as entries:
                for entry in entries:
                    with suppress(FileNotFoundError):
                        used_bytes += disk_usage_bytes(staging / entry.name)
        return used_bytes

    # --- Marks ---

    def marks(self, version: StoredVersion) -> set[str]:
        """Return the marks of a version. The home's tags replace those in the cache, and its other marks add to them."""
        in_cache = _marks_in(version.directory) or set()
        in_home = _marks_in(self._home_marks(self._home, version)) if self._home else None
        return in_cache if in_home is None else in_home | (in_cache & {REVOKED, NO_FALLBACK})

    def set_marks(self, version: StoredVersion, marks: Set[str]) -> None:
        """Replace the marks of a version, in the home if the cache cannot be written. This is no use of the version."""
        in_home = self._home_marks(self._home, version) if self._home else None
        try:
            if _marks_in(version.directory) != marks:
                with self._locked_if_possible():
                    used_at = version.directory.stat().st_mtime
                    _write_marks(version.directory, marks)
                    os.utime(version.directory, (used_at, used_at))
        except FileNotFoundError:
            pass  # The version was evicted.
        except OSError:
            if in_home is None:
                raise
            in_home.mkdir(parents=True, exist_ok=True)
            _write_marks(in_home, marks)
            return
        if in_home is not None:
            remove_read_only(in_home)

    @staticmethod
    def _home_marks(home: Path, version: StoredVersion) -> Path:
        return home.joinpath(HOME_MARKS, "-".join(version.directory.parts[-2:]))

    # --- Removal ---

    def evict(self, budget_bytes: int) -> None:
        """Remove the least recently used versions until the others fit the budget, or are all in use or from the last day."""
        versions = self._one_for_each_content()
        excess_bytes = sum(version.record.size_bytes for version in versions) - budget_bytes
        self._remove(list(filter(_is_expired, versions)), excess_bytes)

    def free_space(self, lacking_bytes: int) -> bool:
        """Remove the least recently used versions until this much is freed, and return whether anything was removed.

        A version stays if a program has locked it, or if `protect` was called for it in the last day. The `RECENT_VERSIONS`
        of each share go last, and only after a day without a use. If the others are too small in total, they all stay.
        """
        older, recent, counts = [], [], Counter[Path]()
        for version in reversed(self._one_for_each_content()):
            counts[version.directory.parent] += 1
            if counts[version.directory.parent] <= RECENT_VERSIONS:
                recent.append(version)
            elif _seconds_since_protection(version.content_directory) >= PROTECTED_SECONDS:
                older.append(version)
        candidates = [*reversed(older), *filter(_is_expired, reversed(recent))]
        candidates = [
            version for version in candidates if not version_locks.is_in_use(version.content_directory)
        ]
        is_enough = sum(version.record.size_bytes for version in candidates) >= lacking_bytes
        return self._remove(candidates, lacking_bytes if is_enough else 0)

    def remove_unused(self, versions: Sequence[StoredVersion]) -> None:
        """Remove those of the versions that no program has used since they were listed, with all that share their files."""
        self._remove(versions, sys.maxsize)

    def _one_for_each_content(self) -> list[StoredVersion]:
        """Return the largest version of each content directory, for all clusters, least recently used first."""
        by_size = sorted(VersionCache(self.root).versions(), key=lambda version: version.record.size_bytes)
        largest = {version.content_directory: version for version in by_size}
        return sorted(largest.values(), key=lambda version: version.used_at)

    def _remove(self, candidates: Sequence[StoredVersion], size_bytes: int) -> bool:
        """Remove the first candidates of this total size, and abandoned directories. Return whether there were any."""
        for version in candidates:
            if size_bytes > 0 and self._retire(version.content_directory, version.used_at):
                size_bytes -= version.record.size_bytes
        versions = VersionCache(self.root).versions()
        needed = {path for version in versions for path in (version.directory, version.content_directory)}
        for directory in set(self._subdirectories(None, "*")) - needed:
            self._retire(directory, time.time() - PROTECTED_SECONDS)
        return self._delete_retired()

    def clear(self, *, in_use: bool) -> list[StoredVersion]:
        """Remove the versions that are `is_unused`, or with `in_use` all of them, and return them."""
        versions = VersionCache(self.root).versions()
        # A use of one version does not touch the directories of the others that have its content.
        spared = {version.directory for version in versions if not (in_use or is_unused(version))}
        for directory in set(self._subdirectories(None, "*")) - spared:
            self._retire(directory, math.inf if in_use else time.time() - PROTECTED_SECONDS)
        self._delete_retired()
        return [
            version
            for version in versions
            if not (version.directory.exists() and version.content_directory.exists())
        ]

    def _retire(self, directory: Path, used_until: float) -> bool:
        """Rename a directory for deletion, and return whether it is gone.

        It stays if it was used after this Unix time, or if a program has locked it. Infinity overrides both.
        """
        with (
            self._locked(),
            version_locks.locked_if_unused(directory) as is_free,
            suppress(FileNotFoundError),
        ):
            if directory.stat().st_mtime > used_until or not (is_free or used_until == math.inf):
                return False
            directory.rename(directory.with_name(f"retired-{uuid.uuid4().hex}"))
            with suppress(OSError):
                version_locks.lock_file(directory).unlink()
        return True

    def _delete_retired(self) -> bool:
        """Delete the retired directories, and return whether any is gone."""
        has_deleted = False
        for directory in list(self._subdirectories(None, "retired-*")):
            with suppress(
                OSError
            ):  # NFS cannot delete a file that a program has open. A later call tries again.
                remove_read_only(directory)
                has_deleted = True
        return has_deleted

    @contextmanager
    def _locked_if_possible(self, *, is_shared: bool = False) -> Iterator[None]:
        """Hold the lock for a change that is better made without it than not at all."""
        with ExitStack() as stack:
            with suppress(OSError):
                stack.enter_context(self._locked(is_shared=is_shared))
            yield

    @contextmanager
    def _locked(self, *, is_shared: bool = False) -> Iterator[None]:
        """Hold the cache's lock. Raises `TimeoutError` if its holder is frozen."""
        creates = not is_shared and is_owned_by_user(
            self.root.stat(), self.root
        )  # Root must not lock the owner out.
        with open(open_for_update(self.root / LOCK, creates=creates, follows_links=False), "rb") as file:
            version_locks.wait_for_lock(file.fileno(), self.root / LOCK, is_shared=is_shared)
            try:
                yield
            finally:
                locks.unlock(file.fileno())  # Another thread may have forked meanwhile.


def split_hash(typed: str) -> tuple[str, str]:
    """Split NAME@HASH into the name and the manifest id. The id is empty for any other text."""
    match = re.fullmatch(r"(.+)@([0-9a-f]{64})", typed)
    return (match[1], match[2]) if match else (typed, "")


def is_pinned(typed: str) -> bool:
    """Whether a name always stands for the same content, as NAME@N and NAME@HASH do."""
    return split_version(typed)[1] is not None or bool(split_hash(typed)[1])


def tag_mark(tag: str) -> str:
    """Return the mark of a tag. It is a digest, because some file systems ignore case."""
    return f"{_TAG_PREFIX}{short_digest(tag)}"


def _marks_in(directory: Path) -> set[str] | None:
    """Return the marks in a directory, or None if it cannot be listed."""
    try:
        with scan_folder(directory) as entries:
            names = [entry.name for entry in entries]
    except OSError:
        return None
    return {name for name in names if name in (REVOKED, NO_FALLBACK) or name.startswith(_TAG_PREFIX)}


def _write_marks(directory: Path, marks: Set[str]) -> None:
    if (before := _marks_in(directory) or set()) == marks:
        return
    for mark in marks - before:
        with suppress(FileExistsError):
            create_file(directory / mark, 0o644).close()
    for mark in before - marks:
        (directory / mark).unlink(missing_ok=True)
    sync_folder(directory)


def _has_other_manifest(directory: Path, manifest_id: str) -> bool:
    """Rule a version out without reading its record, which may be large. Release 1.0 has stored no manifests."""
    return not os.path.exists(f"{directory}/{MANIFEST}/{manifest_id}") and os.path.exists(
        f"{directory}/{MANIFEST}"
    )


def is_unused(version: StoredVersion) -> bool:
    """Whether a version was not requested in the last day, and no running program has locked it. Raises OSError."""
    return _is_expired(version) and not version_locks.is_in_use(version.content_directory)


def _is_expired(version: StoredVersion) -> bool:
    return time.time() - version.used_at >= PROTECTED_SECONDS


def _seconds_since_protection(content_directory: Path) -> float:
    try:
        return time.time() - link_status(content_directory / PROTECTED).st_mtime
    except FileNotFoundError:
        return math.inf


def short_digest(*parts: object) -> str:
    """Return 32 hexadecimal digits that depend on all parts, for the name of a directory."""
    return hashlib.sha256(os.fsencode("/".join(map(str, parts)))).hexdigest()[:32]


def _record_file(directory: Path) -> tuple[Path, tuple[int, int]]:
    """Return the path and the signature of a version's record. Raises FileNotFoundError."""
    # A daemon that completes the version writes the one name before it deletes the other, so this order misses neither.
    for name in (RECORD, PARTIAL_RECORD, RECORD):
        with suppress(FileNotFoundError):
            status = (directory / name).stat()
            return directory / name, (status.st_size, status.st_mtime_ns)
    raise FileNotFoundError(directory / RECORD)


def _load(directory: Path, known: StoredVersion | None) -> StoredVersion:
    path, signature = _record_file(directory)
    record = (
        known.record if known is not None and known.signature == signature else _read_record(path, signature)
    )
    return StoredVersion(directory, _content_directory(directory, record).stat().st_mtime, record, signature)


@lru_cache(
    maxsize=8
)  # The record of a million files has about 100 MB, which is too much to read at each hit.
def _read_record(path: Path, _signature: tuple[int, int]) -> VersionRecord:
    return msgspec.msgpack.decode(path.read_bytes(), type=VersionRecord)


def remove_read_only(directory: Path) -> None:
    """Delete a tree with read-only directories. It may be missing, or be deleted by another process meanwhile."""
    with suppress(FileNotFoundError):
        for parent, _, _ in os.walk(directory):
            Path(parent).chmod(0o700)
        shutil.rmtree(directory)
