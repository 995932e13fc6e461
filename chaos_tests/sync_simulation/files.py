"""The content that users save, and one representation for the trees on disks and in manifests."""

from __future__ import annotations

import io
import random
import stat
from pathlib import Path
from typing import Final, NamedTuple

from cluster.api import types as t
from peer.home.records import GroupKey
from peer.manifest import Manifest
from peer.paths import with_ancestors
from peer.storage.ignores import IGNORE_FILE
from peer.storage.withdrawn import WithdrawnContent
from state_machine.schema.withdrawals import Withdrawal
from trimaran.chunks import chunk_file

from .disk import walk

_HEADER_BYTES: Final = 8
_LARGE_BYTES: Final = 300_000  # Several chunks, in two pieces.


class Entry(NamedTuple):
    """A file or directory. Every save has unique content, which `edit` numbers from 1."""

    edit: int
    executable: bool = False

    def __repr__(self) -> str:
        return f"#{self.edit}{'x' if self.executable else ''}" if self.edit else "dir"


DIRECTORY: Final = Entry(0)
CORRUPT: Final = -1  # The `edit` of content that no user has saved.
EMPTY: Final = -2  # The `edit` of an empty file.
type Tree = dict[str, Entry]  # By path in the share.


def is_within(path: str, ancestor: str) -> bool:
    return f"{path}/".startswith(f"{ancestor}/")


def overlap(one: str, other: str) -> bool:
    """Whether two paths are equal, or one is below the other."""
    return is_within(one, other) or is_within(other, one)


def edits_in(tree: Tree) -> set[int]:
    return {entry.edit for entry in tree.values() if entry != DIRECTORY}


def differing_paths(one: Tree, other: Tree) -> list[str]:
    return sorted({path for path, _ in one.items() ^ other.items()})


def describe(tree: Tree) -> str:
    return " ".join(f"{path}{entry if entry.edit else '/'}" for path, entry in sorted(tree.items()))


class Contents:
    """Creates file content, and recognizes it on disks and in manifests."""

    def __init__(self) -> None:
        self.manifests: dict[str, Manifest] = {}  # Every manifest that a device has saved, by id.
        self._by_header: dict[bytes, bytes] = {}
        self._by_hash: dict[bytes, int] = {}

    def create(self, *, is_large: bool) -> bytes:
        edit = len(self._by_header) + 1
        header = b"%*d" % (_HEADER_BYTES, edit)
        # Half of the large files have all chunks but the first in common.
        data = header + random.Random(edit % 2 * edit).randbytes(_LARGE_BYTES) if is_large else header
        self._by_header[header] = data
        self._by_hash[chunk_file(io.BytesIO(data), len(data)).file_hash] = edit
        return data

    def hash_of(self, entry: Entry) -> bytes:
        return next((file_hash for file_hash, edit in self._by_hash.items() if edit == entry.edit), b"")

    def recorded_in(self, group: GroupKey, withdrawal: Withdrawal) -> set[int]:
        """Return the edits whose content a withdrawal has recorded."""
        content = WithdrawnContent(group, [withdrawal])
        sizes = {int(header): len(data) for header, data in self._by_header.items()}
        return {edit for file_hash, edit in self._by_hash.items() if content.digests(file_hash, sizes[edit])}

    def on_disk(self, folder: Path) -> Tree:
        tree = {}
        for entry in walk(folder):
            path = entry.path.removeprefix(f"{folder}/")
            if path == IGNORE_FILE:
                continue
            if entry.is_dir():
                tree[path] = DIRECTORY
                continue
            with io.FileIO(entry.path) as file:
                data = file.readall()
            header = data[:_HEADER_BYTES]
            edit = int(header) if self._by_header.get(header) == data else CORRUPT
            tree[path] = Entry(edit if data else EMPTY, bool(entry.stat().st_mode & stat.S_IXUSR))
        return tree

    def in_version(self, version: t.FileView) -> Tree:
        manifest = self.manifests[version.manifest_id]
        files = {
            file.path: Entry(
                self._by_hash.get(file.file_hash, CORRUPT) if file.size_bytes else EMPTY, file.executable
            )
            for file in manifest.files
            if file.path != IGNORE_FILE
        }
        return (
            dict.fromkeys(
                with_ancestors([*files, *(folder.path for folder in manifest.empty_folders)]), DIRECTORY
            )
            | files
        )
