"""The content-addressed objects of one replica, with an in-memory index of them.

The index is rebuilt from the directory at startup, and takes about 400 bytes of memory per object.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from peer.home.records import GroupKey
from peer.manifest import Manifest
from peer.paths import is_valid_name
from peer.replica.directory import ShareDirectory, ShareRecord, read_records
from peer.replica.rules import StoredVersion
from peer.storage.rows import Signature, TrashReason, disk_bytes
from peer.storage.staged_files import entries_by_hash
from peer.storage.store import NO_RESOURCES, Store
from peer.storage.threads import OnRead
from peer.storage.trash import Origin, Trash, location
from peer.storage.withdrawn import WithdrawnContent
from trimaran.chunks import SMALL_BYTES_MAX, chunk_file
from trimaran.formatting import format_names
from trimaran.system.durable_files import drop_cache, sync_folder
from trimaran.system.entries import PROCESS_UMASK, link_status, remove_tree
from trimaran.system.files import file_status, open_regular_file

READ_ONLY: Final = 0o444 & ~PROCESS_UMASK

log = logging.getLogger("trimaran.peer.replica")


class Trashed(NamedTuple):
    source: str  # Its absolute path.
    path: str  # The path that `trash list` shows, relative to the replica's directory.
    reason: TrashReason = TrashReason.CHANGED
    content: bytes = b""  # Its file hash, unless it is a local change.
    version: int = 0


class StoredShare:
    """One share of a replica: its record, and the signature of each object when it was last found intact."""

    def __init__(self, replica_folder: Path, record: ShareRecord) -> None:
        self.id = record.share_id
        self.record = record
        self.directory = ShareDirectory(replica_folder, record.share_id)
        self.objects: dict[bytes, Signature] = {}
        self.object_bytes = 0  # The disk space of `objects`.

    def has(self, file_hash: bytes, size_bytes: int) -> bool:
        """Whether an object is present, and not known to be damaged."""
        signature = self.objects.get(file_hash)
        if signature is None or file_hash in self.record.damaged:
            return False
        return signature.size_bytes == size_bytes

    def scan(self) -> dict[bytes, Signature]:
        """Return the signatures of the objects that are on disk now. Blocks. Raises OSError."""
        self.directory.create()
        return {
            file_hash: Signature.from_stat(entry.stat(follow_symlinks=False))
            for file_hash, entry in entries_by_hash(self.directory.objects)
        }

    def save(self) -> None:
        """Write the record durably. Blocks. Raises OSError."""
        self.record.object_count = len(self.objects)
        self.directory.save_record(self.record)


@dataclass(eq=False)
class ObjectStore:
    """Adds, verifies and removes objects. All methods block, and raise OSError.

    Any thread may read `holders`, and call `manifest`, `missing_files` and `is_intact`. The caller must serialize the other
    methods.
    """

    folder: Path
    _group: GroupKey
    _store: Store
    _trash: Trash
    # The shares that have each object, by file hash. The values are tuples, so that other threads can
    # iterate over them safely.
    holders: dict[bytes, tuple[StoredShare, ...]] = field(default_factory=dict)

    def load(self) -> list[StoredShare]:
        """Read the records of all shares, and index their objects."""
        self.holders = {}
        return [self._open_share(record) for record in read_records(self.folder)]

    def _open_share(self, record: ShareRecord) -> StoredShare:
        share = StoredShare(self.folder, record)
        share.directory.measure_manifests()
        signatures, saved_ns = share.scan(), share.directory.index_file.stat().st_mtime_ns
        large = {file_hash for file_hash, found in signatures.items() if found.size_bytes > SMALL_BYTES_MAX}
        # A large object cannot be served without its chunk list, which a new home lacks until a scrub.
        if without_list := large - self._store.index.chunks.hashes_with_chunk_lists(self._group, large):
            record.damaged |= without_list
            record.scrubbed_at, record.scrub_position = 0.0, b""
        for file_hash, signature in signatures.items():
            if signature.mtime_ns > saved_ns or file_hash in record.damaged:
                # The object may have been modified while the daemon was stopped. This forces a verification.
                signature = replace(signature, mtime_ns=0)
            self.put(share, file_hash, signature)
        if record.object_count != len(signatures) or without_list:
            self.update_completeness(share)
        return share

    def reassign(self, share: StoredShare, share_id: int) -> StoredShare:
        """Atomically give a share another id, and return it."""
        record = replace(
            share.record, share_id=share_id, withdrawn_revision=0, damaged=set(share.record.damaged)
        )
        moved = StoredShare(self.folder, record)
        moved.directory.manifest_bytes = share.directory.manifest_bytes
        share.directory.path.rename(moved.directory.path)
        sync_folder(moved.directory.path.parent)
        for file_hash, signature in list(share.objects.items()):
            self.put(moved, file_hash, signature)
            self.drop(share, file_hash)
        return moved

    def put(self, share: StoredShare, file_hash: bytes, signature: Signature) -> None:
        """Add an object to the index, or update its signature."""
        if (previous := share.objects.get(file_hash)) is None:
            self.holders[file_hash] = (*self.holders.get(file_hash, ()), share)
        else:
            share.object_bytes -= disk_bytes(previous.size_bytes)
        share.objects[file_hash] = signature
        share.object_bytes += disk_bytes(signature.size_bytes)

    def drop(self, share: StoredShare, file_hash: bytes) -> None:
        """Remove an object from the index."""
        share.object_bytes -= disk_bytes(share.objects.pop(file_hash).size_bytes)
        share.record.damaged.discard(file_hash)
        if others := tuple(holder for holder in self.holders[file_hash] if holder is not share):
            self.holders[file_hash] = others
        else:
            del self.holders[file_hash]

    def manifest(self, share: StoredShare, manifest_id: str) -> Manifest | None:
        """Return a manifest from the home's cache or from the replica, or None if neither has it intact."""
        return self._store.manifest(manifest_id) or share.directory.load_manifest(manifest_id)

    def withdrawn_from(self, share: StoredShare) -> WithdrawnContent:
        return self._store.withdrawn_from(self._group, share.id)

    def missing_files(self, share: StoredShare, manifest: Manifest) -> dict[bytes, int]:
        """Return the files of a manifest that have no intact object and are not blocked, as file numbers by hash."""
        blocked = self.withdrawn_from(share).blocked_hashes(manifest)
        return {
            entry.file_hash: number
            for number, entry in enumerate(manifest.files)
            if not (share.has(entry.file_hash, entry.size_bytes) or entry.file_hash in blocked)
        }

    def blocked_objects(self, share: StoredShare) -> list[bytes]:
        """Return the objects that were withdrawn with enforcement since the share's record was last brought up to date."""
        withdrawn, since = self.withdrawn_from(share), share.record.withdrawn_revision
        return [
            file_hash
            for file_hash, signature in (share.objects.items() if withdrawn.is_enforced else ())
            if withdrawn.blocks(file_hash, signature.size_bytes, since=since)
        ]

    def erase(self, share: StoredShare, file_hashes: Iterable[bytes]) -> None:
        """Permanently delete objects that no plain file links to. The caller saves the record."""
        for file_hash in share.objects.keys() & file_hashes:
            Path(share.directory.object_path(file_hash)).unlink(missing_ok=True)
            self.drop(share, file_hash)
        sync_folder(share.directory.objects)
        self.update_completeness(share)

    def update_completeness(self, share: StoredShare, manifest_id: str = "") -> None:
        """Update `is_whole` of the versions with this manifest, or of all versions."""
        for version in share.record.versions:
            if manifest_id in ("", version.manifest_id):
                manifest = self.manifest(share, version.manifest_id)
                version.is_whole = manifest is not None and not self.missing_files(share, manifest)
                version.was_whole |= version.is_whole

    def add(self, share: StoredShare, sources: Mapping[bytes, Path]) -> None:
        """Move verified and durable files into a share's objects, replacing damaged ones."""
        for file_hash, source in sources.items():
            with suppress(PermissionError):  # Some file systems do not support modes.
                source.chmod(READ_ONLY)
            signature = Signature.from_stat(link_status(source))
            if share.has(file_hash, signature.size_bytes):
                # Another download was faster. Replacing its object would leave the plain file as a second copy.
                continue
            source.rename(share.directory.object_path(file_hash))
            self.put(share, file_hash, signature)
            share.record.damaged.discard(file_hash)
        sync_folder(share.directory.objects)

    def recover_from_trash(self, share: StoredShare, manifest: Manifest) -> None:
        """Recover the missing files of a version that earlier versions of the share left in the trash."""
        missing = self.missing_files(share, manifest)
        rows = {}
        for row in self._store.index.trash(self.folder.as_posix()):
            if row.share_id == share.id and row.content in missing:
                with suppress(FileNotFoundError):
                    if self.is_intact(location(row).as_posix(), row.content):
                        rows[row.content] = row
        if rows:
            # Republishing withdrawn content must not end its protection from eviction.
            share.record.unevictable |= {
                key for key, row in rows.items() if row.reason is TrashReason.DROPPED
            }
            share.save()
            self.add(share, {file_hash: location(row) for file_hash, row in rows.items()})
            self._store.index.delete_trash(rows.values())

    def is_intact(self, path: str, file_hash: bytes, on_read: OnRead = lambda count: None) -> bool:
        """Read a file from the disk, and return whether it has this hash. Saves a missing chunk list."""
        try:
            with open_regular_file(path, follows_links=False) as descriptor:
                drop_cache(descriptor)  # Otherwise this would verify the page cache, and not the disk.
                size_bytes = file_status(descriptor).st_size
                is_large = size_bytes > SMALL_BYTES_MAX
                if is_large and self._store.index.chunks.hashes_with_chunk_lists(self._group, [file_hash]):
                    return self._store.has_content(self._group, descriptor, file_hash, size_bytes, on_read)
                with open(descriptor, "rb", closefd=False) as file:
                    chunks = chunk_file(file, size_bytes, on_read)
        except OSError as error:
            if error.errno in NO_RESOURCES:
                raise
            return False
        if is_large and chunks.file_hash == file_hash:
            self._store.index.chunks.put_chunk_lists(self._group, [chunks])
        return chunks.file_hash == file_hash

    def repair_manifests(self, share: StoredShare) -> None:
        """Verify the replica's manifests, and replace a corrupt one with the copy in the home."""
        for manifest_id in {version.manifest_id for version in share.record.versions}:
            if share.directory.load_manifest(manifest_id) is None:
                if (manifest := self._store.manifest(manifest_id)) is not None:
                    share.directory.save_manifest(manifest)
                self.update_completeness(share, manifest_id)

    def retire(self, share: StoredShare, ended: Sequence[StoredVersion], now: float) -> None:
        """Move the objects that only the `ended` versions use to the trash, where they expire after 30 days.

        An object may be evicted from the trash earlier only if every version that used it was intermediate.
        Versions can end in any order, so `ShareRecord.unevictable` remembers the objects that are still in
        use and once belonged to a retired version that was not intermediate.

        `now` is a Unix time. The caller removes the versions from the record, and saves it.
        """
        record, unevictable = share.record, set(share.record.unevictable)
        leaving: dict[bytes, tuple[str, int]] = {}  # A path and a version number for each hash.
        for version in ended:
            if (manifest := self.manifest(share, version.manifest_id)) is not None:
                leaving |= {entry.file_hash: (entry.path, version.number) for entry in manifest.files}
                if not version.is_intermediate:
                    unevictable.update(entry.file_hash for entry in manifest.files)
        remaining = [version for version in record.versions if version not in ended]
        has_lost_manifest = False
        for version in reversed(remaining):
            if not leaving:
                break
            if (manifest := self.manifest(share, version.manifest_id)) is None:
                version.is_whole, has_lost_manifest = False, True
                continue
            for entry in manifest.files:
                leaving.pop(entry.file_hash, None)
                # This version will protect the object when it ends, so the record need not remember it.
                if version.is_intermediate is False:
                    unevictable.discard(entry.file_hash)
        files = []
        shown_name = record.name if is_valid_name(record.name) else share.id
        for file_hash in leaving.keys() & share.objects.keys():
            path, number = leaving[file_hash]
            # The trash may evict `REPLACED` entries early, but never `DROPPED` ones.
            reason = TrashReason.DROPPED if file_hash in unevictable else TrashReason.REPLACED
            shown_path = f"{shown_name}/{path}".rstrip("/")
            files.append(
                Trashed(share.directory.object_path(file_hash), shown_path, reason, file_hash, number)
            )
        if has_lost_manifest:
            # A remaining version has lost its manifest, and might need any of these objects. They go to
            # lost+found, where they neither expire nor are served.
            share.directory.lost_and_found.mkdir(exist_ok=True)
            for file in files:
                Path(file.source).rename(share.directory.lost_and_found / file.content.hex())
        else:
            self.move_to_trash(share, files, now, "no stored version has that content any longer")
        for file in files:
            self.drop(share, file.content)
        record.unevictable = unevictable - leaving.keys()

    def move_to_trash(self, share: StoredShare, files: Iterable[Trashed], now: float, reason: str) -> None:
        """Move files to the trash of the replica's directory, and log the `reason`. They are not served from there."""
        origin, rows = Origin(self._group, share.id, share.record.name, self.folder), {}
        for file in files:
            with suppress(FileNotFoundError):
                row = origin.entry(file.path, Signature.from_stat(link_status(file.source)))
                rows[Path(file.source)] = replace(
                    row, reason=file.reason, content=file.content, version=file.version, trashed_at=now
                )
        if rows:
            self._trash.add(self.folder, rows)
            names = format_names([repr(row.path) for row in rows.values()], shown=10)
            log.info("the replica in %s has moved %s to its trash, because %s", self.folder, names, reason)

    def delete(self, share: StoredShare) -> None:
        """Permanently delete a share. The record goes last, so that an interrupted deletion is repeated."""
        for file_hash in list(share.objects):
            self.drop(share, file_hash)
        remove_tree(share.directory.objects)
        remove_tree(share.directory.path)
