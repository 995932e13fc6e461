"""The peers of the swarm that one download knows: which are connected, which are banned, and which to try next.

The scheduler (`scheduler.py`) passes it the events about peers. The list also keeps the piece picker's count of copies
in step with the connections.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Final

from cluster.api.network.acceptor import ConnectionSlots
from peer.bitfield import PieceSet, without
from peer.strategy import events as ev
from peer.strategy.events import Action, Fault
from peer.strategy.peer_stats import Contact, SourcePeer
from peer.strategy.piece_picker import PiecePicker

CONNECTIONS_MAX: Final = 48  # a download opens no more; other peers may open further connections to it
# Of these, to leechers, counting those that they opened. The news about pieces grows with the square of this number.
LEECHER_CONNECTIONS_MAX: Final = 8
# A leecher with this many connections to leechers refuses more. A newcomer knows only the peers that came earlier.
# Without this limit all newcomers would connect to the first few peers, which would then do all the uploading.
LEECHER_CONNECTIONS_ACCEPTED_MAX: Final = 10
# Until it has received its first pieces, a download wants fewer. Each connection takes room at two peers, so this must be
# less than half of what a leecher accepts. Otherwise a crowd fills up as it arrives, and all refuse the last peers.
FIRST_LEECHER_CONNECTIONS_MAX: Final = 4
FIRST_PIECES: Final = 4
# A download with so many connections opens further ones one at a time: it may end before it needs them.
FIRST_CONNECTIONS: Final = 8
FURTHER_CONNECTION_SECONDS: Final = 0.25
CONNECTING_MAX: Final = 16
REPORT_AFTER_FAILURES: Final = 2
# Among so many peers, one that does not answer is more likely crowded than gone, and many would report it at once.
CROWD_PEERS: Final = 8
DROPPED_PEER_FAILURES: Final = 4  # a dropped peer is treated like one with this many connection failures
REPLACED_CONNECTION_SECONDS: Final = 30.0  # before a connection that was given up is opened again
UNVERIFIED_PEERS_MAX: Final = 1024  # limits the memory that a peer can fill with invented peers


def accepts_connection(*, complete: bool, leechers: int) -> bool:
    """Return whether a peer accepts one more connection. Seeders always do; leechers while they serve few leechers."""
    return complete or leechers < LEECHER_CONNECTIONS_ACCEPTED_MAX


class PeerList:
    """All known peers of one swarm. Appends the actions for the driver to `actions`."""

    def __init__(
        self, own_peer_id: str, picker: PiecePicker, rng: random.Random, actions: list[Action]
    ) -> None:
        self._own_peer_id = own_peer_id
        self._picker = picker
        self._rng = rng
        self._actions = actions
        self.sources: dict[str, SourcePeer] = {}
        self.candidates: set[str] = set()  # peers that may take another request
        self.connection_count = 0
        self.connect_at: float | None = 0.0  # when to call `open_connections`; None: after the next event
        self._connecting = 0
        self._received_pieces = 0
        self._further_connection_at = 0.0
        self._banned: set[str] = set()
        # Peers that only other peers named: no tracker did, and no connection reached them.
        # The slots are shared fairly among the users who named them.
        self._unverified: ConnectionSlots[str] = ConnectionSlots(UNVERIFIED_PEERS_MAX)
        # A connection was given up so that another peer can be tried. Incoming connections cannot take that turn.
        self._is_replacement_due = False

    def __getitem__(self, peer_id: str) -> SourcePeer:
        return self.sources[peer_id]

    def get(self, peer_id: str) -> SourcePeer | None:
        return self.sources.get(peer_id)

    def connected(self) -> Iterator[SourcePeer]:
        return (source for source in self.sources.values() if source.is_connected)

    def is_banned(self, peer_id: str) -> bool:
        return peer_id in self._banned

    def has_leechers(self) -> bool:
        """Return whether other peers of the swarm are still downloading."""
        return any(
            (source.is_connected or source.is_listed) and not source.is_complete
            for source in self.sources.values()
        )

    def bytes_per_second(self, now: float) -> float:
        """Return the rate at which all peers together send to us."""
        return sum(source.rate.bytes_per_second(now) for source in self.sources.values() if source.in_flight)

    def add_all_candidates(self) -> None:
        self.candidates.update(self.sources)

    # ---- events ----------------------------------------------------------------------------------------------

    def peer_joined(self, event: ev.PeerJoined, now: float) -> None:
        """Add a peer, or update what is known of it. What another peer says replaces nothing that the trackers or the
        peer itself said: it only adds an address to try last."""
        if event.peer_id == self._own_peer_id or event.peer_id in self._banned:
            return
        if not event.unverified:
            self._unverified.release(event.peer_id)
        elif event.peer_id not in self.sources:
            evicted = self._unverified.take(event.peer_id, event.named_by)
            if evicted is not None:
                self.peer_left(ev.PeerLeft(evicted), now)
        source = self._get_or_add(event.peer_id)
        if event.unverified:
            source.unverified_addresses = event.addresses
        elif event.addresses and event.addresses != source.addresses:
            source.addresses = event.addresses
            source.connect_at = min(source.connect_at, now)
        source.is_listed = True
        if not source.is_connected:
            source.is_leaving = False
            if not event.unverified or event.peer_id in self._unverified:
                source.is_complete = event.complete
            if source.contact is Contact.NONE:
                self._connect_by(source.connect_at)

    def peer_left(self, event: ev.PeerLeft, now: float) -> None:
        """Open no new connection to a peer that the trackers no longer list. An existing connection stays in use."""
        source = self.sources.get(event.peer_id)
        if source is not None:
            source.is_listed = False
            self._remove_if_unused(source)

    def on_connected(self, event: ev.Connected) -> None:
        """Use a new connection, or replace what an earlier connection said."""
        if event.peer_id == self._own_peer_id:
            return
        if event.peer_id in self._banned:
            self._actions.append(ev.DropPeer(event.peer_id, "it sent a wrong piece before", banned=True))
            return
        self._unverified.release(event.peer_id)
        source = self._get_or_add(event.peer_id)
        self._stop_connecting(source)
        if source.is_connected:
            self._picker.remove_copies(source.have)
        else:
            source.contact = Contact.CONNECTED
            self.connection_count += 1
        source.addresses = event.addresses or source.addresses
        source.connect_failures = 0
        source.is_leaving = False
        source.have = event.have
        source.is_complete = self._picker.is_full(event.have)
        source.can_choose = True
        self._picker.add_copies(event.have)
        self.candidates.add(event.peer_id)

    def on_disconnected(self, event: ev.Disconnected, now: float) -> None:
        """Plan when to try the peer again, unless it left the swarm."""
        source = self.sources.get(event.peer_id)
        if source is None:
            return
        self._stop_connecting(source)
        self._disconnect(source)
        if event.leaving:
            source.is_leaving = True
            source.is_listed = False
        else:
            source.connection_failed(now, self._rng)
            is_unreachable = not event.reached and source.connect_failures == REPORT_AFTER_FAILURES
            if is_unreachable and source.peer_id not in self._unverified:
                self.report(source, Fault.UNREACHABLE)
        self._connect_by(now)
        self._remove_if_unused(source)

    # ---- changes that follow from requests and news ----------------------------------------------------------

    def add_pieces(self, source: SourcePeer, pieces: PieceSet) -> bool:
        """Note new pieces of a connected peer. Return whether one of them could be requested."""
        new = without(pieces, source.have)
        if not new or not source.is_connected:
            return False
        source.have |= new
        self._picker.add_copies(new)
        if self._picker.is_full(source.have):
            source.is_complete = True
            # It got its pieces from other peers, so it is not the only source of any.
            source.can_choose = False
        return bool(new & self._picker.free)

    def piece_verified(self, peer_id: str, length_bytes: int, now: float) -> None:
        """Note that a peer sent a missing piece. After the first pieces, more connections may be opened."""
        self.sources[peer_id].piece_verified(length_bytes)
        self._received_pieces += 1
        if self._received_pieces == FIRST_PIECES:
            self._connect_by(now)

    def remove_piece(self, source: SourcePeer, index: int) -> None:
        """Note that a peer does not have a piece that it was thought to have."""
        if source.have >> index & 1:
            source.have ^= 1 << index
            self._picker.remove_copies(1 << index)
            source.is_complete = False

    def drop(self, source: SourcePeer, now: float, reason: str, *, banned: bool = False) -> None:
        """Close the connection to a peer: for ever if `banned`, otherwise until the peer is named again."""
        self._disconnect(source)
        self._stop_connecting(source)
        source.is_listed = False
        source.connect_failures = max(source.connect_failures, DROPPED_PEER_FAILURES)
        source.connection_failed(now, self._rng)
        if banned:
            self._banned.add(source.peer_id)
        self._connect_by(now)
        self._actions.append(ev.DropPeer(source.peer_id, reason, banned))

    def report(self, source: SourcePeer, fault: Fault) -> None:
        """Report a peer to the trackers, once for each kind of fault. In a crowd, report only wrong pieces."""
        is_crowd = len(self.sources) - len(self._unverified) >= CROWD_PEERS
        if fault not in source.reported and (fault is Fault.BAD_PIECE or not is_crowd):
            source.reported.add(fault)
            self._actions.append(ev.ReportPeer(source.peer_id, fault))

    # ---- connections -----------------------------------------------------------------------------------------

    def open_connections(self, now: float) -> None:
        """Open connections to random known peers, to both seeders and leechers. Unverified peers come last."""
        self.connect_at = None
        replacements = 1 if self._is_replacement_due else 0
        room = min(CONNECTIONS_MAX - self.connection_count, CONNECTING_MAX) - self._connecting
        room = max(room, replacements)
        if room <= 0:
            return  # the end of any connection or attempt sets `connect_at` again
        if self.connection_count >= FIRST_CONNECTIONS:
            if now < self._further_connection_at:
                self._connect_by(self._further_connection_at)
                return
            room, self._further_connection_at = 1, now + FURTHER_CONNECTION_SECONDS
        seeders: list[SourcePeer] = []
        leechers: list[SourcePeer] = []
        for source in self.sources.values():
            if source.contact is not Contact.NONE or not (source.is_listed and source.all_addresses):
                continue
            if source.connect_at <= now:
                (seeders if source.is_complete else leechers).append(source)
            else:
                self._connect_by(source.connect_at)
        for sources in (seeders, leechers):
            self._rng.shuffle(sources)
            sources.sort(key=lambda source: source.peer_id in self._unverified)
        leechers = leechers[: max(self._leecher_room(), replacements)]
        self._is_replacement_due = False
        if len(seeders) + len(leechers) > room:
            self._connect_by(now)
            if len(seeders) > room // 2:  # leave room for leechers: they have more free upload slots
                seeders = seeders[: max(room // 2, room - len(leechers))]
        for source in (seeders + leechers)[:room]:
            source.contact = Contact.CONNECTING
            self._connecting += 1
            self._actions.append(ev.Connect(source.peer_id, source.all_addresses))

    def replace_useless_connection(self, now: float) -> None:
        """Give up a peer without missing pieces, if all connections are taken and another peer could be tried."""
        is_full = self.connection_count >= CONNECTIONS_MAX or not self._leecher_room()
        if is_full:
            useless = (source for source in self.connected() if not source.have & self._picker.free)
            self._replace_one(useless, "it has none of the missing pieces", now)

    def replace_idle_connection(self, now: float) -> bool:
        """The same for a peer that has not served its last request. Return whether one was given up."""
        idle = (source for source in self.connected() if source.available_at > now)
        return self.connection_count >= CONNECTIONS_MAX and self._replace_one(idle, "it sends nothing", now)

    def _replace_one(self, sources: Iterator[SourcePeer], reason: str, now: float) -> bool:
        has_other = any(
            source.is_listed and not source.is_connected and source.connect_at <= now
            for source in self.sources.values()
        )
        source = next((each for each in sources if not each.requests), None) if has_other else None
        if source is None:
            return False
        self._disconnect(source)
        source.connect_at = now + REPLACED_CONNECTION_SECONDS
        self._actions.append(ev.DropPeer(source.peer_id, reason))
        self._is_replacement_due = True
        self._connect_by(now)
        return True

    def _leecher_room(self) -> int:
        """Return how many more connections to leechers are wanted. Those that are being opened count as open."""
        is_new = self._received_pieces < FIRST_PIECES
        wanted = FIRST_LEECHER_CONNECTIONS_MAX if is_new else LEECHER_CONNECTIONS_MAX
        count = sum(
            source.contact is not Contact.NONE and not source.is_complete for source in self.sources.values()
        )
        return max(0, wanted - count)

    def _connect_by(self, at: float) -> None:
        if self.connect_at is None or at < self.connect_at:
            self.connect_at = at

    def _stop_connecting(self, source: SourcePeer) -> None:
        if source.contact is Contact.CONNECTING:
            source.contact = Contact.NONE
            self._connecting -= 1
            self._connect_by(0.0)

    def _disconnect(self, source: SourcePeer) -> None:
        if source.is_connected:
            source.contact = Contact.NONE
            self.connection_count -= 1
            self._picker.remove_copies(source.have)
            source.have = 0

    def _get_or_add(self, peer_id: str) -> SourcePeer:
        source = self.sources.get(peer_id)
        if source is None:
            source = self.sources[peer_id] = SourcePeer(peer_id)
        return source

    def _remove_if_unused(self, source: SourcePeer) -> None:
        """Forget a peer that is gone, unless it sent pieces: its measurements help if it returns."""
        is_in_use = source.contact is not Contact.NONE or source.is_listed or source.requests
        if not is_in_use and not source.received_bytes:
            del self.sources[source.peer_id]
            self._unverified.release(source.peer_id)
