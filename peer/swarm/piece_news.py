"""The news about pieces: when a peer tells a connected peer of its new pieces.

`connections.py` sends the news by this rule. In a crowd, a message on each connection for each piece would take a fifth of
the processor time. So only a peer that can use the news gets it at once. All others get it later, in one message.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol, TypeVar

from peer.bitfield import PieceSet, without

URGENT_SECONDS: Final = 0.02  # pieces that are verified within this time are announced together
LATER_SECONDS: Final = 0.25  # the last pieces of a download may wait this long
CHOICE_PIECES: Final = 2  # a peer that can request so many pieces here does not need more yet


class ConnectedPeer(Protocol):
    """The other end of a connection."""

    @property
    def have(self) -> PieceSet:
        """Its pieces."""

    @property
    def announced(self) -> PieceSet:
        """Those of our pieces that it has been told of."""


_Peer = TypeVar("_Peer", bound=ConnectedPeer)


def urgent_peers(ours: PieceSet, all_pieces: PieceSet, peers: Sequence[_Peer]) -> list[_Peer]:
    """Return the connected peers that need the news of our new pieces now.

    - A leecher needs it if it lacks a new piece, and knows of few others to request here.
    - A seeder needs it if there is another seeder. Otherwise both would send the same pieces into the swarm.
    - Every peer needs to know that our download is complete.
    """
    several_seeders = sum(peer.have == all_pieces for peer in peers) > 1

    def is_urgent(peer: ConnectedPeer) -> bool:
        if peer.have == all_pieces:
            return several_seeders
        lacking = without(ours, peer.have)
        return (
            bool(without(lacking, peer.announced)) and (lacking & peer.announced).bit_count() < CHOICE_PIECES
        )

    return [peer for peer in peers if ours == all_pieces or is_urgent(peer)]
