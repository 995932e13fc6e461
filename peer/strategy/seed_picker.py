"""Seeder-side piece selection for `RequestNext`, with the same goal as BitTorrent's super-seeding (BEP 16).

Downloaders that choose for themselves often request the same piece before they learn of each other's copies.
A lone seeder then uploads about 20% more than the file before every piece has a copy. To avoid that, the
piece server calls `SeedPicker.pick`, which chooses a piece that no leecher has or is currently receiving.

An upload counts as a copy for `UNCONFIRMED_SECONDS`. If the downloader has not announced the piece by then, the piece
becomes eligible again, so a slow or lying downloader cannot monopolize it. Each seeder has its own random seed, so
seeders tend to send different pieces.
"""

from __future__ import annotations

import hashlib
import random
from itertools import takewhile
from typing import Final

from peer.bitfield import PieceCounts, PieceSet, full_mask, random_piece, without

UNCONFIRMED_SECONDS: Final = 2.0


class SeedPicker:
    """Chooses pieces to seed in one swarm. Downloaders are identified by `peer_id`.

    The swarm connections report what other peers have (`peer_*`), and the piece server reports its uploads
    (`send_started`, `end_send`). A choice among 4,096 pieces takes about 10 µs, however many downloaders there are.
    """

    def __init__(self, peer_id: str, manifest_id: str, pieces: int) -> None:
        self._all = full_mask(pieces)
        # The pieces of each connected peer, but none for peers that connected as seeders. If their pieces counted, a
        # second seeder would give every piece a copy, and `pick` would never choose one.
        self._counted: dict[str, PieceSet] = {}
        # The deadlines of the unconfirmed uploads, by downloader and piece, earliest first.
        self._sends: dict[tuple[str, int], float] = {}
        self._copies = PieceCounts()  # Counts the copies in `_counted` and `_sends`.
        seed = hashlib.sha256(f"{peer_id}/{manifest_id}".encode()).digest()
        self._rng = random.Random(seed)  # noqa: S311 - only breaks ties

    def peer_connected(self, peer_id: str, have: PieceSet) -> None:
        """Set the pieces of a connected peer, replacing those from an earlier connection."""
        self.peer_disconnected(peer_id)
        self._counted[peer_id] = 0
        if have != self._all:
            self.peer_has(peer_id, have)

    def peer_has(self, peer_id: str, pieces: PieceSet) -> None:
        if peer_id in self._counted:
            self._copies.add(without(pieces, self._counted[peer_id]))
            self._counted[peer_id] |= pieces

    def peer_disconnected(self, peer_id: str) -> None:
        self._copies.remove(self._counted.pop(peer_id, 0))

    def pick(self, among: PieceSet, now: float) -> int | None:
        """Return the piece to send, or None if every piece of `among` has a copy already."""
        self._remove_expired(now)
        candidates = without(among, self._copies.at_least_one())
        return random_piece(candidates, self._rng) if candidates else None

    def send_started(self, downloader: str, index: int, now: float) -> None:
        """Count an upload as a copy, even if it was requested by index. Repeating it does not extend the deadline."""
        self._remove_expired(now)  # `pick` is never called if downloaders request every piece by index.
        if (downloader, index) not in self._sends:
            self._sends[downloader, index] = now + UNCONFIRMED_SECONDS
            self._copies.add(1 << index)

    def end_send(self, downloader: str, index: int) -> None:
        """Stop counting an upload, because it has failed or expired."""
        if self._sends.pop((downloader, index), None) is not None:
            self._copies.remove(1 << index)

    def _remove_expired(self, now: float) -> None:
        for send in list(takewhile(lambda send: self._sends[send] <= now, self._sends)):
            self.end_send(*send)
