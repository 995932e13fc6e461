"""Builds the live view of a running download from its scheduler's state. Nothing is stored between calls."""

from __future__ import annotations

import asyncio
from typing import Final

import msgspec

from peer.bitfield import PieceSet, full_mask, without
from peer.download.driver import Contribution, DownloadDriver
from peer.strategy.piece_picker import PiecePicker
from trimaran.reports import PeerActivity, PieceState, SwarmSnapshot

CELLS_MAX: Final = 256
PEERS_MAX: Final = 8


def swarm_snapshot(driver: DownloadDriver | None) -> SwarmSnapshot | None:
    """Return the piece map and the busiest peers, or None while no pieces are being fetched."""
    if driver is None:
        return None
    picker, now = driver.scheduler.picker, asyncio.get_running_loop().time()
    known = [
        peer for peer in driver.scheduler.peers.sources.values() if peer.is_connected or peer.received_bytes
    ]
    known.sort(key=lambda peer: (not peer.is_connected, -peer.received_bytes))
    peers = [
        PeerActivity(
            peer_id=peer.peer_id,
            is_connected=peer.is_connected,
            available_pieces=peer.have.bit_count(),
            requests=peer.in_flight,
            # An idle peer's meter keeps its last rate, for the scheduler's estimates.
            rate_bytes_per_second=round(peer.rate.bytes_per_second(now)) if peer.in_flight else 0,
            **msgspec.structs.asdict(driver.sources.get(peer.peer_id, Contribution())),
        )
        for peer in known[:PEERS_MAX]
    ]
    states, copies = piece_map(picker, CELLS_MAX)
    # The order is by name, so that the rows stay in place while their numbers change.
    peers.sort(key=lambda peer: (peer.user, peer.peer_id))
    return SwarmSnapshot(
        pieces=picker.pieces, states=states, copies=copies, peers=peers, omitted_peers=len(known) - len(peers)
    )


def piece_map(picker: PiecePicker, cells_max: int) -> tuple[str, str]:
    """Return the `states` and `copies` of a `SwarmSnapshot`, with at most `cells_max` cells.

    A cell that covers several pieces shows one of them. Averaging would make all cells look alike, because
    rarest-first fetches pieces in random order. Unavailable and requested pieces are preferred, since a plain
    sample would usually miss them.
    """
    requested = without(full_mask(picker.pieces), picker.have | picker.free)
    unavailable = picker.unavailable()
    cells = min(picker.pieces, cells_max)
    states, copies = "", ""
    for cell in range(cells):
        # These are the bits of the consecutive pieces that this cell represents.
        covered = full_mask((cell + 1) * picker.pieces // cells) ^ full_mask(cell * picker.pieces // cells)
        shown: PieceSet = covered & unavailable or covered & requested or covered
        index = shown.bit_length() - 1
        if picker.has(index):
            states += PieceState.VERIFIED
        else:
            states += PieceState.REQUESTED if requested >> index & 1 else PieceState.MISSING
        copies += str(min(picker.copies(index), 9))
    return states, copies
