"""A simulated swarm: hundreds of peers in one process, on a clock that jumps from event to event.

Each peer has a real `PieceScheduler`, `SeedPicker` and `UploadSlots`. The simulation replaces the rest:

- the network: each peer has an upload rate, a download rate and a delay, and divides its rates evenly among its transfers;
- the tracker: it lists peers, issues tokens, and may be down;
- the check of hashes, which takes a fixed time;
- faults: peers may fail, never answer, or send wrong pieces.

No data is sent. A piece is only a number. The same seed gives the same run, so nothing here may depend on the order of a set.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from peer.bitfield import full_mask, without
from peer.manifest import piece_bytes_for
from peer.strategy import events as ev
from peer.strategy.events import Failure
from peer.strategy.peer_list import accepts_connection
from peer.strategy.scheduler import PieceScheduler
from peer.strategy.seed_picker import SeedPicker
from peer.strategy.upload_slots import Busy, UploadSlots
from peer.swarm.piece_news import LATER_SECONDS, URGENT_SECONDS, urgent_peers

UNLIMITED = 1e12
HASH_BYTES_PER_SECOND = 1.5e9
PROGRESS_SECONDS = 0.2
HEADER_BYTES = 300
TOKEN_RETRY_SECONDS = 10.0  # while no tracker answers


def known_peers(download: PieceScheduler) -> list[tuple[str, tuple[str, ...], bool]]:
    """Return (peer_id, addresses, is_complete) of every peer that other peers should hear of."""
    return [
        (source.peer_id, source.all_addresses, source.is_complete)
        for source in download.peers.sources.values()
        if source.all_addresses
        and (source.is_connected or (source.is_listed and not source.connect_failures))
    ]


class ConnectedPeer(NamedTuple):
    """What a peer knows of the other end of a connection."""

    name: str
    announced: int
    have: int


@dataclass(eq=False)
class Flow:
    """One request, and the transfer that answers it."""

    asker: SimPeer
    server: SimPeer
    request: int
    index: int
    want: int = 0
    ticket: int = 0
    remaining: float = 0.0
    rate: float = 0.0
    updated_at: float = 0.0
    version: int = 0
    reported: float = 0.0
    state: str = "queued"  # queued, moving, over


@dataclass(eq=False)
class SimPeer:
    """One peer. `up` and `down` are in bytes per second. `delay` is the time in seconds to the middle of the network."""

    sim: Swarm
    name: str
    up: float
    down: float
    delay: float
    have: int
    liar: bool = False  # sends wrong bytes
    mute: bool = False  # accepts requests, never answers
    confirms: bool = True  # announces its pieces
    queue: UploadSlots = field(default_factory=UploadSlots)
    alive: bool = True
    joined_at: float = 0.0
    done_at: float | None = None
    connections: set[str] = field(default_factory=set)
    sending: list[Flow] = field(default_factory=list)
    receiving: list[Flow] = field(default_factory=list)
    asked: dict[int, Flow] = field(default_factory=dict)
    sent: list[int] = field(default_factory=list)  # pieces whose sending began
    sent_bytes: float = 0.0
    wrong_received: int = 0
    waits: list[ev.WaitReason] = field(default_factory=list)
    reports: list[ev.ReportPeer] = field(default_factory=list)
    drive_planned: bool = False
    wake_version: int = 0
    token_until: float = float("inf")
    planned_news: set[float] = field(default_factory=set)  # the delays
    announced: dict[str, int] = field(default_factory=dict)  # by connected peer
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
        self.choice = SeedPicker(self.name, f"manifest{sim.seed}", sim.pieces, self.have)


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
    ) -> None:
        """Tokens are valid for `token_seconds`; 0: for ever. The tracker lists a new peer after `listing_seconds`."""
        self.size_bytes = size_bytes
        self.piece_bytes = piece_bytes or piece_bytes_for(size_bytes)
        self.pieces = -(-size_bytes // self.piece_bytes)
        self.seed = seed
        self.memory_bytes = memory_bytes
        self.token_seconds = token_seconds
        self.listing_seconds = listing_seconds
        self.rng = random.Random(seed)
        self.now = 0.0
        self.peers: dict[str, SimPeer] = {}
        self.tracker_up = True
        self.events = 0
        self.late_bytes = 0.0  # sent to peers whose token had expired
        self.unfinished = 0  # running peers that lack pieces
        self._heap: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []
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
        **traits: bool,
    ) -> SimPeer:
        peer = SimPeer(self, name, up, down, delay, have, **traits)
        peer.joined_at = self.now
        peer.done_at = self.now if peer.download.is_complete else None
        self.unfinished += peer.done_at is None
        self.peers[name] = peer
        if self.token_seconds:
            self._renew(peer)
        self._announce(peer)
        self._drive_soon(peer)
        return peer

    def add_seeder(self, name: str, *, up: float, **more: object) -> SimPeer:
        return self.add(name, up=up, have=full_mask(self.pieces), **more)  # type: ignore[arg-type]

    def _announce(self, peer: SimPeer) -> None:
        if not self.tracker_up:
            return
        self._list_for(peer)
        self.at(self.now + self.listing_seconds, self._list, peer)

    def _list(self, peer: SimPeer) -> None:
        for other in self.peers.values():
            if other is not peer and other.alive and peer.alive and not other.download.is_complete:
                self._feed(other, ev.PeerJoined(peer.name, ("x",), peer.download.is_complete))

    def _list_for(self, peer: SimPeer) -> None:
        for other in self.peers.values():
            if other is not peer and other.alive and other.joined_at + self.listing_seconds <= self.now:
                self._feed(peer, ev.PeerJoined(other.name, ("x",), other.download.is_complete))

    def _renew(self, peer: SimPeer) -> None:
        """Give a peer a new token, and renew it after half of its time. While the tracker is down, try again regularly."""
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
            self._answer(flow, ev.PieceFailed(flow.request, Failure.DISCONNECTED))

    def tracker(self, up: bool) -> None:
        self.tracker_up = up
        for peer in self.peers.values():
            if peer.alive:
                self._feed(peer, ev.TrackersBack() if up else ev.TrackersAway())

    def kill(self, peer: SimPeer, *, graceful: bool = False) -> None:
        """Stop a peer. Its connections and transfers end at once."""
        self.unfinished -= peer.done_at is None
        peer.alive = False
        for name in sorted(peer.connections):
            other = self.peers[name]
            other.connections.discard(peer.name)
            other.choice.peer_disconnected(peer.name)
            self._feed(other, ev.Disconnected(peer.name, leaving=graceful))
        peer.connections.clear()
        for flow in list(peer.sending) + self._queued_at(peer):
            self._break(flow, Failure.DISCONNECTED)
        for flow in list(peer.asked.values()):
            self._cancel_at_server(flow)
        if self.tracker_up:
            for other in self.peers.values():
                if other.alive:
                    self._feed(other, ev.PeerLeft(peer.name))

    def _queued_at(self, server: SimPeer) -> list[Flow]:
        return [
            flow
            for peer in self.peers.values()
            for flow in peer.asked.values()
            if flow.server is server and flow.state == "queued"
        ]

    # ---- the driver of a peer ---------------------------------------------------------------------------------------

    def _feed(self, peer: SimPeer, event: ev.Event) -> None:
        if peer.alive and peer.download.feed(event, self.now):
            self._drive_soon(peer)

    def _drive_soon(self, peer: SimPeer) -> None:
        if not peer.drive_planned:
            peer.drive_planned = True
            self.at(self.now, self._drive, peer)

    def _wake(self, peer: SimPeer, version: int) -> None:
        if version == peer.wake_version and peer.alive:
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
                    self.at(self.now + self._one_way(peer, server), self._request_arrives, flow)
                case ev.RequestNext():
                    server = self.peers[action.peer_id]
                    flow = Flow(peer, server, action.request, -1, action.want)
                    peer.asked[action.request] = flow
                    self.at(self.now + self._one_way(peer, server), self._request_arrives, flow)
                case ev.CancelRequest():
                    flow = peer.asked.pop(action.request, None)  # type: ignore[assignment]
                    if flow is not None:
                        self.at(self.now + self._one_way(peer, flow.server), self._cancel_at_server, flow)
                case ev.PushHave():
                    peer.choice.add_own_pieces(action.pieces)
                    if peer.confirms:
                        for delay in sorted({URGENT_SECONDS, LATER_SECONDS} - peer.planned_news):
                            peer.planned_news.add(delay)
                            self.at(self.now + delay, self._announce_pieces, peer, delay)
                case ev.Connect():
                    other = self.peers[action.peer_id]
                    self.at(self.now + 2 * self._one_way(peer, other), self._connected, peer, other)
                case ev.DropPeer():
                    self._disconnect(peer, self.peers[action.peer_id])
                case ev.ReportPeer():
                    peer.reports.append(action)
                case ev.FindPeers():
                    if self.tracker_up:
                        self._list_for(peer)
                case ev.Done():
                    self.unfinished -= peer.done_at is None
                    peer.done_at = self.now
        if peer.download.wait_reason is not None:
            peer.waits.append(peer.download.wait_reason)
        peer.wake_version += 1
        wake_at = peer.download.wake_at
        if wake_at is not None:
            assert wake_at >= self.now
            self.at(max(wake_at, self.now + 0.0001), self._wake, peer, peer.wake_version)

    def _one_way(self, one: SimPeer, other: SimPeer) -> float:
        return one.delay + other.delay

    def _connected(self, peer: SimPeer, other: SimPeer) -> None:
        if not peer.alive:
            return
        if not other.alive or other.download.peers.is_banned(peer.name):
            self._feed(peer, ev.Disconnected(other.name, reached=False))
            return
        if other.name in peer.connections:
            self._feed(peer, ev.Connected(other.name, other.download.have))
            return
        leechers = sum(not self.peers[name].download.is_complete for name in other.connections)
        if not accepts_connection(complete=other.download.is_complete, leechers=leechers):
            self._feed(peer, ev.Disconnected(other.name, reached=True))
            return
        for one, two in ((peer, other), (other, peer)):
            one.connections.add(two.name)
            one.announced[two.name] = one.download.have
            one.choice.peer_connected(two.name, two.download.have)
            self._feed(one, ev.Connected(two.name, two.download.have))
        for one, two in ((peer, other), (other, peer)):  # peer exchange
            for known, addresses, complete in known_peers(two.download)[:50]:
                if known != one.name:
                    self._feed(one, ev.PeerJoined(known, addresses, complete, unverified=True))

    def _disconnect(self, peer: SimPeer, other: SimPeer) -> None:
        for one, two in ((peer, other), (other, peer)):
            if two.name in one.connections:
                one.connections.discard(two.name)
                one.choice.peer_disconnected(two.name)
                if one is other:
                    self._feed(one, ev.Disconnected(two.name))

    def _have_arrives(self, sender: SimPeer, peer: SimPeer, pieces: int) -> None:
        if peer.alive and sender.name in peer.connections:
            peer.choice.peer_has(sender.name, pieces)
            self._feed(peer, ev.Have(sender.name, pieces))

    def _announce_pieces(self, peer: SimPeer, delay: float) -> None:
        peer.planned_news.remove(delay)
        have = peer.download.have
        connected = [
            ConnectedPeer(name, peer.announced[name], self.peers[name].announced[peer.name])
            for name in sorted(peer.connections)
        ]
        for name, announced, _ in (
            connected if delay == LATER_SECONDS else urgent_peers(have, full_mask(self.pieces), connected)
        ):
            other = self.peers[name]
            if have != announced:
                peer.announced[name] = have
                peer.frames += 1
                self.at(
                    self.now + self._one_way(peer, other), self._have_arrives, peer, other, have & ~announced
                )

    # ---- requests and transfers -----------------------------------------------------------------------------------------

    def _answer(self, flow: Flow, event: ev.Event) -> None:
        self.at(self.now + self._one_way(flow.asker, flow.server), self._answered, flow, event)

    def _answered(self, flow: Flow, event: ev.Event) -> None:
        if isinstance(event, ev.PieceFailed | ev.PieceVerified | ev.PieceWrong):
            flow.asker.asked.pop(flow.request, None)
        self._feed(flow.asker, event)

    def _request_arrives(self, flow: Flow) -> None:
        server = flow.server
        if flow.state == "over":
            return
        if not server.alive:
            self._break(flow, Failure.DISCONNECTED)
            return
        if flow.asker.token_until <= self.now:
            self._break(flow, Failure.REFUSED)
            return
        if flow.index >= 0 and not server.download.have >> flow.index & 1:
            self._break(flow, Failure.NOT_HELD)
            return
        if server.mute:
            return
        self._tickets += 1
        flow.ticket = self._tickets
        self._flows_by_ticket[flow.ticket] = flow
        answer = server.queue.request(flow.asker.name, flow.ticket, self.now)
        if isinstance(answer, Busy):
            flow.state = "over"
            del self._flows_by_ticket[flow.ticket]
            self._answer(flow, ev.PieceFailed(flow.request, Failure.BUSY, answer.retry_after_seconds))
        elif answer:
            self._begin(flow)

    def _begin(self, flow: Flow) -> None:
        server, asker = flow.server, flow.asker
        if asker.token_until <= self.now:  # the request may have waited
            flow.state = "over"
            self._answer(flow, ev.PieceFailed(flow.request, Failure.REFUSED))
            self.at(self.now, self._slot_free, flow)
            return
        if flow.index < 0:
            index = server.choice.pick(asker.name, flow.want, self.now)
            if index is None:
                flow.state = "over"
                self._answer(flow, ev.PieceFailed(flow.request, Failure.NOTHING_TO_CHOOSE))
                self.at(
                    self.now, self._slot_free, flow
                )  # as an event: hundreds of requests may wait, and a call for each would nest
                return
            flow.index = index
        length = min(self.piece_bytes, self.size_bytes - flow.index * self.piece_bytes)
        server.choice.send_started(
            asker.name, flow.index, self.now, length * (len(server.sending) + 1) / server.up
        )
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
        """Divide the rates of both peers again after a transfer began, ended or changed."""
        touched = list(changed.server.sending)
        if changed.asker.down < UNLIMITED:
            touched += [flow for flow in changed.asker.receiving if flow.server is not changed.server]
        for flow in touched:
            server, asker = flow.server, flow.asker
            self._move(flow)
            rate = min(server.up / len(server.sending), asker.down / len(asker.receiving))
            if rate != flow.rate or flow is changed:
                flow.rate = rate
                flow.version += 1
                self.at(self.now + flow.remaining / rate, self._sent, flow, flow.version)

    def _move(self, flow: Flow) -> None:
        moved = min(flow.rate * (self.now - flow.updated_at), flow.remaining)
        flow.remaining -= moved
        flow.reported += moved
        flow.server.sent_bytes += moved
        flow.server.queue.add_bytes(int(moved), self.now)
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

    def _sent(self, flow: Flow, version: int) -> None:
        if flow.state != "moving" or version != flow.version:
            return
        self._move(flow)
        flow.server.sent_bytes += flow.remaining
        self._leave(flow)
        self._answer(flow, ev.PieceArrived(flow.request))
        wrong = flow.server.liar
        verdict = ev.PieceWrong(flow.request) if wrong else ev.PieceVerified(flow.request, flow.index)
        flow.asker.wrong_received += wrong
        delay = self._one_way(flow.asker, flow.server) + self.piece_bytes / HASH_BYTES_PER_SECOND
        self.at(self.now + delay, self._answered, flow, verdict)
        self._slot_free(flow)

    def _leave(self, flow: Flow) -> None:
        flow.state = "over"
        flow.server.sending.remove(flow)
        flow.asker.receiving.remove(flow)
        if flow.server.sending or flow.asker.receiving:
            for other in (next(iter(flow.server.sending), None), next(iter(flow.asker.receiving), None)):
                if other is not None:
                    self._share(other)

    def _slot_free(self, flow: Flow) -> None:
        self._flows_by_ticket.pop(flow.ticket, None)
        for ticket in flow.server.queue.release(flow.ticket, self.now):
            self._begin(self._flows_by_ticket[ticket])

    def _break(self, flow: Flow, failure: Failure) -> None:
        if flow.state == "moving":
            self._move(flow)
            self._leave(flow)
        flow.state = "over"
        self._flows_by_ticket.pop(flow.ticket, None)
        self._answer(flow, ev.PieceFailed(flow.request, failure))

    def _cancel_at_server(self, flow: Flow) -> None:
        if flow.state == "over":
            return
        if flow.state == "moving":
            self._move(flow)
            self._leave(flow)
            flow.server.choice.send_failed(flow.asker.name, flow.index)
        flow.state = "over"
        if flow.ticket:
            self._slot_free(flow)

    # ---- results ----------------------------------------------------------------------------------------

    def finish_seconds(self) -> float:
        """Return when the last running peer had the whole file."""
        return max(peer.done_at or 0.0 for peer in self.peers.values() if peer.alive)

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
        return without(full_mask(self.pieces), peer.download.have).bit_count()
