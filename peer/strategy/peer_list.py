"""Peer selection for one download: tracks known, connected and banned peers, and decides whom to connect to.

`PeerList` also keeps the piece picker's availability counts in sync with the open connections. The connection
limits keep a flash crowd from forming a full mesh, or from piling onto the peers that arrived first.

A ban here applies only to this download. A report goes to the trackers, which may hide the peer from the swarm.

A peer is *listed* while a tracker or peer exchange (PEX) reports it, and *unverified* while only PEX does.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from peer.bitfield import PieceSet, without
from peer.strategy import events as ev
from peer.strategy.events import Action, Misbehavior
from peer.strategy.peer_stats import ConnectionState, SourcePeer
from peer.strategy.piece_picker import PiecePicker
from trimaran.network.acceptor import ConnectionSlots

CONNECTIONS_MAX: Final = 48  # A download opens no more connections than this, but may accept more.
# The target for connections to leechers, including incoming ones. `have` traffic grows with the square of
# this number.
LEECHER_CONNECTIONS_MAX: Final = 8
# A leecher rejects connections once it has this many to other leechers. A newcomer knows only earlier peers,
# so without this limit the first few peers would do all the uploading.
LEECHER_CONNECTIONS_ACCEPTED_MAX: Final = 10
# The lower target until `FIRST_PIECES` have arrived. Each connection uses a slot at both ends, so this must
# be less than half of the accepted maximum. Otherwise early peers fill each other's slots and reject the last
# arrivals.
FIRST_LEECHER_CONNECTIONS_MAX: Final = 4
FIRST_PIECES: Final = 4
# Beyond this many, connections are opened one at a time, because the download may finish before it needs
# them.
FIRST_CONNECTIONS: Final = 8
FURTHER_CONNECTION_SECONDS: Final = 0.25
CONNECTING_MAX: Final = 16
REPORT_AFTER_FAILURES: Final = 2
# In a swarm this large, an unresponsive peer is more likely overloaded than gone, and many peers would report
# it at once.
LARGE_SWARM_PEERS: Final = 8
DROPPED_PEER_FAILURES: Final = 4  # A dropped peer is backed off as if it had this many connection failures.
REPLACED_CONNECTION_SECONDS: Final = 30.0  # The wait before reconnecting to a peer that was replaced.
UNVERIFIED_PEERS_MAX: Final = 1024  # Bounds the memory that a hostile peer can fill with fake PEX entries.


@dataclass(eq=False)
class PeerList:
    """All known peers of one swarm. It appends the resulting driver actions to the shared `actions` list."""

    _own_peer_id: str
    _picker: PiecePicker
    _rng: random.Random
    _actions: list[Action]

    def __post_init__(self) -> None:
        self.sources: dict[str, SourcePeer] = {}  # Every known peer, connected or not, by id.
        self.candidates: set[str] = set()  # The peers that the planner should consider for another request.
        # These two count the sources whose `contact` is CONNECTED and CONNECTING, and must change with it.
        self.connection_count = 0
        self._connecting = 0
        # When to call `open_connections`. None means only after an event. Each peer also has a `connect_at`
        # of its own, which is the end of its backoff.
        self.connect_at: float | None = 0.0
        self._received_pieces = 0
        self._further_connection_at = 0.0  # The earliest time for a connection beyond `FIRST_CONNECTIONS`.
        self.banned: set[str] = set()
        # Peers known only from PEX, which no tracker or connection has confirmed. The slots are shared fairly
        # among the users who reported them.
        self._unverified: ConnectionSlots[str] = ConnectionSlots(UNVERIFIED_PEERS_MAX)
        # Set when a connection was closed to try another peer, so that an incoming connection cannot take
        # that slot away.
        self._is_replacement_due = False

    def __getitem__(self, peer_id: str) -> SourcePeer:
        return self.sources[peer_id]

    def get(self, peer_id: str) -> SourcePeer | None:
        return self.sources.get(peer_id)

    def connected(self) -> Iterator[SourcePeer]:
        return (source for source in self.sources.values() if source.is_connected)

    def has_leechers(self) -> bool:
        """Return whether other peers of the swarm are still downloading."""
        return any(
            (source.is_connected or source.is_listed) and not source.is_complete
            for source in self.sources.values()
        )

    def bytes_per_second(self, now: float) -> float:
        return sum(source.rate.bytes_per_second(now) for source in self.sources.values() if source.in_flight)

    def add_all_candidates(self) -> None:
        """Make the planner reconsider every peer, for example after a piece became free."""
        self.candidates.update(self.sources)

    # ---- Events ----

    def peer_joined(self, event: ev.PeerJoined, now: float) -> None:
        """Add or update a peer. PEX only adds fallback addresses, and never overrides the trackers or the peer."""
        if event.peer_id == self._own_peer_id or event.peer_id in self.banned:
            return
        if not event.unverified:
            self._unverified.release(event.peer_id)
        elif self._needs_unverified_slot(event.peer_id):
            evicted = self._unverified.take(event.peer_id, event.named_by)
            if evicted is not None:
                self.peer_left(evicted)
        source = self._get_or_add(event.peer_id)
        if event.unverified:
            source.unverified_addresses = event.addresses
        elif event.addresses and event.addresses != source.addresses:
            source.addresses = event.addresses
            source.connect_at = min(source.connect_at, now)  # New addresses end the backoff.
        source.is_listed = True
        if not source.is_connected:
            # Believe the trackers, and believe PEX only about a peer that is known from nothing else.
            if not event.unverified or event.peer_id in self._unverified:
                source.is_complete = event.complete
            if source.contact is ConnectionState.NONE:
                self._schedule_connect(source.connect_at)

    def peer_left(self, peer_id: str) -> None:
        """Open no new connection to a peer that the trackers no longer list. An existing connection stays in use."""
        source = self.sources.get(peer_id)
        if source is not None:
            source.is_listed = False
            self._remove_if_unused(source)

    def end_backoffs(self, source: SourcePeer, now: float) -> None:
        """Allow connections and requests to a peer at once, because the cause of its failures may be gone."""
        source.connect_failures = 0
        source.connect_at = source.available_at = now
        self._schedule_connect(now)
        self.candidates.add(source.peer_id)

    def on_connected(self, event: ev.Connected) -> None:
        """Register a new connection. Its bitfield replaces that of any earlier connection."""
        if event.peer_id == self._own_peer_id:
            return
        if event.peer_id in self.banned:
            self._actions.append(ev.DropPeer(event.peer_id, "it sent a wrong piece before", banned=True))
            return
        self._unverified.release(event.peer_id)
        source = self._get_or_add(event.peer_id)
        self._stop_connecting(source)
        if source.is_connected:
            self._picker.remove_copies(source.have)
        else:
            source.contact = ConnectionState.CONNECTED
            self.connection_count += 1
        source.addresses = event.addresses or source.addresses
        source.connect_failures = 0
        source.have = event.have
        source.is_complete = self._picker.is_full(event.have)
        source.can_choose = True
        self._picker.add_copies(event.have)
        self.candidates.add(event.peer_id)

    def on_disconnected(self, event: ev.Disconnected, now: float) -> None:
        """Schedule a reconnection with backoff, unless the peer left the swarm."""
        source = self.sources.get(event.peer_id)
        if source is None:
            return
        self._stop_connecting(source)
        self._disconnect(source)
        if event.leaving:
            source.is_listed = False
        else:
            source.connection_failed(now, self._rng)
            is_unreachable = not event.reached and source.connect_failures == REPORT_AFTER_FAILURES
            if is_unreachable and source.peer_id not in self._unverified:
                self.report(source, Misbehavior.UNREACHABLE)
        self._schedule_connect(now)
        self._remove_if_unused(source)

    # ---- Changes caused by requests and `have` messages ----

    def add_pieces(self, source: SourcePeer, pieces: PieceSet) -> bool:
        """Record new pieces of a connected peer. Return whether any of them can be requested."""
        new = without(pieces, source.have)
        if not new or not source.is_connected:
            return False
        source.have |= new
        self._picker.add_copies(new)
        if self._picker.is_full(source.have):
            source.is_complete = True
            # The peer downloaded its pieces from others, so it is not the only source of any piece.
            source.can_choose = False
        return bool(new & self._picker.free)

    def piece_verified(self, peer_id: str, length_bytes: int, now: float) -> None:
        """Record that a peer delivered a missing piece. After `FIRST_PIECES`, more connections may be opened."""
        self.sources[peer_id].piece_verified(length_bytes)
        self._received_pieces += 1
        if self._received_pieces == FIRST_PIECES:
            self._schedule_connect(now)

    def remove_piece(self, source: SourcePeer, index: int) -> None:
        """Record that a peer does not have a piece that it advertised."""
        if source.have >> index & 1:
            source.have ^= 1 << index
            self._picker.remove_copies(1 << index)
            source.is_complete = False

    def drop(self, source: SourcePeer, now: float, reason: str, *, banned: bool = False) -> None:
        """Disconnect a peer: permanently if `banned`, and otherwise until it is reported again.

        The caller must first cancel the peer's open requests.
        """
        self._disconnect(source)
        self._stop_connecting(source)
        source.is_listed = False
        source.connect_failures = max(source.connect_failures, DROPPED_PEER_FAILURES)
        source.connection_failed(now, self._rng)
        if banned:
            self.banned.add(source.peer_id)
        self._schedule_connect(now)
        self._actions.append(ev.DropPeer(source.peer_id, reason, banned))

    def report(self, source: SourcePeer, fault: Misbehavior) -> None:
        """Report a peer to the trackers, once per kind of fault. In a large swarm, report only corrupt pieces."""
        is_large_swarm = len(self.sources) - len(self._unverified) >= LARGE_SWARM_PEERS
        if fault not in source.reported and (fault is Misbehavior.BAD_PIECE or not is_large_swarm):
            source.reported.add(fault)
            self._actions.append(ev.ReportPeer(source.peer_id, fault))

    # ---- Connections ----

    def open_connections(self, now: float) -> None:
        """Open connections to random known peers, to both seeders and leechers. Unverified peers come last."""
        self.connect_at = None
        # A replacement gets one slot, even if the limits have been reached again in the meantime.
        replacements = 1 if self._is_replacement_due else 0
        free_slots = min(CONNECTIONS_MAX - self.connection_count, CONNECTING_MAX) - self._connecting
        free_slots = max(free_slots, replacements)
        if free_slots <= 0:
            return  # `connect_at` is set again when any connection or attempt ends.
        if self.connection_count >= FIRST_CONNECTIONS:
            if now < self._further_connection_at:
                self._schedule_connect(self._further_connection_at)
                return
            free_slots, self._further_connection_at = 1, now + FURTHER_CONNECTION_SECONDS
        seeders, leechers = self._connectable_peers(now)
        leechers = leechers[: max(self._free_leecher_slots(), replacements)]
        self._is_replacement_due = False
        if len(seeders) + len(leechers) > free_slots:
            self._schedule_connect(now)  # Run again for the peers that get no slot now.
            # Seeders get half of the slots, and any that the leechers do not fill. Leechers have more spare
            # upload capacity.
            seeder_slots = max(free_slots // 2, free_slots - len(leechers))
            seeders = seeders[:seeder_slots]
        for source in (seeders + leechers)[:free_slots]:
            source.contact = ConnectionState.CONNECTING
            self._connecting += 1
            self._actions.append(ev.Connect(source.peer_id, source.all_addresses))

    def _connectable_peers(self, now: float) -> tuple[list[SourcePeer], list[SourcePeer]]:
        """Return the seeders and the leechers that may be dialed now, shuffled, with unverified peers last.

        For peers that are still in backoff, this schedules another run of `open_connections`.
        """
        seeders: list[SourcePeer] = []
        leechers: list[SourcePeer] = []
        for source in self.sources.values():
            if source.contact is not ConnectionState.NONE or not (source.is_listed and source.all_addresses):
                continue
            if source.connect_at > now:
                self._schedule_connect(source.connect_at)
            elif source.is_complete:
                seeders.append(source)
            else:
                leechers.append(source)
        for sources in (seeders, leechers):
            self._rng.shuffle(sources)
            sources.sort(key=lambda source: source.peer_id in self._unverified)
        return seeders, leechers

    def replace_useless_connection(self, now: float) -> None:
        """If a connection limit is reached, replace one peer that has no needed piece with an unconnected peer."""
        is_full = self.connection_count >= CONNECTIONS_MAX or not self._free_leecher_slots()
        if is_full:
            useless = (source for source in self.connected() if not source.have & self._picker.free)
            self._replace_one(useless, "it has none of the missing pieces", now)

    def replace_idle_connection(self, now: float) -> bool:
        """If at `CONNECTIONS_MAX`, replace one peer that is in request backoff. Return whether one was replaced."""
        idle = (source for source in self.connected() if source.available_at > now)
        return self.connection_count >= CONNECTIONS_MAX and self._replace_one(idle, "it sends nothing", now)

    def _replace_one(self, sources: Iterator[SourcePeer], reason: str, now: float) -> bool:
        """Disconnect the first of `sources` that has no open request, if another peer can take its place.

        Return whether a connection was closed. The next `open_connections` opens its replacement.
        """
        has_other = any(
            source.is_listed and not source.is_connected and source.connect_at <= now
            for source in self.sources.values()
        )
        if not has_other:
            return False
        source = next((candidate for candidate in sources if not candidate.requests), None)
        if source is None:
            return False
        self._disconnect(source)
        source.connect_at = now + REPLACED_CONNECTION_SECONDS
        self._actions.append(ev.DropPeer(source.peer_id, reason))
        self._is_replacement_due = True
        self._schedule_connect(now)
        return True

    def _free_leecher_slots(self) -> int:
        """Return how many more leecher connections are wanted. Pending connections count as open."""
        is_new = self._received_pieces < FIRST_PIECES
        wanted = FIRST_LEECHER_CONNECTIONS_MAX if is_new else LEECHER_CONNECTIONS_MAX
        count = sum(
            source.contact is not ConnectionState.NONE and not source.is_complete
            for source in self.sources.values()
        )
        return max(0, wanted - count)

    def _schedule_connect(self, at: float) -> None:
        """Make sure that `open_connections` runs no later than `at`."""
        if self.connect_at is None or at < self.connect_at:
            self.connect_at = at

    def _stop_connecting(self, source: SourcePeer) -> None:
        if source.contact is ConnectionState.CONNECTING:
            source.contact = ConnectionState.NONE
            self._connecting -= 1
            self._schedule_connect(0.0)  # As soon as possible.

    def _disconnect(self, source: SourcePeer) -> None:
        if source.is_connected:
            source.contact = ConnectionState.NONE
            self.connection_count -= 1
            self._picker.remove_copies(source.have)
            source.have = 0

    def _needs_unverified_slot(self, peer_id: str) -> bool:
        """Return whether only PEX vouches for a peer, and the peer has no slot.

        An evicted peer stays in `sources` while it is being dialed, so its presence there proves nothing.
        """
        source = self.sources.get(peer_id)
        return source is None or not (
            source.is_listed or source.is_connected or source.addresses or peer_id in self._unverified
        )

    def _get_or_add(self, peer_id: str) -> SourcePeer:
        if peer_id not in self.sources:
            self.sources[peer_id] = SourcePeer(peer_id)
        return self.sources[peer_id]

    def _remove_if_unused(self, source: SourcePeer) -> None:
        """Forget a departed peer, unless it delivered pieces: its measurements are useful if it returns."""
        is_in_use = source.contact is not ConnectionState.NONE or source.is_listed or source.requests
        if not is_in_use and not source.received_bytes:
            del self.sources[source.peer_id]
            self._unverified.release(source.peer_id)
