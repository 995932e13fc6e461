"""Writes the directories of the version cache. All functions block, and may raise `OSError`."""

from __future__ import annotations

import errno
import os
import shutil
import stat
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from cluster.api.types import FileView
from peer.errors import require_valid_name
from peer.home.records import GroupKey, Selection
from peer.manifest import Manifest
from peer.manifest_folder import ManifestFolder
from peer.paths import check_storable, parent_of, path_in_share, with_ancestors
from peer.storage.plan import Selector, TargetEntry, target_entries, without_unstorable
from peer.storage.rows import ContentLocation, FileStatus
from peer.storage.store import Store
from trimaran.chunks import SMALL_BYTES_MAX, ChunkList
from trimaran.errors import DeniedError, NotFoundError, usage_error
from trimaran.formatting import format_names
from trimaran.hints import command_line
from trimaran.system.durable_files import sync_folder, sync_to_drive, write_durably
from trimaran.system.entries import Tree, link_status, rename_over
from trimaran.system.file_systems import reflink
from trimaran.system.files import create_file, open_regular_file
from trimaran.system.ownership import (
    copy_readers,
    is_owned_by_user,
    make_own_folder,
    make_private_folder,
    reject_planted_path,
)
from trimaran.version_cache import (
    CACHE_FORMAT,
    CACHE_MARKER,
    FILES,
    FORMAT_FILE,
    LOCK,
    MANIFEST,
    RECORD,
    CachedFile,
    StoredVersion,
    VersionRecord,
    remove_read_only,
)
from trimaran.version_locks import create_lock_file

CHUNK_LISTS: Final = f"{MANIFEST}/chunk-lists"
_MARKER_TEXT: Final = (
    b"This directory is a cache of Trimaran. The users who may read this file may read new shares.\n"
)


def create_share_directory(share: Path) -> None:
    """Create the cache and the directory of a share, unless they exist. Raises `TrimaranError` if it is not writable."""
    root, marker = share.parent, share.parent / CACHE_MARKER
    try:
        make_private_folder(root, parents=True)
        reject_planted_path(root)  # Another user may have created it since the caller looked.
        with suppress(FileExistsError), create_file(marker) as file:
            file.write(_MARKER_TEXT)
        if not is_owned_by_user(link_status(marker), root):
            raise PermissionError(errno.EACCES, "it belongs to another user")
        CACHE_FORMAT.check(root)
        with suppress(FileExistsError), create_file(root / FORMAT_FILE, 0o644) as file:
            file.write(f"{CACHE_FORMAT.current}\n".encode())
        with suppress(FileExistsError):
            create_file(root / LOCK).close()
        if (mode := root.stat().st_mode) & 0o022:
            with suppress(OSError):  # Only its owner can keep the other writers from replacing a share.
                root.chmod(stat.S_IMODE(mode) | stat.S_ISVTX)
        is_new = not share.exists()
        make_own_folder(share)
        if is_new:
            copy_readers(marker, share)
        os.utime(share)  # This fails on a read-only file system.
    except (FileExistsError, NotADirectoryError) as error:
        raise usage_error(
            f"The cache {root} is not a directory.", "Check the setting `cache_dir`, or TRIMARAN_CACHE_DIR."
        ) from error
    except OSError as error:
        if error.errno not in (errno.EROFS, errno.EACCES, errno.EPERM):
            raise
        raise DeniedError(
            f"The cache {root} cannot be written: {error.strerror}. Nothing was downloaded.",
            code="cache-read-only",
            hint="Let its owner load this version, or set TRIMARAN_CACHE_DIR to a directory of your own.",
        ) from error


def locate_files(version: StoredVersion) -> dict[bytes, list[ContentLocation]]:
    """Return the files of a cached version as sources of a download, which verifies what it reads."""
    root = version.files_root
    return {
        file.file_hash: [ContentLocation(None, f"{root}/{file.path}", FileStatus.CHANGED, file.size_bytes)]
        for file in version.record.files()
    }


def find_same_content(manifest: Manifest, versions: Iterable[StoredVersion]) -> StoredVersion | None:
    """Return the most complete of the cached versions that have the content of a manifest, or None."""
    for version in sorted(versions, key=lambda version: -version.record.size_bytes):
        if version.record.selections or version.record.size_bytes == manifest.size_bytes:
            other = ManifestFolder(version.directory / MANIFEST).load(version.record.manifest_id)
            if other is not None and other.has_content_of(manifest) and version.files_root.is_dir():
                return version
    return None


def import_chunk_lists(store: Store, version: StoredVersion) -> None:
    """Add the chunk lists of a cached version to the home, in case another home has downloaded it."""
    record, chunks = version.record, store.index.chunks
    group = GroupKey(record.group, record.group_id)
    if missing := set(record.chunked_hashes) - chunks.hashes_with_chunk_lists(group, record.chunked_hashes):
        with suppress(FileNotFoundError, ValueError):  # A version that release 1.0 has stored has no lists.
            encoded = msgspec.msgpack.decode((version.directory / CHUNK_LISTS).read_bytes(), type=list[bytes])
            chunks.put_chunk_lists(
                group, [item for item in map(ChunkList, encoded) if item.file_hash in missing]
            )


def clone_into_staging(
    staging: Path, file_hashes: Iterable[bytes], sources: Mapping[bytes, Sequence[ContentLocation]]
) -> None:
    """Stage large files as reflinks of their sources, if the file system has reflinks. Otherwise they are copied later."""
    for file_hash in sources.keys() & file_hashes:
        source, target = sources[file_hash][0], staging / file_hash.hex()
        if (source.size_bytes or 0) > SMALL_BYTES_MAX and not target.exists():
            with suppress(OSError), open_regular_file(source.path, follows_links=False) as file:
                if not reflink(file, target):
                    target.unlink(missing_ok=True)
                    return


class CacheBuilder:
    """Adds files to one version's directory: call `plan`, download `missing`, and call `finish`.

    The caller holds the lock of the share. `cached` is the version as far as it is cached already, or else another version
    with the same content, whose files this one then shares. Its intact files are not touched, because a program may be
    using them.
    """

    def __init__(
        self,
        store: Store,
        group: GroupKey,
        version: FileView,
        manifest: Manifest,
        directory: Path,
        cached: StoredVersion | None,
    ) -> None:
        self._store = store
        self._group = group
        self._version = version
        self._manifest = manifest
        self._directory = directory
        self._root = cached.files_root if cached else directory / FILES
        self._cached = cached
        self._files: dict[str, CachedFile] = {}  # The intact files, by path.
        self._entries: dict[str, TargetEntry] = {}  # Everything else that is wanted, by path.
        self._selections: list[tuple[str, ...]] = []
        # The hashes of the files to download, by their numbers in the manifest.
        self.missing: dict[int, bytes] = {}
        self.missing_bytes = 0

    def plan(self, patterns: Sequence[str]) -> None:
        """Find what is missing of the files that match the patterns, and of those that were cached before.

        Raises `TrimaranError` if a pattern is invalid, or if nothing matches.
        """
        record = self._cached.record if self._cached else None
        self._files = {file.path: file for file in self._cached.intact_files()} if self._cached else {}
        wanted: dict[str, TargetEntry] = {}
        if patterns and self._manifest.kind == "folder" and (record is None or record.selections):
            wanted = self._select(patterns)
            if not wanted:
                share = f"{self._version.group}/{self._version.name}@{self._version.version}"
                raise NotFoundError(
                    f"Nothing in {share} matches {format_names(patterns)}.",
                    code="no-such-path",
                    hint=f"To list its files: {command_line('ls', share)}",
                )
            recorded = {file.path for file in record.files()} if record else set()
            paths = recorded.union(path for path, item in wanted.items() if item.is_file)
            if len(paths) < len(self._manifest.files):
                self._selections = list(
                    dict.fromkeys([*(record.selections if record else ()), tuple(patterns)])
                )
                for path in sorted(recorded - self._files.keys()):  # These are damaged.
                    if (number := self._manifest.number_of(path)) is not None:
                        wanted[path] = TargetEntry.from_file(self._manifest.files[number], number)
        if not self._selections:
            wanted = self._select(())
        self._entries = {path: item for path, item in wanted.items() if path not in self._files}
        self.missing = {item.number: item.content for item in self._entries.values() if item.is_file}
        self.missing_bytes = sum(item.size_bytes for item in self._entries.values())

    def _select(self, patterns: Sequence[str]) -> dict[str, TargetEntry]:
        """Return the matching entries and the targets of their links, by their paths in the version's directory."""
        selector = Selector(Selection(tuple(patterns)))
        entries = target_entries(self._manifest, self._version.name, selector, follows_links=True)
        if self._manifest.kind == "file":
            require_valid_name(self._version.name, check_storable, "Rename the share.")
            return entries
        for path, issue in without_unstorable(entries)[1].items():
            raise usage_error(
                f"{path!r} cannot be cached: {issue.message}.",
                "Select other files with `include`.",
                code="unstorable",
            )
        return {path_in_share(path): item for path, item in entries.items() if path != self._version.name}

    def leftovers(self) -> dict[bytes, list[ContentLocation]]:
        """Return the files that are in the place of missing ones. They are damaged, or a crash has left them unrecorded."""
        return {
            item.content: [ContentLocation(None, f"{self._root}/{path}", FileStatus.CHANGED, item.size_bytes)]
            for path, item in self._entries.items()
            if item.is_file and (self._root / path).is_file()
        }

    def finish(self, staging_path: Path, ca_pin: str) -> None:
        """Move the durable files out of a staging folder, where they are named by hash, and write the record."""
        make_own_folder(self._directory)
        self._root.mkdir(exist_ok=True)
        create_lock_file(self._root.parent)
        self._save_manifest()
        self._set_folder_modes(0o755)
        # A modification gets a later time than this, and rounding to one or two seconds leaves it unchanged.
        mtime_ns = (int(time.time()) - 2) // 2 * 2 * 10**9
        uses = Counter(self.missing.values())
        # `Tree` follows no link, so nothing is written through one.
        with Tree(self._root) as tree, Tree(staging_path) as staged:
            for path, item in sorted(self._entries.items()):
                if item.is_folder:
                    tree.at(f"{path}/.", folder_mode=0o755)
                elif item.link_target is not None:
                    with suppress(FileExistsError):
                        tree.at(path, folder_mode=0o755).make_link(item.link_target)
                else:
                    uses[item.content] -= 1
                    name = item.content.hex()
                    source = staged.at(_copy(staging_path / name) if uses[item.content] else name)
                    with suppress(PermissionError):  # Some file systems do not support modes.
                        source.set_mode(0o555 if item.executable else 0o444)
                    source.set_mtime(mtime_ns)
                    status = source.status()
                    rename_over(source, tree.at(path, folder_mode=0o755))
                    self._files[path] = CachedFile(
                        path,
                        item.content,
                        item.executable,
                        item.size_bytes,
                        status.st_mtime_ns,
                        status.st_ino,
                    )
        for folder in self._set_folder_modes(0o555):
            sync_folder(folder)
        if self._selections:  # A version whose content directory was evicted may have left its record.
            (self._directory / RECORD).unlink(missing_ok=True)
        self._record(ca_pin).save(self._directory)
        sync_folder(self._directory.parent)
        remove_read_only(staging_path)

    def _save_manifest(self) -> None:
        folder = self._directory / MANIFEST
        # The record is written last, so a version that has one in this directory has its manifest too.
        is_recorded = self._cached is not None and self._cached.directory == self._directory
        is_saved = is_recorded and (folder / self._manifest.id).exists()
        if not is_saved:
            ManifestFolder(folder).save(self._manifest)
        if self._cached is not None:
            import_chunk_lists(self._store, self._cached)
        sizes = {file.file_hash: file.size_bytes for file in self._files.values()}
        sizes |= {item.content: item.size_bytes for item in self._entries.values()}
        large = (file_hash for file_hash, size_bytes in sizes.items() if size_bytes > SMALL_BYTES_MAX)
        lists = (self._store.index.chunks.chunk_list(self._group, file_hash) for file_hash in large)
        write_durably(self._directory / CHUNK_LISTS, msgspec.msgpack.encode(list(filter(None, lists))))
        # Only the share's directory restricts access, and not the umask.
        with suppress(PermissionError):
            for path in (
                [self._directory / CHUNK_LISTS] if is_saved else [self._directory, folder, *folder.iterdir()]
            ):
                path.chmod(0o755 if path.is_dir() else 0o644)

    def _set_folder_modes(self, mode: int) -> list[Path]:
        """Set the mode of the folders that get new entries, and of the new folders. Return those that exist."""
        paths = (path if item.is_folder else parent_of(path) for path, item in self._entries.items())
        folders = []
        for folder in (self._root / path for path in ["", *sorted(with_ancestors(paths))]):
            with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                if stat.S_ISDIR(link_status(folder).st_mode):
                    folders.append(folder)
                    folder.chmod(mode)
        return folders

    def _record(self, ca_pin: str) -> VersionRecord:
        files, version = list(self._files.values()), self._version
        return VersionRecord(
            group=version.group,
            group_id=self._group.id,
            name=version.name,
            share_id=version.share_id,
            version=version.version,
            version_id=version.version_id,
            manifest_id=version.manifest_id,
            size_bytes=sum(file.size_bytes for file in files),
            chunked_hashes=[file.file_hash for file in files if file.size_bytes > SMALL_BYTES_MAX],
            encoded_files=msgspec.msgpack.encode(files),
            ca_pin=ca_pin,
            shared_by=version.shared_by,
            selections=self._selections,
            content_name="" if self._root.parent == self._directory else self._root.parent.name,
        )


def _copy(source: Path) -> str:
    """Copy a staged file durably within its folder, and return the new name. Loaders reject hard links."""
    target = source.with_name("copy")
    target.unlink(missing_ok=True)
    with source.open("rb") as file:
        if not reflink(file.fileno(), target):
            shutil.copyfile(source, target)
    with target.open("rb") as file:
        sync_to_drive(file.fileno())
    return target.name
