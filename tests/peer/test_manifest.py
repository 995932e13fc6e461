"""Manifests, chunk lists and pieces: the same content has the same id, and an attack gets a clear error."""

from __future__ import annotations

import io
import struct
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import msgspec
import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st
from pyfastcdc import FastCDC

from peer.compression import DecompressionError, compress, decompress, zstd
from peer.manifest import (
    KIB,
    MIB,
    SIZE_BYTES_MAX,
    BusyPath,
    FileEntry,
    FolderEntry,
    LinkEntry,
    Manifest,
    ManifestError,
    Root,
    piece_bytes_for,
)
from peer.manifest_pages import PAGE_BYTES_MAX, ManifestMismatchError
from peer.swarm.pieces import PieceError, unpack
from state_machine.limits import PIECES_PER_FILE_MAX
from testkit.peers.manifests import Content, Shared, decode_manifest
from trimaran.chunks import (
    FILE_BYTES_MAX,
    SMALL_BYTES_MAX,
    ChunkList,
    ChunkListError,
    blake3_digest,
    chunk_bytes_max,
    chunk_file,
)

GIB = 1024 * MIB
HASH = b"h" * 32
NOISE = blake3(b"noise").digest(MIB)


def file(path: object, size_bytes: object = 5, file_hash: object = HASH) -> list[object]:
    return [path, size_bytes, file_hash, False, 0, 0, None]


def forged(**changes: object) -> bytes:
    """Encode a manifest with some fields replaced, without validation."""
    page = {"files": [file("a")], "empty_folders": [], "links": []}
    last_page: list[Any] = [changes.pop(name, entries) for name, entries in page.items()]
    last_page[1] = [[path, 0] for path in last_page[1]]
    last_page[2] = [[*link, 0] for link in last_page[2]]
    fields = {"format": 4, "kind": "folder", "page_hashes": [], "last_page": last_page, "busy": []}
    return msgspec.msgpack.encode(list((fields | changes).values()))


def decode(encoded: bytes) -> Manifest:
    """Decode bytes that a member has shared, so that they have the right id."""
    return decode_manifest(blake3_digest(encoded).hex(), compress(encoded))


@contextmanager
def memory_below(size_bytes: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < size_bytes
    finally:
        tracemalloc.stop()


# --- what must never change -----------------------------------------------------------------------


def test_the_cut_points_are_pinned() -> None:
    """If a new release of the chunking library cut elsewhere, every large file would be downloaded again."""
    chunks = chunk_file(io.BytesIO(NOISE), MIB)
    assert [chunks[number].length for number in range(len(chunks))] == [
        74076, 101526, 32578, 48426, 83135, 41775, 40289, 102718, 58575, 52916, 40424, 115622, 67724, 122128, 66664
    ]  # fmt: skip
    assert chunks.file_hash.hex() == "4e9ae7077f945ab6765b1efcb4f5651c669a8344fb50e93eabbfc0eca405f33c"


@pytest.mark.parametrize(
    ("size_bytes", "first"),
    [(3 * 10**9, 74076), (3 * 10**9 + 1, 208180), (300 * 10**9, 208180), (300 * 10**9 + 1, 4344738)],
)
def test_the_cut_points_of_huge_files_are_pinned(size_bytes: int, first: int) -> None:
    assert chunk_file(io.BytesIO(blake3(b"noise").digest(17 * MIB)), size_bytes)[0].length == first


@pytest.mark.parametrize("size_bytes", [4 * MIB - 1, 4 * MIB, 4 * MIB + 1, 13 * MIB + 5])
@pytest.mark.parametrize("kind", ["noise", "zeros"])
def test_the_cut_points_do_not_depend_on_the_blocks_in_which_a_file_is_read(
    size_bytes: int, kind: str
) -> None:
    data = blake3(b"noise").digest(size_bytes) if kind == "noise" else bytes(size_bytes)
    whole = FastCDC(64 << 10, min_size=16 << 10, max_size=256 << 10).cut_buf(data)
    counts = []
    chunks = chunk_file(io.BytesIO(data), size_bytes, counts.append)
    assert [(one.offset, one.digest) for one in chunks] == [
        (one.offset, blake3(one.data).digest()) for one in whole
    ]
    assert sum(counts) == chunks.size_bytes == size_bytes


def test_the_id_is_pinned_and_does_not_depend_on_the_order() -> None:
    content: Content = {"b/ü.sh": b"text", "a": b"", "film": NOISE, "z": None, "y": None, "link": "b"}
    manifest = Shared(content).manifest
    assert manifest.id == "1f7b7f735079c0baba31652f286ba6db45df701bf6b2c8e70269e91ed3465fe7"
    assert manifest.id == blake3(zstd.decompress(manifest.encode_root())).hexdigest()
    assert (
        manifest.id
        == Manifest.of(
            "folder", [*reversed(manifest.files), FolderEntry("z"), FolderEntry("y"), *manifest.links]
        ).id
    )


@pytest.mark.parametrize(
    ("size_bytes", "piece_bytes"),
    [
        (0, 256 * KIB),
        (32 * MIB, 256 * KIB),
        (32 * MIB + 1, 512 * KIB),
        (128 * MIB, 1 * MIB),
        (256 * MIB, 2 * MIB),
        (1 * GIB, 4 * MIB),
        (512 * GIB, 4 * MIB),
        (1024 * GIB, 8 * MIB),
        (SIZE_BYTES_MAX, 32 * MIB),
    ],
)
def test_the_piece_size_follows_from_the_total_size(size_bytes: int, piece_bytes: int) -> None:
    assert piece_bytes_for(size_bytes) == piece_bytes
    assert -(-size_bytes // piece_bytes) <= PIECES_PER_FILE_MAX


# --- manifests ------------------------------------------------------------------------------------


def test_the_manifest_of_one_tebibyte_is_small() -> None:
    manifest = Manifest.of("file", [FileEntry("", 1024 * GIB, HASH)])
    assert manifest.pieces == 131_072
    assert len(manifest.encode_root()) < 100


def test_busy_paths_are_part_of_a_version() -> None:
    files, busy = [FileEntry("a", 5, HASH)], (BusyPath("b", "laptop", 7),)
    manifest = Manifest.of("folder", files, busy=busy)
    assert decode_manifest(manifest.id, manifest.encode_root()).busy == busy
    assert not manifest.has_content_of(Manifest.of("folder", files))


def test_only_the_times_do_not_count_as_content() -> None:
    def of(entry: FileEntry, *folders: str) -> Manifest:
        return Manifest.of("folder", [entry, *map(FolderEntry, folders)])

    plain = of(FileEntry("a", 5, HASH))
    assert plain.has_content_of(of(FileEntry("a", 5, HASH, mtime_ns=7)))
    for other in (
        of(FileEntry("b", 5, HASH)),
        of(FileEntry("a", 5, bytes(32))),
        of(FileEntry("a", 5, HASH, executable=True)),
        of(FileEntry("a", 5, HASH), "hollow"),
        Manifest.of("folder", [*plain.files, LinkEntry("link", "a")]),
    ):
        assert not plain.has_content_of(other)


names = st.text("aA.\\ é\u0301日🐙\n", min_size=1, max_size=8)
paths = st.lists(names, min_size=1, max_size=3).map("/".join)


@given(st.dictionaries(paths, st.binary(max_size=3) | names | st.none(), max_size=8))
def test_decoding_returns_what_was_encoded(content: Content) -> None:
    try:
        manifest = Shared(content).manifest
    except ManifestError:
        return  # These paths cannot be shared.
    decoded = decode_manifest(manifest.id, manifest.encode_root())
    assert (decoded.id, decoded.paths(), list(decoded.files)) == (
        manifest.id,
        manifest.paths(),
        list(manifest.files),
    )


@given(
    st.lists(st.sampled_from([0, 0, 1, 5, 65_536, 65_537, 262_143, 262_144, 262_145, 700_000]), max_size=8)
)
def test_each_chunk_is_in_exactly_one_piece(sizes: list[int]) -> None:
    shared = Shared({f"f{number}": NOISE[:size] for number, size in enumerate(sizes)})
    manifest, found = shared.manifest, []
    for index in range(manifest.pieces):
        low, high = manifest.piece_range(index)
        for number, file_start, file in manifest.files_in(low, high):
            assert index in next(manifest.pieces_of_files([number]))
            start, end = max(0, low - file_start), min(file.size_bytes, high - file_start)
            found += [(number, index) for index in shared.lists[number].starting_in(start, end)]
    assert found == [
        (number, index) for number, chunks in enumerate(shared.lists) for index in range(len(chunks))
    ]


@pytest.mark.parametrize(
    "path",
    [
        "../x", "a/../../x", "/etc/passwd", "//host/share", "a\0b", "a\nb", "a\u202etxt.exe", ".", "./a", "a/./b", "",
        "a//b", "a/", "x" * 256, "ü" * 128, "a/" * 64 + "b", ".trimaran", "a/.TRIMARAN/trash/x",
        ".trimaran-0123456789abcdef-01234567.part/x",
    ],
)  # fmt: skip
def test_hostile_paths_are_rejected_at_share_and_at_download(path: str) -> None:
    with pytest.raises(ManifestError) as rejected:
        Manifest.of("folder", [FileEntry(path, 5, HASH)])
    assert rejected.value.path == path
    for changes in ({"files": [file(path)]}, {"empty_folders": [path]}, {"links": [[path, "x"]]}):
        with pytest.raises(ManifestError) as rejected:
            decode(forged(**{"files": [], **changes}))
        assert rejected.value.path == path


def test_names_in_any_script_and_of_any_system_stay_unchanged() -> None:
    allowed = [
        "ファイル.txt", "café", "cafe\u0301", "naïve/Ωmega", "emoji 🐙", ".hidden", "a b", "x" * 255, "12:00", "a..b",
        "A", "a", "CON", "nul.txt", "dot.", "space ", "a\\..\\b",
    ]  # fmt: skip
    assert decode(forged(files=[file(path) for path in sorted(allowed)])).paths() == sorted(allowed)


@pytest.mark.parametrize(
    ("files", "empty", "links"),
    [
        (["a", "a"], [], []),
        (["a", "a/b"], [], []),
        (["a"], ["a"], []),
        (["a/b"], ["a"], []),
        ([], ["a", "a/b"], []),
        (["a"], [], ["a"]),
        (["a/b/c"], [], ["a"]),
        ([], ["a/b"], ["a"]),
        ([], [], ["a", "a/b"]),
    ],
)
def test_paths_that_cannot_exist_together_are_rejected(
    files: list[str], empty: list[str], links: list[str]
) -> None:
    with pytest.raises(ManifestError) as rejected:
        decode(
            forged(files=list(map(file, files)), empty_folders=empty, links=[[path, "x"] for path in links])
        )
    assert rejected.value.path == "a"


@pytest.mark.parametrize(
    "target",
    ["/etc", "../..", "../../x", "./.././../x", "x/..", "../sub/../..", "", "a\0b", "a\x1bb", "ü" * 600],
)
def test_links_that_could_escape_are_rejected(target: str) -> None:
    decode(forged(links=[["sub/link", "../a"]]))
    with pytest.raises(ManifestError) as rejected:
        decode(forged(links=[["sub/link", target]]))
    assert rejected.value.path == "sub/link"


def test_a_name_that_is_not_utf8_is_rejected_at_share() -> None:
    with pytest.raises(ManifestError, match="UTF-8"):
        Manifest.of("folder", [FileEntry("bad\udcff", 5, HASH)])


@pytest.mark.parametrize(
    "encoded",
    [
        b"",
        b"\xc1",
        b"[]",
        b"\x91" * 5000,
        forged()[:-1],
        forged() + b"\0",
        forged(more=1),
        forged(format=2),
        forged(format=5),
        forged(format="2"),
        forged(kind="link"),
        forged(files=[file("a", -5)]),
        forged(files=[file("a", FILE_BYTES_MAX + 1)]),
        forged(files=[file("a", (1 << 64) - 1)]),
        forged(files=[file(name, FILE_BYTES_MAX) for name in "abcde"]),
        forged(files=[file("a", 0)]),
        forged(files=[file("a", 5, blake3_digest(b""))]),
        forged(files=[file("a", 5), file("b", 6)]),
        forged(files=[file("a", 5, HASH[1:])]),
        forged(files=[file("a")[:3]]),
        forged(files=[[*file("a"), 1]]),
        forged(files=[["a", 5, HASH, 1, 0, 0]]),
        forged(files=[["a", 5, HASH, False, -1, 0]]),
        forged(files=[["a", 5, HASH, False, 1 << 63, 0]]),
        forged(files=[file(b"a")]),
        forged(files=[file("a/" * 600 + "b")]),
        forged(files=[file("b"), file("a")]),
        forged(empty_folders=["c", "b"]),
        forged(links=[["c", "a"], ["b", "a"]]),
        forged(busy=[["b", "laptop", 1], ["a", "laptop", 1]]),
        forged(busy=[["a\x1b", "laptop", 1]]),
        forged(busy=[["a", "lap\ntop", 1]]),
        forged(busy=[["a", "x" * 1000, 1]]),
        forged(busy=[["a", "laptop", -1]]),
        forged(busy=[[f"{number:03}", "laptop", 1] for number in range(101)]),
        forged(kind="file"),
        forged(kind="file", files=[]),
        forged(kind="file", files=[file(""), file("")]),
        forged(kind="file", files=[file("")], empty_folders=["a"]),
        forged(kind="file", files=[file("")], links=[["a", "b"]]),
        forged(empty_folders=[f"f{number:06}" for number in range(1025)]),
        forged(page_hashes=[HASH] * 4000),
        forged(page_hashes=[HASH[1:]]),
        forged().replace(b"\xa1a", b"\xa1\xff"),
        # This is the same content in a non-canonical encoding: 5 as a 64-bit integer.
        forged().replace(b"\xa1a\x05", b"\xa1a\xcf" + (5).to_bytes(8)),
    ],
    ids=lambda encoded: blake3_digest(encoded).hex()[:6],
)
def test_invalid_manifests_are_rejected(encoded: bytes) -> None:
    decode(forged())  # The unchanged manifest is valid.
    with pytest.raises(ManifestError):
        decode(encoded)


@given(st.integers(0, 60), st.binary(max_size=8), st.integers(0, 8))
def test_changed_bytes_raise_only_manifest_errors(at: int, noise: bytes, length: int) -> None:
    with suppress(ManifestError):
        decode(forged()[:at] + noise + forged()[at + length :])


def test_bytes_with_another_id_are_the_fault_of_their_sender() -> None:
    for body in (compress(forged(files=[])), forged(), b""):
        with pytest.raises(ManifestMismatchError):
            decode_manifest(blake3_digest(forged()).hex(), body)


@pytest.mark.parametrize("count", [(1 << 32) - 1, 800 * KIB])
def test_a_list_that_claims_many_entries_costs_no_memory(count: int) -> None:
    encoded = (
        b"\x95\x03\xa6folder\x90\x93\x90\xdd" + count.to_bytes(4) + b"\xa2ab" * (800 * KIB) + b"\x90\x90"
    )
    with memory_below(4 * len(encoded)), pytest.raises(ManifestError):
        decode(encoded)


def test_the_number_of_folders_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each path has 59 folders of its own."""
    monkeypatch.setattr("peer.manifest.EXPANDED_BYTES_MAX", 13 * MIB)
    tail = "/".join(["é"] * 58)
    with pytest.raises(ManifestError, match="expand to more than"):
        Manifest.of("folder", [FileEntry(f"{number:06}é/{tail}/x", 5, HASH) for number in range(2_000)])


def test_many_files_in_one_deep_folder_are_allowed() -> None:
    folder = "/".join(["é"] * 60)
    assert Manifest.of(
        "folder", [FileEntry(f"{folder}/{number}", 5, HASH) for number in range(5000)]
    ).encode_root()


# --- chunk lists ----------------------------------------------------------------------------------


def chunk_list(*lengths: int) -> bytes:
    return b"".join(struct.pack(">I32s", length, HASH) for length in lengths)


def test_any_cuts_within_the_limits_are_accepted() -> None:
    assert len(ChunkList.decode(chunk_list(37_855, chunk_bytes_max(300_000), 1), 300_000)) == 3


@pytest.mark.parametrize(
    "encoded",
    [
        b"",
        chunk_list(150_000, 150_000)[:-1],
        chunk_list(150_000, 149_999),
        chunk_list(150_000, 150_001),
        chunk_list(150_000, 0, 150_000),
        chunk_list(150_000, 1, 149_999),
        chunk_list(300_000),
        chunk_list((1 << 32) - 1, 300_001),
        chunk_list(1) * 300_000,
    ],
    ids=lambda encoded: blake3_digest(encoded).hex()[:6],
)
def test_a_chunk_list_that_cannot_describe_its_file_is_rejected(encoded: bytes) -> None:
    with memory_below(MIB), pytest.raises(ChunkListError):
        ChunkList.decode(encoded, 300_000)


def test_a_small_file_with_the_bytes_of_a_chunk_list_has_another_hash() -> None:
    large = chunk_file(io.BytesIO(NOISE), MIB)
    assert len(large.encoded) <= SMALL_BYTES_MAX
    assert chunk_file(io.BytesIO(large.encoded), len(large.encoded)).file_hash != large.file_hash


# --- zstd frames and pieces -----------------------------------------------------------------------


def bomb(size_bytes: int, window_log: int = 20) -> bytes:
    """Return a frame of zeros without a content size (RFC 8878), made of blocks that repeat one byte 128 Ki times."""
    block = (128 * KIB << 3 | 2).to_bytes(3, "little") + b"\0"
    return (
        b"\x28\xb5\x2f\xfd\0"
        + bytes([window_log - 10 << 3])
        + block * (size_bytes // (128 * KIB))
        + b"\1\0\0"
    )


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (bomb(16 * GIB), "more than"),
        (bomb(MIB + 128 * KIB), "more than"),
        (bomb(MIB, window_log=30), "not a zstd frame"),
        (b"no frame", "not a zstd frame"),
        (b"", "not one whole"),
        (bomb(MIB)[:-1], "not one whole"),
        (compress(b"one") + compress(b"two"), "not one whole"),
    ],
    ids=lambda value: value if isinstance(value, str) else len(value),
)
def test_hostile_frames_are_rejected_in_bounded_memory(frame: bytes, reason: str) -> None:
    assert decompress(bomb(MIB), MIB) == bytes(MIB)
    with memory_below(4 * MIB), pytest.raises(DecompressionError, match=reason):
        decompress(frame, MIB)


def test_a_decompression_bomb_is_rejected_as_a_manifest_and_as_a_piece() -> None:
    frame = bomb(16 * GIB)
    with memory_below(3 * PAGE_BYTES_MAX), pytest.raises(ManifestMismatchError, match="more than"):
        decode_manifest("0" * 64, frame)
    with memory_below(4 * MIB), pytest.raises(PieceError, match="more than"):
        unpack(memoryview(frame), decode(forged()), is_compressed=True)


def piece(data: bytes, ranges: object) -> bytes:
    table = ranges if isinstance(ranges, bytes) else msgspec.msgpack.encode(ranges)
    return data + table + len(table).to_bytes(4)


def test_a_piece_is_its_bytes_and_their_ranges() -> None:
    body = piece(b"abc", [[0, 1], [3, 5]])
    for sent, is_compressed in ((body, False), (compress(body), True)):
        assert unpack(memoryview(sent), decode(forged()), is_compressed=is_compressed) == [
            (0, b"a"),
            (3, b"bc"),
        ]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\x90",
        b"\x90\xff\xff\xff\xff",
        piece(b"abc", []),
        piece(b"abc", [[0, 2]]),
        piece(b"abc", [[0, 4]]),
        piece(b"abc", [[0, 1 << 40]]),
        piece(b"abc", [[-1, 2]]),
        piece(b"abc", [[3, 5], [0, 1]]),
        piece(b"abc", [[0, 2], [1, 2]]),
        piece(b"abc", [[0, 4], [5, 4]]),
        piece(b"abc", [[0, 3, 4]]),
        piece(b"abc", {"a": 1}),
        piece(b"", b"\x91" * 5000),
        piece(b"", b"\xdd\xff\xff\xff\xff"),
    ],
    ids=lambda body: blake3_digest(body).hex()[:6],
)
def test_hostile_pieces_are_rejected_in_bounded_memory(body: bytes) -> None:
    with memory_below(MIB), pytest.raises(PieceError):
        unpack(memoryview(body), decode(forged()), is_compressed=False)


@given(st.binary(max_size=30), st.booleans())
def test_random_bytes_raise_only_piece_errors(noise: bytes, is_compressed: bool) -> None:
    with suppress(PieceError):
        unpack(memoryview(piece(b"abc", noise)), decode(forged()), is_compressed=is_compressed)


def test_the_error_of_an_invalid_root_does_not_quote_all_of_it() -> None:
    encoded = msgspec.msgpack.encode([4, "\x01" * 2_000_000, [], [], []])
    with pytest.raises(ManifestError) as caught:
        Root.decode(compress(encoded), blake3_digest(encoded).hex())
    assert len(str(caught.value)) < 1000
