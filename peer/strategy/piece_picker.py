"""Rarest-first piece selection for one download, as in BitTorrent.

The picker applies these rules, in order:

1. Consider only *free* pieces (missing, and not requested from any peer) that the peer has. If there are
   `priorities`, consider only the first set that has such a piece.
2. Prefer the piece that the fewest connected peers have. Rare pieces are the most easily lost and the most in demand.
3. Break ties at random, so that downloaders do not all request the same piece.

For streaming reads, the order given to `want` replaces rules 2 and 3. After `want`, `have` also contains the
pieces that are not wanted, so it no longer describes the disk.
"""

from __future__ import annotations

import random

from peer.bitfield import PieceCounts, PieceSet, full_mask, mask_from_indices, random_piece, without


class PiecePicker:
    def __init__(self, pieces: int, have: PieceSet, rng: random.Random) -> None:
        self.pieces = pieces
        self._all = full_mask(pieces)
        self.have: PieceSet = have & self._all
        self.free: PieceSet = self._all ^ self.have  # Missing, and not requested from any peer.
        self.order: tuple[int, ...] | None = None  # Set only for streaming reads; see `want`.
        self.priorities: list[PieceSet] = []  # Most urgent first.
        self._copies = PieceCounts()
        self._rng = rng

    @property
    def is_complete(self) -> bool:
        return self.is_full(self.have)

    @property
    def missing(self) -> int:
        return self.pieces - self.have.bit_count()

    def is_full(self, pieces: PieceSet) -> bool:
        return pieces == self._all

    def has(self, index: int) -> bool:
        return bool(self.have >> index & 1)

    def want(self, order: tuple[int, ...], requested: PieceSet) -> None:
        """Switch to streaming: treat only the pieces in `order` as missing, and pick them in that order."""
        wanted = mask_from_indices(order)
        self.order = order
        self.have, self.free = without(self._all, wanted), without(wanted, requested)

    def add_copies(self, pieces: PieceSet) -> None:
        """Count pieces that a connected peer has. Call this once for each peer and piece."""
        self._copies.add(pieces & self._all)

    def remove_copies(self, pieces: PieceSet) -> None:
        """Stop counting pieces of a peer that is no longer connected, or never had them."""
        self._copies.remove(pieces & self._all)

    def copies(self, index: int) -> int:
        """Return the number of connected peers that have a piece."""
        return self._copies.count(index)

    def unavailable(self) -> PieceSet:
        """Return the free pieces that no connected peer has."""
        return without(self.free, self._copies.at_least_one())

    def most_urgent(self, among: PieceSet) -> PieceSet:
        """Return the free pieces of `among` that have the highest priority."""
        free = among & self.free
        return next((free & pieces for pieces in self.priorities if free & pieces), free)

    def pick(self, among: PieceSet) -> int | None:
        """Return the rarest free piece of `among`, or None if none of them is free."""
        candidates = among & self.free
        if not candidates:
            return None
        if self.order is not None:
            return next(index for index in self.order if candidates >> index & 1)
        _, rarest = self._copies.rarest(candidates)
        return random_piece(rarest, self._rng)

    def mark_requested(self, index: int) -> None:
        self.free = without(self.free, 1 << index)

    def release(self, index: int) -> None:
        """Record that a piece has no open request. It becomes free again if it is still missing."""
        self.free |= without(1 << index, self.have)

    def add_piece(self, index: int) -> bool:
        """Record that a piece is verified and written. Return False if it was already present."""
        bit = 1 << index
        if self.have & bit:
            return False
        self.have |= bit
        self.free = without(self.free, bit)
        return True
