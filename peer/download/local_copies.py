"""Local copies: pieces of a download that this peer already has in other files, so that no other peer must send them.

The other files may be other versions of the same file, or files with other names. They are always of the same group:
the download offers what it copies, and a member can publish hashes of bytes that he must not have. Pieces are found in
two ways:

1. By hash: another file has a piece with the same hash.
2. By position: another version of the same file has bytes at the same paths and offsets. This finds pieces that are cut
   differently, because a file before them in the folder has another size now.

Every copied piece is hashed before it counts (`PartStore.copy_from`). The runner calls this module before it asks other
peers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from peer.bitfield import PieceSet, indices_of
from peer.download.download import Download, DownloadContext
from peer.manifest import Manifest, Span
from peer.sharing.inspection import signatures_for
from peer.storage.content import Content
from peer.storage.part_store import PartStore
from peer.storage.piece_map import pieces_on_disk
from trimaran.reports import State


class LocalCopy:
    """A share or unfinished download from which pieces can be copied. `have` are the pieces that it has; None: all.
    `is_version` says that it is another version of the downloaded file."""

    def __init__(
        self, manifest: Manifest, content: Content, *, is_version: bool, have: PieceSet | None = None
    ) -> None:
        self.manifest = manifest
        self.content = content
        self.is_version = is_version
        self._have = have

    def pieces_from(self, start: int) -> Iterable[int]:
        """Return the indices of the pieces that the copy has, beginning with `start`."""
        if self._have is None:
            return range(start, self.manifest.pieces)
        return [index for index in indices_of(self._have) if index >= start]


async def find_local_copies(
    context: DownloadContext, download: Download, unfinished_versions: Iterable[Download]
) -> list[LocalCopy]:
    """Return the shares and downloads that may have pieces of a download: complete shares first, then other versions of
    the file in any state."""
    shares: list[LocalCopy] = []
    versions: list[LocalCopy] = []
    for record in list(context.catalog.records.values()):
        if record.is_removed or not record.is_of(download.record.group, download.record.group_id):
            continue
        swarm = context.swarms.get(record.swarm_key)
        is_version = record.key[:2] == download.key[:2]
        is_own_part = (
            swarm is not None and download.part is not None and swarm.content is download.part.content
        )
        if record.state is State.COMPLETE and swarm is not None and swarm.is_complete and not is_own_part:
            shares.append(LocalCopy(swarm.manifest, swarm.content, is_version=is_version))
        elif is_version:
            manifest = await asyncio.to_thread(context.home.load_manifest, record.manifest_id)
            if manifest is not None:
                content = Content(Path(record.path), manifest.layout, None)
                versions.append(LocalCopy(manifest, content, is_version=False))
                # By position, only files that look unchanged are read. What the user wrote is not the group's.
                if signatures := await asyncio.to_thread(signatures_for, context.database, record):
                    unchanged = Content(content.path, manifest.layout, signatures)
                    versions.append(LocalCopy(manifest, unchanged, is_version=True, have=0))
    for other in unfinished_versions:
        if other.record.group_id != download.record.group_id or other.record.is_before(
            download.record.file_id or 0
        ):
            continue
        have = await asyncio.to_thread(pieces_on_disk, Path(other.record.map), other.manifest.pieces)
        content = Content(Path(other.record.part), other.manifest.layout, None)
        versions.append(LocalCopy(other.manifest, content, is_version=False, have=have))
    return shares + versions


def candidates(manifest: Manifest, copies: Sequence[LocalCopy]) -> Iterator[tuple[int, Content, list[Span]]]:
    """Yield the pieces that may be copied: the piece's index, the content to copy from, and the spans to copy. A piece
    comes once for each place where it may be, because the files there may have changed."""
    wanted: dict[bytes, list[int]] = {}  # indices by hash
    for index in range(manifest.pieces):
        wanted.setdefault(manifest.digest(index), []).append(index)
    # Equal pieces have equal lengths. So a share with another piece size can only match with its last, shorter piece.
    # This saves a small file the search through terabytes of shares.
    first_and_last = {0, manifest.pieces - 1} if manifest.pieces else ()
    lengths = {manifest.layout.piece_length(index) for index in first_and_last}
    for copy in copies:
        layout, pieces = copy.manifest.layout, copy.manifest.pieces
        if layout.algorithm != manifest.layout.algorithm:
            continue
        tried: set[bytes] = set()
        for at in copy.pieces_from(0 if layout.piece_bytes in lengths else max(0, pieces - 1)):
            digest = copy.manifest.digest(at)
            if digest not in wanted or digest in tried:
                continue
            tried.add(digest)
            for index in wanted[digest]:
                yield index, copy.content, copy.manifest.layout.spans(at)
    for copy in copies:
        if not copy.is_version:
            continue
        sizes = {
            entry.path: (number, entry.size_bytes) for number, entry in enumerate(copy.manifest.layout.files)
        }
        for index in range(manifest.pieces):
            spans = _spans_by_position(manifest, index, sizes)
            if spans is not None:
                yield index, copy.content, spans


def _spans_by_position(
    manifest: Manifest, index: int, sizes: dict[str, tuple[int, int]]
) -> list[Span] | None:
    """Return where another version has the bytes of a piece; None if its files are too short. `sizes` has the index and
    size of the version's files by path."""
    spans: list[Span] = []
    for file_index, offset, length in manifest.layout.spans(index):
        number, size_bytes = sizes.get(manifest.layout.files[file_index].path, (-1, -1))
        if offset + length > size_bytes:
            return None
        spans.append(Span(number, offset, length))
    return spans


def copy_pieces(
    part: PartStore,
    copies: Sequence[LocalCopy],
    on_piece: Callable[[int], None],
    is_stopped: Callable[[], bool],
) -> int:
    """Copy pieces from `copies` into the part, until `is_stopped`. Call `on_piece` with the index of each. Return the
    number of bytes copied. Blocks."""
    copied_bytes = 0
    for index, content, spans in candidates(part.manifest, copies):
        if is_stopped():
            break
        if not part.map.has(index) and part.copy_from(index, content, spans):
            copied_bytes += part.manifest.layout.piece_length(index)
            on_piece(index)
    return copied_bytes
