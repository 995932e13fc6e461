"""Files are predicted for a program that reads them in order, and for no other."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest

from peer.download.read_ahead import AHEAD_BYTES_MAX, FilePart, ReadAhead
from peer.manifest import FileEntry, Manifest

SIZE_BYTES = 100_000
SERIES = {
    "zarr": [f"c/{number}" for number in range(1000)],
    "zarr in two dimensions": [f"c/{row}/{column}" for row in range(40) for column in range(25)],
    "zarr 2": [f"{row}.{column}" for row in range(25) for column in range(40)],
    "numbered": [f"take {number}.mp4" for number in range(1, 1001)],
    "padded": [f"part-{number:05}.parquet" for number in range(1000)],
    "sorted": sorted(f"part-{number}.parquet" for number in range(1000)),
    "no numbers": sorted(
        f"{number * 7919:x}".translate(str.maketrans("0123456789", "ghijklmnop")) for number in range(1000)
    ),
}


def follow(paths: list[str], read: Iterable[str], read_bytes: int = SIZE_BYTES) -> tuple[int, set[str]]:
    """Return how many reads were not predicted, and the files that were predicted but not read."""
    manifest = Manifest.of("folder", [FileEntry(path, SIZE_BYTES, bytes(32), False, 0) for path in paths])
    read_ahead, misses = ReadAhead(manifest), 0
    predicted: set[str] = set()
    for path in read:
        misses += path not in predicted
        predicted.discard(path)
        number = manifest.number_of(path)
        assert number is not None
        parts = read_ahead.note_read(FilePart(number, 0, read_bytes))
        predicted.update(manifest.files[part.number].path for part in parts)
    return misses, predicted


@pytest.mark.parametrize("name", SERIES)
def test_a_series_is_predicted_within_a_bounded_window(name: str) -> None:
    misses, unused = follow(SERIES[name], SERIES[name][:600])
    assert misses <= 10
    assert len(unused) * SIZE_BYTES <= 1.25 * AHEAD_BYTES_MAX


def test_a_second_pass_is_predicted_too() -> None:
    assert follow(SERIES["zarr"], 2 * SERIES["zarr"])[0] <= 10


def test_threads_may_read_neighbours_in_any_order() -> None:
    paths, rng = SERIES["zarr"], random.Random(1)
    shuffled = [path for start in range(0, 600, 10) for path in rng.sample(paths[start : start + 10], 10)]
    assert follow(paths, shuffled)[0] <= 30


def test_single_scattered_and_partial_reads_fetch_little_else() -> None:
    paths = [f"c/{number}" for number in range(10_000)]
    assert not follow(paths, paths[:2])[1]
    assert not follow(paths, paths[::7])[1]
    assert not follow(paths, paths[:500], read_bytes=SIZE_BYTES // 10)[1]
    assert len(follow(paths, random.Random(1).sample(paths, 500))[1]) <= 25
