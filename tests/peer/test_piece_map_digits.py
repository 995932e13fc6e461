"""The digits with which the transfer list and the web UI show which parts of a file are complete."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from peer.bitfield import density_map, full_mask, mask_of


def test_a_digit_tells_how_much_of_a_part_is_complete() -> None:
    assert density_map(0, 4, 100) == "0000"
    assert density_map(mask_of([0, 3]), 4, 100) == "9009"
    assert density_map(mask_of([0, 1, 2, 4]), 8, 2) == "73"
    assert density_map(0, 0, 100) == ""


@given(pieces=st.integers(1, 400), parts_max=st.integers(1, 120), data=st.data())
def test_only_a_complete_part_has_a_nine_and_only_an_empty_one_a_zero(
    pieces: int, parts_max: int, data: st.DataObject
) -> None:
    mask = data.draw(st.integers(0, full_mask(pieces)))
    digits = density_map(mask, pieces, parts_max)
    assert len(digits) == min(pieces, parts_max)
    assert (set(digits) == {"9"}) == (mask == full_mask(pieces))
    assert (set(digits) == {"0"}) == (mask == 0)
