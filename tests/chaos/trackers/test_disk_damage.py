"""The journal corruption helpers do exactly what they claim, and report when there is nothing to corrupt."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from chaos_tests.trackers import disk_damage


def journal(folder: Path, segments: int) -> list[Path]:
    (folder / "raft").mkdir()
    paths = [folder / "raft" / f"journal-{number:016x}" for number in range(segments)]
    for number, path in enumerate(paths):
        path.write_bytes(bytes([number]) * 1000)
    return paths


def changed(paths: list[Path]) -> list[int]:
    return [
        number
        for number, path in enumerate(paths)
        if not path.exists() or path.read_bytes() != bytes([number]) * 1000
    ]


@pytest.mark.parametrize("seed", range(5))
def test_flip_bit_and_lose_segment_each_change_one_older_segment(tmp_path: Path, seed: int) -> None:
    paths, rng = journal(tmp_path, 4), random.Random(seed)
    assert disk_damage.flip_bit(tmp_path, rng)
    (number,) = changed(paths)
    assert number < 3
    before, after = (
        int.from_bytes(content) for content in (bytes([number]) * 1000, paths[number].read_bytes())
    )
    assert (before ^ after).bit_count() == 1
    paths[number].write_bytes(bytes([number]) * 1000)
    assert disk_damage.lose_segment(tmp_path, rng)
    assert changed(paths) in ([1], [2])


def test_a_torn_write_is_appended_to_the_last_segment(tmp_path: Path) -> None:
    paths = journal(tmp_path, 3)
    assert disk_damage.tear(tmp_path, random.Random(1))
    assert changed(paths) == [2]
    assert paths[2].read_bytes().startswith(bytes([2]) * 1000)


def test_a_journal_with_too_few_segments_is_left_alone(tmp_path: Path) -> None:
    rng = random.Random(1)
    assert not disk_damage.tear(tmp_path, rng)
    journal(tmp_path, 2)
    assert not disk_damage.has_middle_segment(tmp_path)
    assert not disk_damage.lose_segment(tmp_path, rng)
    (tmp_path / "raft" / f"journal-{1:016x}").unlink()
    assert not disk_damage.flip_bit(tmp_path, rng)
