"""The bodies of the answers with a piece or with chunk lists (`docs/reference/peer-protocol.md`). All functions block.

A piece is sent as: the bytes of its chunks; then a msgpack array of the ranges of the joined files that these bytes are;
then the length of that array in 4 bytes. So a peer can send just the chunks that it has. The whole body may be compressed.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Annotated, Final, NamedTuple

import msgspec

from peer.chunks import SMALL_BYTES_MAX, Chunk, ChunkListError, chunk_bytes_max
from peer.compression import DecompressionError, compress, decompress, may_shrink
from peer.home.records import GroupKey
from peer.manifest import FILES_MAX, FileEntry, Manifest
from peer.storage.store import Store
from peer.swarm.messages import Range
from peer.swarm.swarm import SwarmKey

LISTS_BYTES: Final = 4 << 20  # an answer with chunk lists ends after the list that passes this
_RANGE_BYTES_MAX: Final = 20
_ranges_decoder: Final = msgspec.msgpack.Decoder(Annotated[list[Range], msgspec.Meta(max_length=FILES_MAX)])


class PieceError(ValueError):
    """An answer is no piece."""


class Piece(NamedTuple):
    body: bytes | memoryview
    is_compressed: bool
    lacks_chunks: bool


def answer_bytes_max(manifest: Manifest) -> int:
    ranges_max = min(FILES_MAX, len(manifest.files) + manifest.piece_bytes // 1024)
    return manifest.piece_bytes + chunk_bytes_max(manifest.size_bytes) + _RANGE_BYTES_MAX * ranges_max


def merged(ranges: Iterable[Range]) -> list[Range]:
    """Join those of some ascending ranges that touch or overlap."""
    joined: list[Range] = []
    for start, end in ranges:
        if joined and joined[-1][1] >= start:
            joined[-1] = joined[-1][0], max(end, joined[-1][1])
        else:
            joined.append((start, end))
    return joined


def read_piece(
    store: Store, swarm: SwarmKey, index: int, wanted: Sequence[Range] | None, compresses: bool
) -> Piece:
    """Return the answer with the chunks of a piece that begin in the `wanted` ranges. Raises OSError."""
    group, manifest = swarm[0], store.manifest(swarm[1])
    if manifest is None:
        raise OSError("the manifest is not in the home any more")
    runs = list(_runs(store, group, manifest, index, wanted))
    lacks_chunks = any(not chunks for _, _, chunks in runs)
    size_bytes = sum(chunk.length for _, _, chunks in runs for chunk in chunks)
    count = sum(len(chunks) for _, _, chunks in runs)
    body = memoryview(bytearray(size_bytes + _RANGE_BYTES_MAX * (count + 1)))
    places = store.places(group, (entry.file_hash for _, entry, _ in runs))
    filled, ranges = 0, []
    for start, entry, chunks in runs:
        if not chunks:
            continue
        at = filled
        absent = set(store.read(places.get(entry.file_hash, ()), chunks, body[at:]))
        lacks_chunks |= bool(absent)
        for chunk in chunks:
            if chunk not in absent:
                if at != filled:
                    body[filled : filled + chunk.length] = body[at : at + chunk.length]
                filled += chunk.length
                ranges.append((start + chunk.offset, start + chunk.offset + chunk.length))
            at += chunk.length
    table = msgspec.msgpack.encode(merged(ranges))
    table += len(table).to_bytes(4)
    body[filled : filled + len(table)] = table
    body = body[: filled + len(table)]
    if compresses and may_shrink(body) and len(compressed := compress(body)) < len(body):
        return Piece(compressed, True, lacks_chunks)
    return Piece(body, False, lacks_chunks)


def _runs(
    store: Store, group: GroupKey, manifest: Manifest, index: int, wanted: Sequence[Range] | None
) -> Iterator[tuple[int, FileEntry, list[Chunk]]]:
    """Yield the wanted chunks, consecutive ones together, with their file and its start. No chunks: their list is missing."""
    edges = [edge for each in merged(sorted(wanted or ())) if each[0] < each[1] for edge in each]
    for number, first, last in manifest.files_in(*manifest.stretch(index)):
        entry, start, listed = manifest.files[number], manifest.starts[number], None
        with suppress(ChunkListError):
            listed = store.chunks(group, entry.file_hash, entry.size_bytes)
        if listed is None:
            yield start, entry, []
            continue
        run: list[Chunk] = []
        for each in listed.beginning_in(first, last):
            chunk = listed[each]
            if wanted is None or bisect_right(edges, start + chunk.offset) % 2:
                run.append(chunk)
            elif run:
                yield start, entry, run
                run = []
        if run:
            yield start, entry, run


def unpack(body: memoryview, manifest: Manifest, *, is_compressed: bool) -> list[tuple[int, memoryview]]:
    """Return the parts of a piece: where each begins in the joined files, and its bytes. Raises PieceError."""
    try:
        if is_compressed:
            body = memoryview(decompress(body, answer_bytes_max(manifest)))
        table_at = len(body) - 4 - int.from_bytes(body[-4:])
        ranges: list[Range] = _ranges_decoder.decode(body[max(0, table_at) : -4])
    except (DecompressionError, msgspec.DecodeError) as error:
        raise PieceError(str(error)) from None
    parts, at, previous_end = [], 0, 0
    for start, end in ranges:
        if not previous_end <= start < end:
            raise PieceError("its ranges are not in order")
        parts.append((start, body[at : at + end - start]))
        at, previous_end = at + end - start, end
    if at != table_at:
        raise PieceError("its ranges do not have the length of its bytes")
    return parts


def read_lists(store: Store, group: GroupKey, manifest_id: str, numbers: Sequence[int]) -> bytes:
    """Return the answer with the chunk lists of some files of a version."""
    manifest = store.manifest(manifest_id)
    files = manifest.files if manifest is not None else ()
    lists: list[bytes] = []
    size_bytes = 0
    for number in numbers:
        is_large = number < len(files) and files[number].size_bytes > SMALL_BYTES_MAX
        lists.append((is_large and store.index.chunk_list(group, files[number].file_hash)) or b"")
        if (size_bytes := size_bytes + len(lists[-1])) > LISTS_BYTES:
            break
    return msgspec.msgpack.encode(lists)
