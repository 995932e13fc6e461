"""Tests that compare bitfields, availability counts and the piece picker with naive models."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.bitfield import (
    BitfieldError,
    PieceCounts,
    from_wire,
    full_mask,
    mask_from_indices,
    mask_indices,
    random_piece,
    to_wire,
)
from peer.strategy.piece_picker import PiecePicker


@given(st.sets(st.integers(0, 200)))
def test_bitfield_round_trips_in_bep_3_order(indices: set[int]) -> None:
    mask = mask_from_indices(indices)
    assert mask_indices(mask) == sorted(indices)
    wire = to_wire(mask, 201)
    assert len(wire) == 26
    assert {i for i in range(201) if wire[i // 8] >> (7 - i % 8) & 1} == indices, "BEP 3's order of bits"
    assert from_wire(wire, 201) == mask


@pytest.mark.parametrize("wire", [b"", b"\0", b"\0\0\0", b"\0\x40"])
def test_bitfield_of_the_wrong_size_is_rejected(wire: bytes) -> None:
    with pytest.raises(BitfieldError):
        from_wire(wire, 9)


def test_any_of_is_uniform() -> None:
    rng = random.Random(1)
    mask = mask_from_indices([0, 1, 2, 50, 99])
    seen = Counter(random_piece(mask, rng) for _ in range(5000))
    assert set(seen) == {0, 1, 2, 50, 99}
    assert all(800 < count < 1200 for count in seen.values())


@given(
    st.lists(st.tuples(st.booleans(), st.integers(0, (1 << 20) - 1)), max_size=30),
    st.integers(1, (1 << 20) - 1),
)
def test_piece_counts_match_a_naive_counter(steps: list[tuple[bool, int]], among: int) -> None:
    counts, naive = PieceCounts(), Counter[int]()
    held: list[int] = []
    for add, mask in steps:
        if add or not held:
            counts.add(mask)
            held.append(mask)
            naive.update(mask_indices(mask))
        else:
            gone = held.pop(mask % len(held))
            counts.remove(gone)
            naive.subtract(mask_indices(gone))
    assert [counts.count(i) for i in range(20)] == [naive[i] for i in range(20)]
    assert counts.at_least_one() == mask_from_indices(i for i in range(20) if naive[i])
    least = min(naive[i] for i in mask_indices(among))
    assert counts.rarest(among) == (
        least,
        mask_from_indices(i for i in mask_indices(among) if naive[i] == least),
    )


@given(st.lists(st.tuples(st.integers(0, 4), st.integers(0, 11)), max_size=80))
def test_piece_picker_matches_a_set_model(steps: list[tuple[int, int]]) -> None:
    picker = PiecePicker(12, 0b1, random.Random(3))
    have, asked = {0}, set[int]()
    for what, index in steps:
        match what:
            case 0 if index not in have:
                picker.mark_requested(index)
                asked.add(index)
            case 1:
                picker.release(index)
                asked.discard(index)
            case 2:
                assert picker.add_piece(index) == (index not in have)
                have.add(index)
                asked.discard(index)
            case 4:
                picker.add_copies(1 << index)
        free = set(range(12)) - have - asked
        assert set(mask_indices(picker.free)) == free
        assert (picker.missing, picker.free.bit_count()) == (12 - len(have), len(free))
        choice = picker.pick(full_mask(12))
        if free:
            assert choice in free
            assert picker.copies(choice) == min(picker.copies(i) for i in free)
        else:
            assert choice is None
