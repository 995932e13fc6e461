"""Builds share versions from plain dictionaries, for storage tests."""

from __future__ import annotations

import io
import os
import zlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from peer.compression import compress
from peer.manifest import FORMAT, Entry, FileEntry, FolderEntry, LinkEntry, Manifest, Page, Root, path_of
from peer.manifest_pages import entries_by_kind
from peer.paths import is_internal_name
from trimaran.chunks import blake3_digest, chunk_file

PIECE = 256 << 10

# Maps each path to a file's bytes, a symlink's target, or None for an empty directory. The path "" denotes a
# single-file share.
type Content = Mapping[str, bytes | str | None]


class Shared:
    """Content with its manifest and chunk lists. Files whose names end with ".sh" are executable."""

    def __init__(self, content: Content) -> None:
        self.content = content
        files = {path: data for path, data in sorted(content.items()) if isinstance(data, bytes)}
        self.joined = memoryview(b"".join(files.values()))  # All file contents, concatenated in path order.
        self.lists = [chunk_file(io.BytesIO(data), len(data)) for data in files.values()]
        entries = [
            FileEntry(path, chunks.size_bytes, chunks.file_hash, path.endswith(".sh"), 10**18)
            for path, chunks in zip(files, self.lists, strict=True)
        ]
        folders = [FolderEntry(path) for path, data in content.items() if data is None]
        links = [LinkEntry(path, target) for path, target in content.items() if isinstance(target, str)]
        self.manifest = Manifest.of("file" if "" in content else "folder", [*entries, *folders, *links])


class Forged(NamedTuple):
    """An encoded manifest that need not be valid. `root` and `pages` are compressed."""

    id: str
    root: bytes
    pages: list[bytes]


def cut_pages(entries: Iterable[Entry | str]) -> list[list[Entry]]:
    """Cut entries into pages as the protocol specifies, without sorting them. The last page may be empty.

    A string is the path of an empty folder.
    """
    pages: list[list[Entry]] = [[]]
    for given in entries:
        entry = FolderEntry(given) if isinstance(given, str) else given
        pages[-1].append(entry)
        count = len(pages[-1])
        if count == 1024 or (count >= 256 and zlib.crc32(path_of(entry).encode()) % 256 == 0):
            pages.append([])
    return pages


def forge(pages: Iterable[list[Entry]]) -> Forged:
    """Encode the pages of a folder's manifest without validating them."""
    *full_pages, last_page = (entries_by_kind(page).encodable() for page in pages)
    encoded = list(map(msgspec.msgpack.encode, full_pages))
    root = msgspec.msgpack.encode([FORMAT, "folder", list(map(blake3_digest, encoded)), last_page, []])
    return Forged(blake3_digest(root).hex(), compress(root), list(map(compress, encoded)))


def decode_manifest(
    manifest_id: str, root: bytes, pages: Iterable[bytes] = (), base: Manifest | None = None
) -> Manifest:
    """Decode and validate a compressed root and its full pages."""
    decoded = Root.decode(root, manifest_id)
    hashes = decoded.page_hashes
    return decoded.complete(
        dict(zip(hashes, map(Page.decode, pages, hashes, strict=False), strict=True)), base
    )


def write_content(root: Path, content: Content) -> Path:
    """Create the files, symlinks and empty directories of `content` below `root`, and return `root`."""
    for name, data in content.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if data is None:
            path.mkdir()
        elif isinstance(data, str):
            path.symlink_to(data)
        else:
            path.write_bytes(data)
    return root


def read_content(root: Path) -> dict[str, bytes | str | None]:
    """Read a file or directory tree as `Content`, leaving out Trimaran's internal directories."""
    if root.is_symlink():
        return {"": os.readlink(root)}  # noqa: PTH115 - a Path would drop "./"
    if not root.is_dir():
        return {"": root.read_bytes()} if root.exists() else {}
    return {
        f"{inner.name}/{path}".rstrip("/"): data
        for inner in root.iterdir()
        if not is_internal_name(inner.name)
        for path, data in (read_content(inner) or {"": None}).items()
    }
