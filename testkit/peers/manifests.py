"""Builds share versions from plain dictionaries, for storage tests."""

from __future__ import annotations

import io
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TypeAlias

from peer.chunks import chunk_file
from peer.manifest import FileEntry, LinkEntry, Manifest
from peer.paths import is_internal_name

PIECE = 256 << 10

# Maps each path to a file's bytes, a symlink's target, or None for an empty directory. The path "" denotes a
# single-file share.
Content: TypeAlias = Mapping[str, bytes | str | None]


class Shared:
    """Content with its manifest and chunk lists. Files whose names end with ".sh" are executable."""

    def __init__(self, content: Content) -> None:
        self.content = content
        files = {path: data for path, data in sorted(content.items()) if isinstance(data, bytes)}
        self.joined = memoryview(b"".join(files.values()))  # All file contents, concatenated in path order.
        self.lists = [chunk_file(io.BytesIO(data), len(data)) for data in files.values()]
        self.manifest = Manifest.of(
            "file" if "" in content else "folder",
            (
                FileEntry(path, chunks.size_bytes, chunks.file_hash, path.endswith(".sh"), 10**18)
                for path, chunks in zip(files, self.lists, strict=True)
            ),
            (path for path, data in content.items() if data is None),
            (LinkEntry(path, target) for path, target in content.items() if isinstance(target, str)),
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
