"""Which linked peers get the news of a piece at once."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from peer.bitfield import mask_of
from peer.swarm.piece_news import CHOICE_PIECES, is_urgent

PIECES = st.sets(st.integers(0, 11))


@given(announced=PIECES, new=PIECES, theirs=PIECES)
def test_news_is_urgent_for_a_peer_that_lacks_the_piece_and_has_little_choice(
    announced: set[int], new: set[int], theirs: set[int]
) -> None:
    expected = bool(new - announced - theirs) and len(announced - theirs) < CHOICE_PIECES
    assert is_urgent(mask_of(announced | new), mask_of(announced), mask_of(theirs)) == expected
