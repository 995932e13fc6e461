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

from msgspec import Struct

from peer.bitfield import PieceCounts, PieceSet, full_mask, random_piece, without

UNCONFIRMED_SECONDS_MIN: Final = 2.0
UNCONFIRMED_SECONDS_MAX: Final = 60.0


class _Send(Struct):
    downloader: str
    index: int
    deadline: float
    is_unconfirmed: bool = True  # The upload still counts: it was not confirmed, failed or expired.


class SeedPicker:
    """Chooses pieces to seed in one swarm. Downloaders are identified by `peer_id`.

    The swarm connections report what other peers have (`peer_*`), and the piece server reports its uploads
    (`send_*`). A choice among 4,096 pieces takes about 10 µs, regardless of the number of downloaders.
    """

    def __init__(self, peer_id: str, manifest_id: str, pieces: int, have: PieceSet) -> None:
        self._all = full_mask(pieces)
        self._have = have
        self._known: dict[str, PieceSet] = {}  # The pieces of each connected peer.
        # Like `_known`, but empty for peers that connected as seeders. If their pieces counted, a second
        # seeder would give every piece a copy, and `pick` would never choose one.
        self._counted: dict[str, PieceSet] = {}
        self._copies = PieceCounts()  # Counts the copies in `_counted` and `_sends`.
        self._sends: dict[str, dict[int, _Send]] = {}  # Unconfirmed uploads, by downloader and piece.
        self._deadlines: list[tuple[float, int, _Send]] = []  # A min-heap with lazy deletion.
        self._sequence = 0  # Breaks ties in the heap.
        seed = hashlib.sha256(f"{peer_id}/{manifest_id}".encode()).digest()
        self._rng = random.Random(seed)  # noqa: S311 - only breaks ties

    def add_own_pieces(self, pieces: PieceSet) -> None:
        """Add pieces that can be sent from now on."""
        self._have |= pieces

    def remove_own_pieces(self, pieces: PieceSet) -> None:
        """Remove pieces that cannot be sent any more."""
        self._have = without(self._have, pieces)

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
        if not new:
            return
        self._known[peer_id] = known | new
        self._counted[peer_id] |= new
        self._copies.add(new)
        confirmed = [send for index, send in self._sends.get(peer_id, {}).items() if new >> index & 1]
        for send in confirmed:
            self._remove(send)

    def peer_disconnected(self, peer_id: str) -> None:
        """Forget the pieces of a peer whose connection ended."""
        self._known.pop(peer_id, None)
        counted = self._counted.pop(peer_id, 0)
        if counted:
            self._copies.remove(counted)

    def pick(self, downloader: str, wanted: PieceSet, now: float) -> int | None:
        """Return the piece to send, or None if every wanted piece that we have has a copy already."""
        self._remove_expired(now)
        candidates = without(wanted & self._have, self._known.get(downloader, 0))
        if candidates:
            candidates = without(candidates, self._copies.at_least_one())
        return random_piece(candidates, self._rng) if candidates else None

    def send_started(self, downloader: str, index: int, now: float, expected_seconds: float) -> None:
        """Count an upload as a copy for four times its expected duration. Call this for requests by index
        too. If the upload is already counted, its first deadline stays.
        """
        self._remove_expired(now)  # `pick` is never called if downloaders request every piece by index.
        if index in self._sends.get(downloader, ()) or self._known.get(downloader, 0) >> index & 1:
            return
        seconds = min(max(4 * expected_seconds, UNCONFIRMED_SECONDS_MIN), UNCONFIRMED_SECONDS_MAX)
        send = _Send(downloader, index, now + seconds)
        self._sends.setdefault(downloader, {})[index] = send
        self._copies.add(1 << index)
        self._sequence += 1
        heapq.heappush(self._deadlines, (send.deadline, self._sequence, send))

    def send_failed(self, downloader: str, index: int) -> None:
        """Stop counting a send that ended before the piece was complete."""
        send = self._sends.get(downloader, {}).get(index)
        if send is not None:
            self._remove(send)

    def _remove(self, send: _Send) -> None:
        sends = self._sends[send.downloader]
        del sends[send.index]
        if not sends:
            del self._sends[send.downloader]
        send.is_unconfirmed = False
        self._copies.remove(1 << send.index)

    def _remove_expired(self, now: float) -> None:
        while self._deadlines:
            _, _, send = self._deadlines[0]
            if send.is_unconfirmed and send.deadline > now:
                return
            heapq.heappop(self._deadlines)
            if send.is_unconfirmed:
                self._remove(send)
