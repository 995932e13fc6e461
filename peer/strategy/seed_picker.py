"""The seed picker: it chooses which piece to send when a downloader leaves the choice to us (`RequestNext`).

The piece server (`sharing/server.py`) calls `pick` for each such request. When downloaders pick pieces themselves,
several request the same piece before they hear of each other's copies. A single seeder then uploads a fifth more than
the file before every piece has a copy. The seed picker avoids this: it chooses a piece that no other peer has, and that
is not being sent to any other peer.

A send counts as a copy until its deadline. If the downloader does not announce the piece by then, the send no longer
counts, so a slow or lying downloader uses no piece up. Each seeder chooses at random in its own way, so that two
seeders do not send the same pieces. When every wanted piece already has a copy elsewhere, the seed picker chooses none,
and the downloader picks by itself.
"""

from __future__ import annotations

import hashlib
import heapq
import random
from typing import Final

from msgspec import Struct

from peer.bitfield import PieceCounts, PieceSet, any_of, full_mask, without

UNCONFIRMED_SECONDS_MIN: Final = 2.0
UNCONFIRMED_SECONDS_MAX: Final = 60.0


class _Send(Struct):
    downloader: str
    index: int
    deadline: float
    is_unconfirmed: bool = True  # the downloader has not announced the piece


class SeedPicker:
    """The choices for one swarm. Downloaders are named by their `peer_id`.

    The swarm connections report what other peers have (`peer_*`), and the piece server reports its sends (`send_*`).
    A choice among 4,096 pieces takes about 10 µs, for any number of downloaders.
    """

    def __init__(self, peer_id: str, manifest_id: str, pieces: int, have: PieceSet) -> None:
        self._all = full_mask(pieces)
        self._have = have
        self._known: dict[str, PieceSet] = {}  # the pieces of each connected peer
        self._counted: dict[str, PieceSet] = {}  # the same, without peers that connected as seeders
        self._copies = PieceCounts()  # of `_counted` and `_sends`
        self._sends: dict[str, dict[int, _Send]] = {}  # by downloader and piece
        self._deadlines: list[tuple[float, int, _Send]] = []
        self._sequence = 0
        seed = hashlib.sha256(f"{peer_id}/{manifest_id}".encode()).digest()
        self._rng = random.Random(seed)  # noqa: S311 - decides between equal choices, hides nothing

    def add_own_pieces(self, pieces: PieceSet) -> None:
        """Add pieces that can be sent from now on."""
        self._have |= pieces

    def remove_own_pieces(self, pieces: PieceSet) -> None:
        """Remove pieces that cannot be sent any more."""
        self._have = without(self._have, pieces)

    def peer_connected(self, peer_id: str, have: PieceSet) -> None:
        """Set the pieces of a connected peer. This replaces what an earlier connection said."""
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
        for send in [send for index, send in self._sends.get(peer_id, {}).items() if new >> index & 1]:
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
        return any_of(candidates, self._rng) if candidates else None

    def send_started(self, downloader: str, index: int, now: float, expected_seconds: float) -> None:
        """Count a send as a copy, for four times as long as it should take. Report requests by index, too."""
        self._remove_expired(now)  # `pick` may never be called, if downloaders request all pieces by index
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
