"""Seeder-side piece selection for `RequestNext`, with the same goal as BitTorrent's super-seeding (BEP 16).

Downloaders that choose for themselves often request the same piece before they learn of each other's copies.
A lone seeder then uploads about 20% more than the file before every piece has a copy. To avoid that, the
piece server calls `SeedPicker.pick`, which chooses a piece that no leecher has or is currently receiving.

An upload counts as a copy until its deadline. If the downloader has not announced the piece by then, the
piece becomes eligible again, so a slow or lying downloader cannot monopolize it. Each seeder has its own
random seed, so seeders tend to send different pieces. If every wanted piece has a copy elsewhere, `pick`
returns None and the downloader chooses.
"""

from __future__ import annotations

import hashlib
import heapq
import random
from typing import Final

from peer.bitfield import PieceCounts, PieceSet, full_mask, random_piece, without

UNCONFIRMED_SECONDS_MIN: Final = 2.0
UNCONFIRMED_SECONDS_MAX: Final = 60.0


class SeedPicker:
    """Chooses pieces to seed in one swarm. Downloaders are identified by `peer_id`.

    The swarm connections report what other peers have (`peer_*`), and the piece server reports its uploads
    (`send_started`, `end_send`). A choice among 4,096 pieces takes about 10 µs, however many downloaders there are.
    """

    def __init__(self, peer_id: str, manifest_id: str, pieces: int) -> None:
        self._all = full_mask(pieces)
        self._known: dict[str, PieceSet] = {}  # The pieces of each connected peer.
        # Like `_known`, but empty for peers that connected as seeders. If their pieces counted, a second
        # seeder would give every piece a copy, and `pick` would never choose one.
        self._counted: dict[str, PieceSet] = {}
        self._copies = PieceCounts()  # Counts the copies in `_counted` and `_sends`.
        # The deadlines of the unconfirmed uploads, by downloader and piece.
        self._sends: dict[str, dict[int, float]] = {}
        self._deadlines: list[tuple[float, str, int]] = []  # The same as a min-heap, with lazy deletion.
        seed = hashlib.sha256(f"{peer_id}/{manifest_id}".encode()).digest()
        self._rng = random.Random(seed)  # noqa: S311 - only breaks ties

    def peer_connected(self, peer_id: str, have: PieceSet) -> None:
        """Set the pieces of a connected peer, replacing those from an earlier connection."""
        self.peer_disconnected(peer_id)
        self._known[peer_id] = have
        counted = 0 if have == self._all else have
        self._counted[peer_id] = counted
        self._copies.add(counted)

    def peer_has(self, peer_id: str, pieces: PieceSet) -> None:
        """Add new pieces of a connected peer. This confirms sends of these pieces."""
        known = self._known.get(peer_id)
        if known is None:
            return
        new = without(pieces, known)
        self._known[peer_id] = known | new
        self._counted[peer_id] |= new
        self._copies.add(new)
        for index in list(self._sends.get(peer_id, ())):
            if new >> index & 1:
                self.end_send(peer_id, index)

    def peer_disconnected(self, peer_id: str) -> None:
        self._known.pop(peer_id, None)
        self._copies.remove(self._counted.pop(peer_id, 0))

    def pick(self, downloader: str, among: PieceSet, now: float) -> int | None:
        """Return the piece to send, or None if every piece of `among` has a copy already."""
        self._remove_expired(now)
        candidates = without(among, self._known.get(downloader, 0) | self._copies.at_least_one())
        return random_piece(candidates, self._rng) if candidates else None

    def send_started(self, downloader: str, index: int, now: float, expected_seconds: float) -> None:
        """Count an upload as a copy for four times its expected duration. Call this for requests by index
        too. If the upload is already counted, its first deadline stays.
        """
        self._remove_expired(now)  # `pick` is never called if downloaders request every piece by index.
        if index in self._sends.get(downloader, ()) or self._known.get(downloader, 0) >> index & 1:
            return
        seconds = min(max(4 * expected_seconds, UNCONFIRMED_SECONDS_MIN), UNCONFIRMED_SECONDS_MAX)
        deadline = now + seconds
        self._sends.setdefault(downloader, {})[index] = deadline
        self._copies.add(1 << index)
        heapq.heappush(self._deadlines, (deadline, downloader, index))

    def end_send(self, downloader: str, index: int) -> None:
        """Stop counting an upload, because it has failed, was confirmed or has expired."""
        sends = self._sends.get(downloader, {})
        if sends.pop(index, None) is not None:
            self._copies.remove(1 << index)
            if not sends:
                del self._sends[downloader]

    def _remove_expired(self, now: float) -> None:
        while self._deadlines and self._deadlines[0][0] <= now:
            deadline, downloader, index = heapq.heappop(self._deadlines)
            # A later upload of the same piece has its own deadline.
            if self._sends.get(downloader, {}).get(index) == deadline:
                self.end_send(downloader, index)
