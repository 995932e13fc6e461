"""A deterministic discrete-event simulation of a swarm with hundreds of peers.

Each peer has the product's `PieceScheduler`, `Swarm`, `PeerExchange`, `UploadSlots` and `ConnectionSlots`, with the product's
limits. The simulation replaces the rest:

- the network: each peer has an upload rate, a download rate and a delay, and divides its rates evenly among its transfers;
- the tracker: it returns peer samples, notifies everyone of the first few peers and seeders, issues tokens,
  and may be down;
- TLS handshakes and hash verification, which take a fixed time;
- the manifest, which has no size;
- faults: peers may fail, never answer, or send corrupt pieces.

No data is sent. A piece is only a number. The same seed gives the same run, so nothing here may depend on the order of a set.
"""

from __future__ import annotations

import heapq
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import msgspec

from cluster.api.types import SWARM_SAMPLE_PEERS
from peer.bitfield import full_mask, without
from peer.download.peer_discovery import SAMPLE_SECONDS, SAMPLE_SECONDS_MAX
from peer.home.records import GroupKey
from peer.manifest import piece_bytes_for
from peer.settings import DEFAULT_TIMINGS
from peer.sharing import listener
from peer.sharing.fetcher import asking_order
from peer.sharing.server import QUEUE_SECONDS_MAX
from peer.strategy import events as ev
from peer.strategy.events import RequestFailure
from peer.strategy.head_start import RETRY_AFTER_SECONDS
from peer.strategy.scheduler import PieceScheduler
from peer.strategy.upload_slots import Busy, UploadSlots
from peer.swarm.connections import MAINTENANCE_SECONDS
from peer.swarm.have_batching import LATER_SECONDS, URGENT_SECONDS, urgent_peers
from peer.swarm.peer_exchange import PeerExchange
from peer.swarm.swarm import Swarm as SwarmState
from state_machine.rules.devices.swarm_events import FEW_PEERS_MAX
from trimaran.network.acceptor import ConnectionSlots

ADDRESSES = ("x",)
HANDSHAKES_MAX = listener.CONNECTIONS_MAX // 8  # as in `piece_server_slots`
ACCEPTED_MAX = listener.CONNECTIONS_MAX - 2 * HANDSHAKES_MAX
UNLIMITED = 1e12
HASH_BYTES_PER_SECOND = 1.5e9
PROGRESS_SECONDS = 0.2
HEADER_BYTES = 300
TOKEN_RETRY_SECONDS = 10.0  # while no tracker answers


@dataclass(eq=False, slots=True)
class Line:
    """A TLS connection, which carries either a control connection or one piece request at a time."""

    caller: SimPeer
    server: SimPeer
    then: Callable[[Line | None], None]  # Called after the handshake, with None on failure.
    flow: Flow | None = None
    is_link: bool = False


@dataclass(eq=False, slots=True)
class Link:
    """One end of a control connection. It stands in for `SwarmConnection`."""

    own: SimPeer
    other: SimPeer
    line: Line
    peer_id: str
    have: int
    announced: int
    addresses: tuple[str, ...] = ADDRESSES
    is_introduced: bool = False

    def send(self, frame: bytes) -> None:
        sim = self.own.sim
        sim.at(sim.now + self.own.delay + self.other.delay, sim.pex_arrives, self.other, frame)


@dataclass(eq=False, slots=True)
class Flow:
    """One piece request and its transfer."""

    asker: SimPeer
    server: SimPeer
    request: int
    index: int
    want: int = 0
    ticket: int = 0
    remaining: float = 0.0
    rate: float = 0.0
    updated_at: float = 0.0
    ends_at: float = 0.0
    line: Line | None = None
    reported: float = 0.0
    state: str = "queued"  # queued, moving, over


@dataclass(eq=False)
class SimPeer:
    """A simulated peer. `up` and `down` are in bytes per second. `delay` is its one-way latency to the network core."""

    sim: Swarm
    name: str
    up: float
    down: float
    delay: float
    have: int
    liar: bool = False  # Sends corrupt pieces.
    mute: bool = False  # Accepts requests but never responds.
    confirms: bool = True  # announces its pieces
    queue: UploadSlots = field(default_factory=UploadSlots)
    alive: bool = True
    joined_at: float = 0.0
    done_at: float | None = None
    is_started: bool = False  # it has the manifest
    heard_of: list[SimPeer] = field(default_factory=list)  # from the tracker, while it has no manifest
    asked_tracker_at: float = float("-inf")
    sample_seconds: float = 0.0
    sample_due_at: float = 0.0
    sampled_at_bytes: int = 0
    handshakes: list[Line] = field(default_factory=list)  # the oldest first
    handshake_count: int = 0
    idle: dict[str, list[Line]] = field(default_factory=dict)  # by server
    opening: set[str] = field(default_factory=set)
    sent_at: float | None = None  # when the next of its transfers ends
    sending: list[Flow] = field(default_factory=list)
    receiving: list[Flow] = field(default_factory=list)
    asked: dict[int, Flow] = field(default_factory=dict)
    sent: list[int] = field(default_factory=list)  # pieces whose sending began
    sent_bytes: float = 0.0
    wrong_received: int = 0
    waits: list[ev.WaitReason] = field(default_factory=list)
    reports: list[ev.ReportPeer] = field(default_factory=list)
    drive_planned: bool = False
    wake_at: float | None = None
    token_until: float = float("inf")
    # The delays of the scheduled announcements.
    pending_announcements: set[float] = field(default_factory=set)
    frames: int = 0  # sent `have` frames

    def __post_init__(self) -> None:
        sim = self.sim
        self.download = PieceScheduler(
            peer_id=self.name,
            pieces=sim.pieces,
            piece_bytes=sim.piece_bytes,
            size_bytes=sim.size_bytes,
            have=self.have,
            budget_pieces=max(2, sim.memory_bytes // sim.piece_bytes),
            rng=random.Random(f"{sim.seed}/{self.name}"),
        )
        self.state = SwarmState(self.name, GroupKey("crew", 0), f"manifest{sim.seed}", sim.pieces)
        self.state.add_pieces(self.have)
        self.choice = self.state.seed_picker
        self.connections: dict[str, Link] = self.state.connections  # type: ignore[assignment]
        self.exchange = PeerExchange(lambda seconds, *call: sim.at(sim.now + seconds, *call), sim.rng)
        self.accepted: ConnectionSlots[Line] = ConnectionSlots(ACCEPTED_MAX)

    @property
    def complete(self) -> bool:
        return self.done_at is not None


class Swarm:
    """The clock, the network and the tracker. Call `add` for each peer, and then `run`."""

    def __init__(
        self,
        size_bytes: int,
        *,
        seed: int = 0,
        piece_bytes: int | None = None,
        memory_bytes: int = 128 << 20,
        token_seconds: float = 0.0,
        listing_seconds: float = 0.0,
        handshake_seconds: float = 0.0,
    ) -> None:
        """Tokens last `token_seconds` (0 means forever). The tracker lists a new peer after `listing_seconds`.

        A peer takes `handshake_seconds` to accept each connection.
        """
        self.size_bytes = size_bytes
        self.piece_bytes = piece_bytes or piece_bytes_for(size_bytes)
        self.pieces = -(-size_bytes // self.piece_bytes)
        self.seed = seed
        self.memory_bytes = memory_bytes
        self.token_seconds = token_seconds
        self.listing_seconds = listing_seconds
        self.handshake_seconds = handshake_seconds
        self.all_pieces = full_mask(self.pieces)
        self.samples = 0  # The number of peer samples that the tracker returned.
        self.rng = random.Random(seed)
        self.now = 0.0
        self.peers: dict[str, SimPeer] = {}
        self.tracker_up = True
        self.events = 0
        self.late_bytes = 0.0  # Bytes sent to peers whose token had expired
        self.unfinished = 0  # running peers that lack pieces
        self._heap: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []
        self._leechers: list[SimPeer] = []
        self._seeders: list[SimPeer] = []
        self._sequence = 0
        self._tickets = 0
        self._flows_by_ticket: dict[int, Flow] = {}

    # ---- the clock ---------------------------------------------------------------------------------------------

    def at(self, when: float, act: Callable[..., None], *arguments: object) -> None:
        self._sequence += 1
        heapq.heappush(self._heap, (max(when, self.now), self._sequence, act, arguments))

    def run(self, until: Callable[[], bool], limit_seconds: float) -> bool:
        """Run until `until` returns True. Return False if the time limit comes first, or if no event is left."""
        while self._heap:
            if until():
                return True
            if self._heap[0][0] > limit_seconds:
                self.now = limit_seconds
                return until()
            when, _, act, arguments = heapq.heappop(self._heap)
            self.now = when
            self.events += 1
            act(*arguments)
        return until()

    def run_until_done(self, limit_seconds: float) -> bool:
        """Run until every running peer has the whole file."""
        return self.run(self.all_done, limit_seconds)

    def all_done(self) -> bool:
        return not self.unfinished

    # ---- the tracker -------------------------------------------------------------------------------------------

    def add(
        self,
        name: str,
        *,
        up: float,
        down: float = UNLIMITED,
        delay: float = 0.0002,
        have: int = 0,
        has_manifest: bool = True,
        **traits: bool,
    ) -> SimPeer:
        peer = SimPeer(self, name, up, down, delay, have, **traits)
        peer.joined_at = self.now
        peer.done_at = self.now if peer.download.picker.is_complete else None
        self.unfinished += peer.done_at is None
        self.peers[name] = peer
        if self.token_seconds:
            self._renew(peer)
        if has_manifest:
            self._start(peer, None, [])
        else:
            self._fetch_manifest(peer, self._sample())
        return peer

    def add_seeder(self, name: str, *, up: float, **more: object) -> SimPeer:
        return self.add(name, up=up, have=full_mask(self.pieces), **more)  # type: ignore[arg-type]

    def _announce(self, peer: SimPeer) -> None:
        if self.tracker_up:
            if self.listing_seconds:
                self.at(self.now + self.listing_seconds, self._list, peer)
            else:
                self._list(peer)

    def _list(self, peer: SimPeer) -> None:
        listed = self._seeders if peer.complete else self._leechers
        if not peer.alive or peer in listed:
            return
        if peer.complete and peer in self._leechers:
            self._leechers.remove(peer)
        listed.append(peer)
        if len(self._seeders) + (0 if peer.complete else len(self._leechers)) <= FEW_PEERS_MAX:
            for other in self.peers.values():
                other.heard_of.append(peer)
                self._tell(other, [peer])

    def _sample(self) -> list[SimPeer]:
        """Model `SwarmSamples`: half of the sample are seeders, if there are enough."""
        if not self.tracker_up:
            return []
        self.samples += 1
        count = max(SWARM_SAMPLE_PEERS // 2, SWARM_SAMPLE_PEERS - len(self._leechers))
        seeders = self.rng.sample(self._seeders, min(len(self._seeders), count))
        count = min(len(self._leechers), SWARM_SAMPLE_PEERS - len(seeders))
        return seeders + self.rng.sample(self._leechers, count)

    def _tell(self, peer: SimPeer, others: list[SimPeer]) -> None:
        """Model `PeerDiscovery.add_peers`."""
        if len(others) >= SWARM_SAMPLE_PEERS:
            peer.sample_seconds = min(2 * peer.sample_seconds, SAMPLE_SECONDS_MAX) or SAMPLE_SECONDS
            peer.sample_due_at = self.now + peer.sample_seconds
        for other in others:
            self._feed(peer, ev.PeerJoined(other.name, ADDRESSES, other.complete))

    def _find_peers(self, peer: SimPeer) -> None:
        """Model `PeerDiscovery.find`."""
        has_source = peer.download.wait_reason in (None, ev.WaitReason.BUSY, ev.WaitReason.REJECTED)
        if peer.sample_seconds:
            if self.now < peer.sample_due_at:
                return
            before_bytes, peer.sampled_at_bytes = (
                peer.sampled_at_bytes,
                sum(source.received_bytes for source in peer.download.peers.sources.values()),
            )
            if (
                has_source
                and peer.sampled_at_bytes > before_bytes
                and peer.download.peers.connection_count > 1
            ):
                peer.sample_due_at = self.now + SAMPLE_SECONDS
                return
        if peer.asked_tracker_at <= self.now:
            peer.asked_tracker_at = max(self.now, peer.asked_tracker_at + DEFAULT_TIMINGS.peer_lookup_seconds)
            self.at(peer.asked_tracker_at, lambda: peer.complete or self._tell(peer, self._sample()))

    def _fetch_manifest(self, peer: SimPeer, sample: list[SimPeer]) -> None:
        """Model `Fetcher`, but ask one peer at a time and keep the first sample."""
        sample = list(dict.fromkeys(sample + peer.heard_of))
        self.rng.shuffle(sample)
        left = iter(asking_order(sample))  # type: ignore[arg-type]

        def ask_next(line: Line | None = None) -> None:
            if line is not None:
                self._keep(line)
                line.server.state.head_start.count(peer.name, self.now)
                self._start(peer, line.server, sample)
            elif (other := next(left, None)) is not None:
                self._dial(peer, other, ask_next)  # type: ignore[arg-type]
            else:
                self.at(
                    self.now + DEFAULT_TIMINGS.peer_retry_seconds * self.rng.uniform(0.75, 1.25),
                    self._fetch_manifest,
                    peer,
                    sample,
                )

        ask_next()

    def _start(self, peer: SimPeer, answered: SimPeer | None, sample: list[SimPeer]) -> None:
        """Model `DownloadRunner`. `answered` is the peer that sent the manifest."""
        peer.is_started = True
        if not peer.complete:
            peer.state.head_start.end()
            if answered is not None and answered.complete:
                self._feed(peer, ev.Connected(answered.name, self.all_pieces, ADDRESSES))
                self._open(peer, answered)
            self._tell(peer, sample or self._sample())
            self._find_peers(peer)
            self._drive_soon(peer)
        self._announce(peer)
        self._maintain(peer)

    def _maintain(self, peer: SimPeer) -> None:
        if peer.alive:
            peer.exchange.introduce_newcomers(peer.state)
            self.at(self.now + MAINTENANCE_SECONDS * self.rng.uniform(0.8, 1.2), self._maintain, peer)

    def _renew(self, peer: SimPeer) -> None:
        """Issue a token, and renew it at half its lifetime. While the tracker is down, retry periodically."""
        if not peer.alive:
            return
        if not self.tracker_up:
            self.at(self.now + TOKEN_RETRY_SECONDS * (0.7 + 0.6 * self.rng.random()), self._renew, peer)
            return
        peer.token_until = self.now + self.token_seconds
        self._feed(peer, ev.TokenRenewed())
        self.at(self.now + self.token_seconds / 2, self._renew, peer)
        self.at(peer.token_until, self.expire_token, peer)

    def expire_token(self, peer: SimPeer) -> None:
        """End the transfers to a peer whose token was not renewed."""
        if peer.token_until > self.now or not peer.alive:
            return
        self._feed(peer, ev.TokenExpired())
        for flow in list(peer.receiving):
            self._cancel_at_server(flow)
            self._answer(flow, ev.PieceFailed(flow.request, RequestFailure.DISCONNECTED))

    def tracker(self, up: bool) -> None:
        self.tracker_up = up
        for peer in self.peers.values():
            if peer.alive:
                self._feed(peer, ev.TrackersReachable() if up else ev.TrackersUnreachable())

    def kill(self, peer: SimPeer, *, graceful: bool = False) -> None:
        """Stop a peer. Its connections and transfers end at once."""
        self.unfinished -= peer.done_at is None
        peer.alive = False
        for listed in (self._leechers, self._seeders):
            if graceful and peer in listed:  # the tracker does not notice in time that a peer has failed
                listed.remove(peer)
        for link in list(peer.connections.values()):
            self._disconnect(peer, link.other, leaving=graceful)
        for flow in list(peer.sending) + self._queued_at(peer):
            self._break(flow, RequestFailure.DISCONNECTED)
        for flow in list(peer.asked.values()):
            self._cancel_at_server(flow)

    def _queued_at(self, server: SimPeer) -> list[Flow]:
        return [
            flow
            for peer in self.peers.values()
            for flow in peer.asked.values()
            if flow.server is server and flow.state == "queued"
        ]

    # ---- the driver of a peer ---------------------------------------------------------------------------------------

    def _feed(self, peer: SimPeer, event: ev.Event) -> None:
        if peer.done_at is None and peer.is_started and peer.alive and peer.download.feed(event, self.now):
            self._drive_soon(peer)

    def _drive_soon(self, peer: SimPeer) -> None:
        if not peer.drive_planned:
            peer.drive_planned = True
            self.at(self.now, self._drive, peer)

    def _wake(self, peer: SimPeer, wake_at: float) -> None:
        if wake_at == peer.wake_at:
            peer.wake_at = None
            self._drive(peer)

    def _drive(self, peer: SimPeer) -> None:
        peer.drive_planned = False
        if not peer.alive:
            return
        for action in peer.download.actions(self.now):
            match action:
                case ev.RequestPiece():
                    server = self.peers[action.peer_id]
                    flow = Flow(peer, server, action.request, action.index)
                    peer.asked[action.request] = flow
                    self._request(flow)
                case ev.RequestNext():
                    server = self.peers[action.peer_id]
                    flow = Flow(peer, server, action.request, -1, action.want)
                    peer.asked[action.request] = flow
                    self._request(flow)
                case ev.CancelRequest():
                    flow = peer.asked.pop(action.request, None)  # type: ignore[assignment]
                    if flow is not None:
                        self.at(self.now + self._one_way(peer, flow.server), self._cancel_at_server, flow)
                case ev.PushHave():
                    peer.state.add_pieces(action.pieces)
                    if peer.confirms:
                        for delay in sorted({URGENT_SECONDS, LATER_SECONDS} - peer.pending_announcements):
                            peer.pending_announcements.add(delay)
                            self.at(self.now + delay, self._announce_pieces, peer, delay)
                case ev.Connect():
                    self._open(peer, self.peers[action.peer_id])
                case ev.DropPeer():
                    self._disconnect(peer, self.peers[action.peer_id], is_dropped=True)
                case ev.ReportPeer():
                    peer.reports.append(action)
                case ev.FindPeers():
                    self._find_peers(peer)
                case ev.Done():
                    self.unfinished -= peer.done_at is None
                    peer.done_at = self.now
                    self._announce(peer)
        if peer.download.wait_reason is not None:
            peer.waits.append(peer.download.wait_reason)
        wake_at = peer.download.wake_at
        if wake_at is not None and wake_at != peer.wake_at:
            assert wake_at >= self.now
            self.at(max(wake_at, self.now + 0.0001), self._wake, peer, wake_at)
        peer.wake_at = wake_at

    def _one_way(self, one: SimPeer, other: SimPeer) -> float:
        return one.delay + other.delay

    # ---- connections, as `LimitedServer` and `SwarmConnections` make them ---------------------------------------------

    def _dial(self, peer: SimPeer, server: SimPeer, then: Callable[[Line | None], None]) -> None:
        line = Line(peer, server, then)
        if not self.handshake_seconds:
            self.at(self.now, then, line if server.alive else None)
            return
        server.handshakes.append(line)
        server.handshake_count += 1
        if len(server.handshakes) > HANDSHAKES_MAX:
            self.at(self.now, server.handshakes.pop(0).then, None)
        elif len(server.handshakes) == 1:
            self.at(self.now + self.handshake_seconds, self._shake_hands, server)

    def _shake_hands(self, server: SimPeer) -> None:
        line = server.handshakes.pop(0)
        self.at(self.now + 4 * self._one_way(line.caller, server), line.then, line if server.alive else None)
        if server.handshakes:
            self.at(self.now + self.handshake_seconds, self._shake_hands, server)

    def _prove(self, line: Line) -> None:
        """Take an authenticated connection slot, which may evict another connection. All peers belong to one user."""
        line.server.accepted.release(line)
        loser = line.server.accepted.take(line, "user/links" if line.is_link else "user")
        if loser is None:
            return
        if loser.is_link:
            self._disconnect(loser.caller, loser.server)
        elif (flow := loser.flow) is None:
            loser.caller.idle[loser.server.name].remove(loser)
        elif flow.state != "over":
            flow.line = None
            self._cancel_at_server(flow)
            self._answer(flow, ev.PieceFailed(flow.request, RequestFailure.DISCONNECTED))
        else:
            flow.line = None

    def _keep(self, line: Line) -> None:
        line.flow = None
        line.caller.idle.setdefault(line.server.name, []).append(line)
        self._prove(line)

    def _open(self, peer: SimPeer, other: SimPeer) -> None:
        if other.name not in peer.opening:
            peer.opening.add(other.name)
            greeting_seconds = 2 * self._one_way(peer, other)
            self._dial(
                peer, other, lambda line: self.at(self.now + greeting_seconds, self._greet, peer, other, line)
            )

    def _greet(self, peer: SimPeer, other: SimPeer, line: Line | None) -> None:
        peer.opening.remove(other.name)
        if not peer.alive:
            return
        if other.name in peer.connections:
            self._feed(peer, ev.Connected(other.name, peer.connections[other.name].have, ADDRESSES))
        elif line is None or not other.alive:
            self._feed(peer, ev.Disconnected(other.name, reached=False))
        elif peer.name in other.download.peers.banned or not other.state.accepts_connection(peer.name):
            self._feed(peer, ev.Disconnected(other.name, reached=True))
        else:
            line.is_link = True
            self._prove(line)
            for one, two in ((peer, other), (other, peer)):
                one.connections[two.name] = Link(one, two, line, two.name, two.state.have, one.state.have)
                one.choice.peer_connected(two.name, two.state.have)
                self._feed(one, ev.Connected(two.name, two.state.have, ADDRESSES))
            other.exchange.schedule_peer_list(other.state, other.connections[peer.name])  # type: ignore[arg-type]

    def _disconnect(
        self, peer: SimPeer, other: SimPeer, *, leaving: bool = False, is_dropped: bool = False
    ) -> None:
        for one, two, is_leaving in ((peer, other, is_dropped), (other, peer, leaving)):
            if (link := one.connections.pop(two.name, None)) is not None:
                link.line.server.accepted.release(link.line)
                one.choice.peer_disconnected(two.name)
                self._feed(one, ev.Disconnected(two.name, leaving=is_leaving))

    def pex_arrives(self, peer: SimPeer, frame: bytes) -> None:
        _, named = msgspec.msgpack.decode(frame)  # the product's decoder wants real ids, not names
        for name, _, complete in named:
            self._feed(peer, ev.PeerJoined(name, ADDRESSES, complete, unverified=True))

    def _have_arrives(self, sender: SimPeer, peer: SimPeer, pieces: int) -> None:
        if (link := peer.connections.get(sender.name)) is not None:
            link.have |= pieces
            peer.choice.peer_has(sender.name, pieces)
            self._feed(peer, ev.Have(sender.name, pieces))
            if link.have == self.all_pieces:
                peer.exchange.introduce_second_seeder(peer.state, link)  # type: ignore[arg-type]

    def _announce_pieces(self, peer: SimPeer, delay: float) -> None:
        peer.pending_announcements.remove(delay)
        have, links = peer.state.have, list(peer.connections.values())
        for link in links if delay == LATER_SECONDS else urgent_peers(have, self.all_pieces, links):
            if new := without(have, link.announced):
                link.announced = have
                peer.frames += 1
                self.at(self.now + self._one_way(peer, link.other), self._have_arrives, peer, link.other, new)

    # ---- requests and transfers -----------------------------------------------------------------------------------------

    def _answer(self, flow: Flow, event: ev.Event) -> None:
        self.at(self.now + self._one_way(flow.asker, flow.server), self._answered, flow, event)

    def _answered(self, flow: Flow, event: ev.Event) -> None:
        if flow.line is not None and isinstance(event, ev.PieceFailed | ev.PieceArrived):
            line, flow.line = flow.line, None
            self._keep(line)
        if isinstance(event, ev.PieceFailed | ev.PieceVerified | ev.PieceCorrupt):
            flow.asker.asked.pop(flow.request, None)
        self._feed(flow.asker, event)

    def _request(self, flow: Flow) -> None:
        if idle := flow.asker.idle.get(flow.server.name):
            self._send_request(flow, idle.pop())
        else:
            self._dial(flow.asker, flow.server, partial(self._send_request, flow))

    def _send_request(self, flow: Flow, line: Line | None) -> None:
        if flow.state == "over":
            return
        if line is None:
            self._break(flow, RequestFailure.DISCONNECTED)
            return
        flow.line, line.flow = line, flow
        self._prove(line)
        self.at(self.now + self._one_way(flow.asker, flow.server), self._request_arrives, flow)

    def _request_arrives(self, flow: Flow) -> None:
        server = flow.server
        if flow.state == "over":
            return
        if not server.alive:
            self._break(flow, RequestFailure.DISCONNECTED)
            return
        if flow.asker.token_until <= self.now:
            self._break(flow, RequestFailure.REJECTED)
            return
        if flow.index >= 0 and not server.download.picker.have >> flow.index & 1:
            self._break(flow, RequestFailure.PIECE_MISSING)
            return
        if server.mute:
            return
        self._tickets += 1
        flow.ticket = self._tickets
        self._flows_by_ticket[flow.ticket] = flow
        answer = server.queue.request(flow.asker.name, flow.ticket, self.now, user="user")
        if isinstance(answer, Busy):
            flow.state = "over"
            del self._flows_by_ticket[flow.ticket]
            self._answer(flow, ev.PieceFailed(flow.request, RequestFailure.BUSY, answer.retry_after_seconds))
        elif answer:
            self._begin(flow)
        else:
            self.at(self.now + QUEUE_SECONDS_MAX, self._waited_too_long, flow)

    def _waited_too_long(self, flow: Flow) -> None:
        if flow.state == "queued":
            self._reject(
                flow, RequestFailure.BUSY, flow.server.queue.retry_after_seconds(flow.asker.name, self.now)
            )

    def _reject(self, flow: Flow, failure: RequestFailure, retry_after_seconds: float = 0.0) -> None:
        flow.state = "over"
        self._answer(flow, ev.PieceFailed(flow.request, failure, retry_after_seconds))
        # Schedule an event, because direct calls would recurse once per waiting request.
        self.at(self.now, self._slot_free, flow)

    def _begin(self, flow: Flow) -> None:
        server, asker = flow.server, flow.asker
        if asker.token_until <= self.now:  # the request may have waited
            self._reject(flow, RequestFailure.REJECTED)
            return
        if flow.index < 0:
            index = server.choice.pick(flow.want & server.state.have, self.now)
            if index is None:
                self._reject(flow, RequestFailure.NOTHING_TO_CHOOSE)
                return
            flow.index = index
        if not server.state.head_start.may_send(asker.name, flow.index, self.now):
            self._reject(flow, RequestFailure.BUSY, RETRY_AFTER_SECONDS)
            return
        length = min(self.piece_bytes, self.size_bytes - flow.index * self.piece_bytes)
        server.choice.send_started(asker.name, flow.index, self.now)
        server.sent.append(flow.index)
        flow.remaining = length + HEADER_BYTES
        flow.updated_at = self.now
        flow.state = "moving"
        server.sending.append(flow)
        asker.receiving.append(flow)
        self._answer(flow, ev.PieceStarted(flow.request, flow.index))
        self._share(flow)
        if flow.rate and flow.remaining / flow.rate > PROGRESS_SECONDS:
            self.at(self.now + PROGRESS_SECONDS, self._progress, flow)

    def _share(self, changed: Flow) -> None:
        """Recompute both peers' bandwidth shares after a transfer starts, ends or changes."""
        touched = changed.server.sending
        if changed.asker.down < UNLIMITED:
            touched = touched + changed.asker.receiving
        servers = {changed.server: None}
        for flow in touched:
            server, asker = flow.server, flow.asker
            rate = min(server.up / len(server.sending), asker.down / len(asker.receiving))
            if rate != flow.rate:
                self._move(flow)
                flow.rate, flow.ends_at = rate, self.now + flow.remaining / rate
                servers[server] = None
        for server in servers:  # one event for each peer, not for each transfer
            ends_at = min([flow.ends_at for flow in server.sending], default=None)
            if ends_at is not None and (server.sent_at is None or ends_at < server.sent_at):
                server.sent_at = ends_at
                self.at(ends_at, self._next_sent, server, ends_at)

    def _next_sent(self, server: SimPeer, planned_at: float) -> None:
        if planned_at != server.sent_at:
            return
        server.sent_at = None
        if server.sending:
            flow = min(server.sending, key=lambda sending: sending.ends_at)
            if flow.ends_at <= self.now:
                self._sent(flow)
            else:
                server.sent_at = flow.ends_at
                self.at(flow.ends_at, self._next_sent, server, flow.ends_at)

    def _move(self, flow: Flow) -> None:
        moved = min(flow.rate * (self.now - flow.updated_at), flow.remaining)
        flow.remaining -= moved
        flow.reported += moved
        flow.server.sent_bytes += moved
        if self.now > flow.asker.token_until:
            self.late_bytes += moved
        flow.updated_at = self.now

    def _progress(self, flow: Flow) -> None:
        if flow.state != "moving":
            return
        self._move(flow)
        if flow.reported >= 1:
            self._answer(flow, ev.BytesArrived(flow.request, int(flow.reported)))
            flow.reported = 0.0
        self.at(self.now + PROGRESS_SECONDS, self._progress, flow)

    def _sent(self, flow: Flow) -> None:
        self._move(flow)
        flow.server.sent_bytes += flow.remaining
        self._leave(flow)
        self._answer(flow, ev.PieceArrived(flow.request))
        wrong = flow.server.liar
        verdict = ev.PieceCorrupt(flow.request) if wrong else ev.PieceVerified(flow.request, flow.index)
        flow.asker.wrong_received += wrong
        delay = self._one_way(flow.asker, flow.server) + self.piece_bytes / HASH_BYTES_PER_SECOND
        self.at(self.now + delay, self._answered, flow, verdict)
        self._slot_free(flow)

    def _leave(self, flow: Flow) -> None:
        flow.state = "over"
        flow.server.sending.remove(flow)
        flow.asker.receiving.remove(flow)
        self._share(flow)

    def _slot_free(self, flow: Flow) -> None:
        self._flows_by_ticket.pop(flow.ticket, None)
        for ticket in flow.server.queue.release(flow.ticket, self.now):
            self._begin(self._flows_by_ticket[ticket])

    def _break(self, flow: Flow, failure: RequestFailure) -> None:
        if flow.state == "moving":
            self._move(flow)
            self._leave(flow)
        flow.state = "over"
        self._flows_by_ticket.pop(flow.ticket, None)
        self._answer(flow, ev.PieceFailed(flow.request, failure))

    def _cancel_at_server(self, flow: Flow) -> None:
        if flow.line is not None:  # a cancelled request closes its connection
            flow.server.accepted.release(flow.line)
            flow.line = None
        if flow.state == "over":
            return
        if flow.state == "moving":
            self._move(flow)
            self._leave(flow)
            flow.server.choice.end_send(flow.asker.name, flow.index)
        flow.state = "over"
        if flow.ticket:
            self._slot_free(flow)

    # ---- results ----------------------------------------------------------------------------------------

    def finish_seconds(self, share: float = 1.0) -> float:
        """Return the time at which this fraction of the running peers had the whole file."""
        times = sorted(peer.done_at or 0.0 for peer in self.peers.values() if peer.alive)
        return times[math.ceil(share * len(times)) - 1]

    def bound_seconds(self) -> float:
        """Return the shortest possible time in which all peers can get the file (Kumar and Ross, 2006)."""
        seeders = [peer for peer in self.peers.values() if peer.have == full_mask(self.pieces)]
        leechers = [peer for peer in self.peers.values() if peer not in seeders]
        seeding = sum(peer.up for peer in seeders)
        everyone = seeding + sum(peer.up for peer in leechers)
        return max(
            self.size_bytes / seeding,
            self.size_bytes / min(peer.down for peer in leechers),
            len(leechers) * self.size_bytes / everyone,
        )

    def missing(self, peer: SimPeer) -> int:
        return without(full_mask(self.pieces), peer.download.picker.have).bit_count()
