"""Keeps a copy of what public links serve, so that no later save and no pruning can end a link early.

Each copy is a directory in the home's `linked`, which the links to the same content share:

    manifest/          The manifest of exactly what the link shows.
    FILE_HASH          A file's content.
    FILE_HASH.chunks   The chunk list of a large file, against which every read is verified.

The copies are apart from the store, which must stop serving a version once it has left the history. Nothing but a
link is ever served from them. A directory gets its name only when it is complete. All methods block.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final

from peer.caches import LruCache
from peer.home.records import GroupKey
from peer.manifest import FileEntry, Manifest
from peer.manifest_folder import HASH_GLOB, ManifestFolder
from peer.storage.rows import ContentLocation, FileStatus, disk_bytes
from peer.storage.staging import sync_new_files
from peer.storage.store import Store
from peer.storage.threads import OnRead
from trimaran.chunks import SMALL_BYTES_MAX, ChunkList, ChunkListError, buffer_for, hash_chunk_list
from trimaran.system.durable_files import sync_folder
from trimaran.system.entries import remove_tree
from trimaran.system.ownership import make_private_folder

BLOCK_BYTES: Final = 4 << 20
CACHED_BYTES: Final = 16 << 20  # For the manifests, and again for the chunk lists.
_PARTIAL_SUFFIX: Final = ".part"


class LinkedContent:
    """The copies of one home. A `key` is a hash in hexadecimal that identifies the content of a link."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._folder = store.home.folder / "linked"
        self._manifests: LruCache[Manifest] = LruCache(CACHED_BYTES, Manifest.memory_bytes)
        self._lists: LruCache[ChunkList] = LruCache(
            CACHED_BYTES, lambda chunks: {id(chunks): len(chunks.encoded)}
        )

    def keys(self) -> set[str]:
        return {directory.name for directory in self._folder.glob(HASH_GLOB)}

    def is_intact(self, key: str, on_read: OnRead) -> bool:
        """Read a copy, and return whether it is complete and undamaged."""
        if not (self._folder / key).exists() or (manifest := self.manifest(key)) is None:
            return False
        for file in manifest.files:
            for start in range(0, file.size_bytes, BLOCK_BYTES):
                block = self.read_range(key, file, start, min(file.size_bytes, start + BLOCK_BYTES))
                if block is None:
                    return False
                on_read(len(block))
        return True

    def keep(self, key: str, group: GroupKey, manifest: Manifest, on_read: OnRead) -> bool:
        """Copy a manifest's files from the store. Return False if they lack space, or the store lacks some of them.

        A copy may take half of the home's free space. Only one call may run at a time. Raises `OSError`.
        """
        files = {file.file_hash: file for file in manifest.files if file.size_bytes}.values()
        if (
            2 * sum(disk_bytes(file.size_bytes) for file in files)
            > shutil.disk_usage(self._folder.parent).free
        ):
            return False
        partial = self._folder / f"{key}{_PARTIAL_SUFFIX}"
        make_private_folder(self._folder)
        remove_tree(partial)
        try:
            (partial / "manifest").mkdir(parents=True)
            ManifestFolder(partial / "manifest").save(manifest)
            if not all(self._copy_file(group, file, partial, on_read) for file in files):
                return False
            sync_new_files(partial, (entry.name for entry in partial.iterdir()))
            sync_folder(partial)
            remove_tree(self._folder / key)  # A damaged copy may be in the way.
            partial.rename(self._folder / key)
            sync_folder(self._folder)
            return True
        finally:
            remove_tree(partial)

    def _copy_file(self, group: GroupKey, file: FileEntry, directory: Path, on_read: OnRead) -> bool:
        with (directory / file.file_hash.hex()).open("xb") as output:
            for start in range(0, file.size_bytes, BLOCK_BYTES):
                block = self._store.read_range(group, file, start, min(file.size_bytes, start + BLOCK_BYTES))
                if block is None:
                    return False
                on_read(output.write(block))
        if file.size_bytes > SMALL_BYTES_MAX:
            if (chunks := self._store.chunks(group, file.file_hash, file.size_bytes)) is None:
                return False
            (directory / f"{file.file_hash.hex()}.chunks").write_bytes(chunks.encoded)
        return True

    def delete_except(self, keys: Container[str]) -> None:
        """Delete the other copies, and any that a crash has left unfinished. Must not run during `keep`."""
        for directory in self._folder.glob(f"{HASH_GLOB}*"):
            if directory.name not in keys:
                # The rename keeps a crash from leaving a part of a copy under its name.
                remove_tree(directory.rename(directory.with_suffix(_PARTIAL_SUFFIX)))

    def manifest(self, key: str) -> Manifest | None:
        """Return the manifest of a copy, or None if it is missing or damaged."""

        def load() -> Manifest | None:
            folder = ManifestFolder(self._folder / key / "manifest")
            return next((folder.load(file.name) for file in folder.path.glob(HASH_GLOB)), None)

        return self._manifests.get(key, load)

    def read_range(self, key: str, file: FileEntry, start: int, end: int) -> memoryview | None:
        """Return the verified bytes [start, end) of a file, or None if they are missing or damaged."""
        path = f"{self._folder}/{key}/{file.file_hash.hex()}"
        if not os.path.lexists(path) or (chunk_list := self._chunk_list(path, file)) is None:
            return None
        chunks = [chunk_list[number] for number in chunk_list.covering(start, end)]
        buffer, base = buffer_for(chunks), chunks[0].offset
        if self._store.read(
            [ContentLocation(None, path, FileStatus.CHANGED, file.size_bytes)], chunks, buffer
        ):
            return None
        return buffer[start - base : end - base]

    def _chunk_list(self, path: str, file: FileEntry) -> ChunkList | None:
        def load() -> ChunkList | None:
            with suppress(OSError, ChunkListError):
                if hash_chunk_list(encoded := Path(f"{path}.chunks").read_bytes()) == file.file_hash:
                    return ChunkList.decode(encoded, file.size_bytes)
            return None

        if file.size_bytes <= SMALL_BYTES_MAX:
            return ChunkList.of_small_file(file.size_bytes, file.file_hash)
        return self._lists.get((file.file_hash, file.size_bytes), load)
