"""Decides which peers get a `have` announcement promptly, and which get it later in a batch.

In a large swarm, one message per connection and piece would take a fifth of the CPU time. `SwarmConnections`
therefore announces promptly only to the peers that can act on it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from peer.bitfield import PieceSet, without

URGENT_SECONDS: Final = 0.02  # Pieces that are verified within this window are announced together.
LATER_SECONDS: Final = 0.25  # The batching delay for all other peers.
CHOICE_PIECES: Final = 2  # A peer that already knows of this many needed pieces here can wait.


class ConnectedPeer(Protocol):
    have: PieceSet  # The remote peer's pieces.
    announced: PieceSet  # The local pieces that were announced to the remote peer.


def urgent_peers[PeerT: ConnectedPeer, Peer: ConnectedPeer](
    ours: PieceSet, all_pieces: PieceSet, peers: Sequence[PeerT]
) -> list[PeerT]:
    """Return the connected peers that need our new pieces announced now.

    - A leecher does if it lacks an unannounced piece, and knows of few other pieces to request from us.
    - A seeder does if there is another seeder, because both would otherwise upload the same pieces.
    - Every peer does when our download completes.
    """
    several_seeders = sum(peer.have == all_pieces for peer in peers) > 1

    def is_urgent(peer: ConnectedPeer) -> bool:
        if peer.have == all_pieces:
            return several_seeders
        lacking = without(ours, peer.have)
        needs_unannounced = bool(without(lacking, peer.announced))
        return needs_unannounced and (lacking & peer.announced).bit_count() < CHOICE_PIECES

    return [peer for peer in peers if ours == all_pieces or is_urgent(peer)]
