"""Which connected peers get a `have` message at once instead of in a batch."""

from __future__ import annotations

from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from peer.bitfield import full_mask, mask_from_indices
from peer.swarm.have_batching import CHOICE_PIECES, urgent_peers

ALL = full_mask(13)
PIECES = st.sets(st.integers(0, 11))  # This is never all of them.


class Peer(NamedTuple):
    have: int
    announced: int = 0


@given(announced=PIECES, new=PIECES, theirs=PIECES)
def test_have_is_urgent_for_a_peer_that_lacks_the_piece_and_has_little_choice(
    announced: set[int], new: set[int], theirs: set[int]
) -> None:
    expected = bool(new - announced - theirs) and len(announced - theirs) < CHOICE_PIECES
    peer = Peer(mask_from_indices(theirs), mask_from_indices(announced))
    assert bool(urgent_peers(mask_from_indices(announced | new), ALL, [peer])) == expected


def test_have_is_urgent_for_a_seeder_only_beside_another_seeder() -> None:
    assert urgent_peers(1, ALL, [Peer(ALL), Peer(1)]) == []
    assert urgent_peers(1, ALL, [Peer(ALL), Peer(ALL), Peer(1)]) == [Peer(ALL), Peer(ALL)]


def test_every_peer_learns_at_once_that_the_download_is_complete() -> None:
    peers = [Peer(ALL), Peer(0, announced=ALL - 1)]
    assert urgent_peers(ALL, ALL, peers) == peers
