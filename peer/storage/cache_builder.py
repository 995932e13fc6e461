"""Builds the directory of one version in the version cache; see `trimaran/version_cache.py` for the layout."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster.api.types import FileView
from peer.manifest import FileEntry, Manifest
from trimaran.chunks import SMALL_BYTES_MAX
from trimaran.system.durable_files import sync_folder, sync_to_drive, write_durably
from trimaran.system.entries import Tree
from trimaran.system.ownership import reject_foreign_owner
from trimaran.version_cache import (
    BUILDING,
    FILES,
    RECORD,
    CachedFile,
    StoredVersion,
    VersionRecord,
    remove_read_only,
)


def unmodified_files(version: StoredVersion) -> Iterator[tuple[CachedFile, Path]]:
    """Yield the files of a cached version that nobody has changed, each with its path. Blocks."""
    for file in version.record.files():
        path = version.directory / FILES / file.path
        with suppress(OSError):
            status = path.lstat()
            if (status.st_size, status.st_mtime_ns) == (file.size_bytes, file.mtime_ns):
                yield file, path


class CacheBuilder:
    """Call `begin`, download the files that it returns, and call `finish`. Both block, and raise `OSError`.

    Only one builder at a time may work on a share.
    """

    def __init__(self, version: FileView, group_id: int, manifest: Manifest, directory: Path) -> None:
        self._version = version
        self._group_id = group_id
        self._manifest = manifest
        self._directory = directory
        self._building = directory.with_name(BUILDING)
        self._root = self._building / FILES
        self._missing: dict[int, bytes] = {}

    def begin(self, others: Iterable[StoredVersion]) -> dict[int, bytes]:
        """Link the files that other versions have, and return the hashes of the rest by their number in the manifest."""
        # The cache may be a link to a disk that other users can read.
        self._directory.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        reject_foreign_owner(self._directory.parent)
        remove_read_only(self._building)
        self._root.mkdir(parents=True)
        known = {
            (file.file_hash, file.size_bytes, file.executable): path
            for version in others
            for file, path in unmodified_files(version)
        }
        for number, entry in enumerate(self._manifest.files):
            if source := known.get((entry.file_hash, entry.size_bytes, entry.executable)):
                with suppress(FileNotFoundError):  # The other version was just removed.
                    self._add(entry, source, may_link=True)
                    continue
            self._missing[number] = entry.file_hash
        return self._missing

    def finish(self, staging: Path) -> None:
        """Add the durable files in `staging`, which are named by hash, and move the version into place."""
        # Hard links share their mode, so content that is needed in both modes is copied once.
        added: dict[tuple[bytes, bool], Path] = {}
        for entry in self._manifest.files.pick(self._missing):
            if twin := added.get((entry.file_hash, entry.executable)):
                self._add(entry, twin, may_link=True)
            else:
                may_link = (entry.file_hash, not entry.executable) not in added
                self._add(entry, staging / entry.file_hash.hex(), may_link=may_link)
            added[entry.file_hash, entry.executable] = self._root / self._path_of(entry)
        # Links come last, and `Tree` follows none, so that nothing is written through one.
        with Tree(self._root) as tree:
            for folder in self._manifest.empty_folders:
                tree.at(f"{folder.path}/.", folder_mode=0o700)
            for link in self._manifest.links:
                tree.at(link.path, folder_mode=0o700).make_link(link.target)
        for parent, _, _ in os.walk(self._root):
            Path(parent).chmod(0o555)
            sync_folder(Path(parent))
        write_durably(self._building / RECORD, msgspec.msgpack.encode(self._record()))
        remove_read_only(self._directory)  # It exists if it is damaged.
        self._building.rename(self._directory)
        sync_folder(self._directory.parent)
        remove_read_only(staging)

    def _path_of(self, entry: FileEntry) -> str:
        return entry.path or self._version.name

    def _add(self, entry: FileEntry, source: Path, *, may_link: bool) -> None:
        target = self._root / self._path_of(entry)
        target.parent.mkdir(parents=True, exist_ok=True)
        if not (may_link and _try_to_link(source, target)):
            with source.open("rb") as old, target.open("xb") as new:
                shutil.copyfileobj(old, new)
                new.flush()
                sync_to_drive(new.fileno())
        target.chmod(0o555 if entry.executable else 0o444)

    def _record(self) -> VersionRecord:
        files = []
        for entry in self._manifest.files:
            path = self._path_of(entry)
            status = (self._root / path).lstat()
            files.append(
                CachedFile(
                    path,
                    entry.file_hash,
                    entry.executable,
                    entry.size_bytes,
                    status.st_mtime_ns,
                    status.st_ino,
                )
            )
        return VersionRecord(
            group=self._version.group,
            group_id=self._group_id,
            name=self._version.name,
            share_id=self._version.share_id,
            version=self._version.version,
            version_id=self._version.version_id,
            manifest_id=self._manifest.id,
            size_bytes=self._manifest.size_bytes,
            chunked_hashes=[file.file_hash for file in files if file.size_bytes > SMALL_BYTES_MAX],
            encoded_files=msgspec.msgpack.encode(files),
        )


def _try_to_link(source: Path, target: Path) -> bool:
    """Create a hard link. Some file systems have none, and all limit their number."""
    try:
        target.hardlink_to(source)
    except OSError:
        return False
    return True
