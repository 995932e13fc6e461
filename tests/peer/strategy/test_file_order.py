"""Small and recent files are fetched first, and no file is left out."""

from __future__ import annotations

from functools import reduce
from operator import or_

from hypothesis import given
from hypothesis import strategies as st

from peer.bitfield import mask_from_indices
from peer.manifest import FileEntry, Manifest
from peer.strategy.file_order import FIRST_ROUND_FILES, PRIORITY_PIECES_MIN, early_rounds, piece_priorities

MIB = 1 << 20


def manifest_of(sizes: list[int]) -> Manifest:
    """Return a manifest with files of these sizes, each newer than the one before."""
    files = (FileEntry(f"{n:04}", size, n.to_bytes(32), mtime_ns=n) for n, size in enumerate(sizes))
    return Manifest.of("folder", files)


def test_the_first_round_has_the_newest_wanted_files_that_fit() -> None:
    manifest = manifest_of([MIB // 2, MIB // 2, 10, 100 * MIB, 10])
    assert early_rounds(manifest, [0, 1, 2, 3]) == [[1, 2]]


def test_the_first_round_has_a_limited_number_of_files() -> None:
    count = FIRST_ROUND_FILES + 5
    assert early_rounds(manifest_of([1] * count), range(count)) == [list(range(5, count))]


def test_a_small_file_does_not_share_its_priority_with_a_large_one() -> None:
    manifest = manifest_of([100 * MIB, 2 * MIB])
    video, photo = map(mask_from_indices, manifest.pieces_of_files([0, 1]))
    assert list(filter(None, piece_priorities(manifest, [0, 1]))) == [photo, video]


def test_files_of_equal_size_leave_rarest_first_a_choice() -> None:
    *full, _ = filter(None, piece_priorities(manifest_of([MIB] * 100), range(100)))
    assert min(pieces.bit_count() for pieces in full) >= PRIORITY_PIECES_MIN


@given(st.lists(st.integers(1, 100 * MIB), min_size=1, max_size=20))
def test_the_priorities_cover_exactly_the_wanted_files(sizes: list[int]) -> None:
    manifest, wanted = manifest_of(sizes), range(0, len(sizes), 2)
    pieces = {index for indices in manifest.pieces_of_files(wanted) for index in indices}
    assert reduce(or_, piece_priorities(manifest, wanted)) == mask_from_indices(pieces)
