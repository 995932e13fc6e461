"""Manages the control connections: WebSockets on which the peers of a swarm announce their pieces.

Either of two peers may open the connection for a swarm. In the handshake, each sends a `Hello` with its token
and bitfield, and closes the connection if the other's token is invalid. Piece data travels separately,
through `PeerClient`.

Everything here runs on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final
from weakref import WeakValueDictionary

import aiohttp
from aiohttp import web

from cluster.api.tokens import Claims
from peer.bitfield import BitfieldError, PieceSet, from_wire, to_wire, without
from peer.caches import evict_oldest
from peer.strategy import events as ev
from peer.supervision.supervisor import Supervisor
from peer.swarm.authorization import Authorizer, RequestRejectedError
from peer.swarm.connection import FloodError, SwarmConnection, WebSocket, close_socket
from peer.swarm.connection_errors import describe_connection_failure
from peer.swarm.dialer import DIAL_SECONDS, Dialer, Endpoint
from peer.swarm.have_batching import LATER_SECONDS, URGENT_SECONDS, urgent_peers
from peer.swarm.messages import (
    Frame,
    FrameError,
    GoneFrame,
    HaveFrame,
    Hello,
    PexFrame,
    PexPeer,
    TokenFrame,
    decode,
    encode,
    frame_bytes_max,
    have_frame,
    have_mask,
    swarm_path,
)
from peer.swarm.peer_exchange import PeerExchange
from peer.swarm.swarm import Swarm, Swarms
from trimaran.network.acceptor import ConnectionSlots
from trimaran.network.peer_session import SingleUseConnector, peer_session
from trimaran.network.time_slices import TimeSlices
from trimaran.reports import NetworkPath
from trimaran.tasks import TaskSet, cancel_and_wait
from trimaran.version import __version__

log = logging.getLogger("trimaran.peer.swarm")

HELLO_SECONDS: Final = 5.0
GOODBYE_SECONDS: Final = 0.1  # The delay between sending a `gone` frame and closing.
STOP_SECONDS: Final = 0.3  # How long shutdown waits for connections to close.
PING_SECONDS: Final = 20.0  # aiohttp closes the connection if the pong takes half this long.
MAINTENANCE_SECONDS: Final = 10.0
SEEDER_CONNECTIONS_MAX: Final = 64  # The limit on seeder-to-seeder connections, across all swarms.
OUTGOING_CONNECTIONS_MAX: Final = 512  # Across all swarms. The piece server limits incoming connections.
# The most concurrent connection attempts for the shares of one member. Each can hold several sockets, and the
# member can stall many downloads and advertise addresses that never respond.
ATTEMPTS_PER_PUBLISHER_MAX: Final = 64
LOGGED_PEERS_MAX: Final = 4096


class PeerRejectedError(Exception):
    """One of the two peers does not accept the connection."""


@dataclass(eq=False, kw_only=True)
class SwarmConnections:
    peer_id: str
    swarms: Swarms
    authorizer: Authorizer
    token: Callable[[str], str | None]  # Returns this peer's current token for a group.
    addresses: Callable[[], Iterable[str]]  # Returns the addresses to advertise.
    dialer: Dialer
    publisher: Callable[[Swarm], str]  # Returns the user who published the swarm's share.
    tasks: Supervisor

    def __post_init__(self) -> None:
        # A publisher's semaphore exists only while an attempt holds it or waits for it.
        self._attempts: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._peer_exchange = PeerExchange(
            asyncio.get_running_loop().call_later,
            random.Random(),  # noqa: S311 - only samples peers
        )
        # Pending attempts, by swarm and peer id.
        self._opening: dict[tuple[Swarm, str], asyncio.Task[None]] = {}
        # Only swarms with open connections, so that maintenance skips idle swarms.
        self._active_swarms: dict[Swarm, None] = {}
        self._readers = TaskSet()  # The read loops of outgoing connections.
        self._time_slices = TimeSlices()  # For `_readers`. The piece server schedules incoming connections.
        # Connections outlive their download, so a member could otherwise keep one open for each of their files.
        self._outgoing: ConnectionSlots[SwarmConnection] = ConnectionSlots(OUTGOING_CONNECTIONS_MAX)
        # Pairs of swarm and delay in seconds.
        self._scheduled_announcements: set[tuple[Swarm, float]] = set()
        self._logged_versions: dict[str, str] = {}  # The release that the log has for each peer id.
        self._http: aiohttp.ClientSession | None = None

    async def start(self) -> None:
        self._http = peer_session(
            SingleUseConnector(self.dialer.dial),
            timeout=aiohttp.ClientTimeout(total=None),
            middlewares=(_reject_redirects,),
        )
        self.dialer.on_improved = self.leave_relay
        self.tasks.supervise("the upkeep of peer connections", self._maintain)

    async def stop(self) -> None:
        """Send `gone` on all connections, and close them."""
        for swarm in self._connected_swarms():
            self.leave_swarm(swarm)
        await cancel_and_wait(*self._opening.values())
        if self._readers:
            await asyncio.wait(self._readers, timeout=STOP_SECONDS)
        for reader in self._readers:
            reader.cancel()
        if self._http is not None:
            await self._http.close()

    def _connected_swarms(self) -> list[Swarm]:
        """Return the swarms with connections, except removed swarms, whose connections are already closing."""
        return [swarm for swarm in self._active_swarms if self.swarms.get(swarm.key) is swarm]

    def peer_versions(self) -> dict[str, str]:
        """Return the release of each peer that has a control connection now, by peer id."""
        return {
            peer_id: connection.version
            for swarm in self._connected_swarms()
            for peer_id, connection in swarm.connections.items()
        }

    # --- Outgoing connections ---

    def open(self, swarm: Swarm, endpoint: Endpoint) -> None:
        """Start connecting. The swarm's downloads get `on_connected`, also for an existing connection, or `Disconnected`."""
        if (swarm, endpoint.peer_id) in self._opening or endpoint.peer_id == self.peer_id:
            return
        if (connection := swarm.connections.get(endpoint.peer_id)) is not None:
            swarm.report_connected(connection)
            return
        self._start_opening(swarm, endpoint)

    def leave_relay(self) -> None:
        """Replace the relayed connections of downloads where a direct route is known, so that they outlive the trackers."""
        for swarm in self._connected_swarms():
            for peer_id, connection in swarm.connections.items():
                can_move = connection.is_relayed and self.dialer.has_direct_route(peer_id)
                if can_move and swarm.drivers and (swarm, peer_id) not in self._opening:
                    self._start_opening(swarm, Endpoint(peer_id, connection.addresses))

    def _start_opening(self, swarm: Swarm, endpoint: Endpoint) -> None:
        key = (swarm, endpoint.peer_id)
        task = asyncio.create_task(self._open_in_turn(swarm, endpoint))
        self._opening[key] = task
        task.add_done_callback(lambda _: self._opening.pop(key, None))

    async def _open_in_turn(self, swarm: Swarm, endpoint: Endpoint) -> None:
        """Connect to a peer, within the limit on concurrent attempts for the shares of one publisher."""
        attempts = self._attempts.setdefault(
            self.publisher(swarm), asyncio.Semaphore(ATTEMPTS_PER_PUBLISHER_MAX)
        )
        must_wait = attempts.locked()
        async with attempts:
            # Attempts for downloads that have ended meanwhile are dropped, so that the queue cannot build up.
            if swarm.drivers or not must_wait:
                await self._open(swarm, endpoint)

    async def _open(self, swarm: Swarm, endpoint: Endpoint) -> None:
        swarm.connect_failures.pop(endpoint.peer_id, None)
        try:
            async with asyncio.timeout(DIAL_SECONDS + HELLO_SECONDS):
                connection = await self._connect(swarm, endpoint)
        except (PeerRejectedError, OSError, aiohttp.ClientError, ValueError) as error:
            reached = isinstance(error, PeerRejectedError | aiohttp.WSServerHandshakeError)
            reason = describe_connection_failure(error)
            if not isinstance(error, aiohttp.ClientConnectorError):  # The dialer names the addresses itself.
                reason = f"{next(iter(endpoint.addresses), endpoint.peer_id)}: {reason}"
            swarm.record_connect_failure(endpoint.peer_id, reason)
            if endpoint.peer_id not in swarm.connections:
                swarm.feed(ev.Disconnected(endpoint.peer_id, reached))
            return
        if (evicted := self._outgoing.take(connection, connection.user)) is not None:
            evicted.close()
        self._readers.start(self._read_outgoing(swarm, connection))

    async def _connect(self, swarm: Swarm, endpoint: Endpoint) -> SwarmConnection:
        token = self.token(swarm.group.name)
        if token is None or self._http is None:
            raise PeerRejectedError("this peer has no token for the group")
        with self.dialer.calling(endpoint, token) as call:
            socket = await self._http.ws_connect(
                call.url(swarm_path(swarm.manifest_id, "link")),
                headers={"Authorization": f"Bearer {token}"},
                ssl=self.dialer.tls(),
                server_hostname=endpoint.peer_id,
                max_msg_size=frame_bytes_max(swarm.pieces),
                compress=0,
                heartbeat=PING_SECONDS,
                autoping=False,  # `SwarmConnection` handles pings, so that they count towards the flood limit.
            )
        connection = await self._handshake(swarm, socket, endpoint.peer_id, token, is_outgoing=True)
        connection.is_relayed = call.route is not None and call.route.path is NetworkPath.RELAYED
        return connection

    # --- Incoming connections ---

    async def accept(self, request: web.BaseRequest, claims: Claims, swarm: Swarm) -> web.StreamResponse:
        """Serve an incoming connection until it ends. The caller has verified the token."""
        peer_id = claims.peer_id
        if self._is_redundant(swarm, peer_id, is_outgoing=False):
            return web.Response(status=409, text="this peer is already connected to you")
        token = self.token(claims.group)
        if token is None:
            return web.Response(status=503, text="this peer has no valid token for the group")
        if not swarm.accepts_connection(peer_id) and not swarm.evict_connection_for(claims.user):
            return web.Response(status=409, text="this peer has too many connections")
        socket = web.WebSocketResponse(
            max_msg_size=frame_bytes_max(swarm.pieces),
            compress=False,
            heartbeat=PING_SECONDS,
            autoping=False,
        )
        connection = None
        swarm.accepting[peer_id] = claims.user
        try:
            await socket.prepare(request)
            with suppress(PeerRejectedError, TimeoutError, ConnectionError):
                connection = await self._handshake(swarm, socket, peer_id, token, is_outgoing=False)
        finally:
            swarm.accepting.pop(peer_id, None)
        if connection is not None:
            connection.user = claims.user  # For a send link, this is not the name in the peer's own token.
            self._peer_exchange.schedule_peer_list(swarm, connection)
            await self._read(swarm, connection)
        return socket

    # --- The handshake, which is the same on both sides ---

    async def _handshake(
        self, swarm: Swarm, socket: WebSocket, peer_id: str, token: str, *, is_outgoing: bool
    ) -> SwarmConnection:
        """Send our `hello`, check the other peer's, and add the connection to the swarm.

        If this fails, the socket is closed. Raises PeerRejectedError, TimeoutError or ConnectionError.
        """
        try:
            announced = swarm.have
            bitmap = to_wire(announced, swarm.pieces)
            own_hello = Hello(self.peer_id, token, list(self.addresses()), bitmap, __version__)
            await socket.send_bytes(encode(own_hello))
            async with asyncio.timeout(HELLO_SECONDS):
                hello = await _receive_hello(socket)
            claims, have = self._check_hello(swarm, hello, peer_id)
            if self._is_redundant(swarm, peer_id, is_outgoing=is_outgoing):
                raise PeerRejectedError("there is a connection to this peer already")
            if without(announced, swarm.have):  # `reopen` misses connections that are still in the handshake.
                raise PeerRejectedError("this peer has lost pieces since it sent its hello")
        except BaseException:
            await close_socket(socket)
            raise
        connection = SwarmConnection(socket, claims, hello, have, is_outgoing=is_outgoing)
        self._add(swarm, connection)
        connection.announced = announced
        _send_have(swarm, connection)  # Announce pieces that were verified during the handshake.
        swarm.report_connected(connection)
        return connection

    def _check_hello(self, swarm: Swarm, hello: Hello, peer_id: str) -> tuple[Claims, PieceSet]:
        """Return the remote peer's claims and pieces. Raises PeerRejectedError if it may not join."""
        if hello.peer_id != peer_id:
            raise PeerRejectedError("another peer answered")
        if peer_id in swarm.banned:
            raise PeerRejectedError("the peer is banned from this swarm")
        try:
            claims = self.authorizer.check(hello.token, peer_id, swarm.group.name)
            have = from_wire(hello.have, swarm.pieces)
        except (RequestRejectedError, BitfieldError) as error:
            raise PeerRejectedError(str(error)) from error
        if not self.authorizer.allows(claims, swarm.manifest_id):
            raise PeerRejectedError("the peer's access was revoked")
        return claims, have

    def _is_redundant(self, swarm: Swarm, peer_id: str, *, is_outgoing: bool) -> bool:
        """Return whether an existing connection should stay instead of a new one.

        When two peers connect to each other at the same time, both keep the one that the lower peer_id opened. Otherwise
        the new connection replaces the old one, which the other peer must have lost.
        """
        existing = swarm.connections.get(peer_id)
        if existing is None or existing.is_outgoing is is_outgoing:
            return False
        opened_by_lower_id = is_outgoing == (self.peer_id < peer_id)
        return not opened_by_lower_id

    def _add(self, swarm: Swarm, connection: SwarmConnection) -> None:
        existing = swarm.connections.get(connection.peer_id)
        swarm.connections[connection.peer_id] = connection
        self._active_swarms[swarm] = None
        if existing is not None:
            existing.close()
        swarm.seed_picker.peer_connected(connection.peer_id, connection.have)
        if self._logged_versions.get(connection.peer_id) != connection.version:
            log.info(
                "peer %s of %s runs Trimaran %s", connection.peer_id[:12], connection.user, connection.version
            )
            self._logged_versions[connection.peer_id] = connection.version
            evict_oldest(self._logged_versions, LOGGED_PEERS_MAX)

    # --- Receiving ---

    async def _read_outgoing(self, swarm: Swarm, connection: SwarmConnection) -> None:
        if (
            connection.is_relayed
        ):  # A direct route may have been found while this connection was being opened.
            asyncio.get_running_loop().call_soon(self.leave_relay)
        await self._time_slices.run(connection.user, self._read(swarm, connection))

    async def _read(self, swarm: Swarm, connection: SwarmConnection) -> None:
        """Handle the frames of a connection until it ends. A frame that breaks the protocol ends it."""
        peer_id = connection.peer_id
        try:
            async for data in connection.received_frames():
                if (frame := decode(data)) is not None:
                    self._handle(swarm, connection, frame)
        except FrameError, RequestRejectedError, ConnectionError:
            pass
        except FloodError:
            swarm.banned.add(peer_id)
            log.warning("peer %s of user %s sent too many messages, and is banned", peer_id, connection.user)
        finally:
            connection.close()
            self._outgoing.release(connection)
            if swarm.connections.get(peer_id) is connection:
                del swarm.connections[peer_id]
                if not swarm.connections:
                    del self._active_swarms[swarm]
                swarm.seed_picker.peer_disconnected(peer_id)
                swarm.feed(ev.Disconnected(peer_id, leaving=connection.is_leaving))

    def _handle(self, swarm: Swarm, connection: SwarmConnection, frame: Frame) -> None:
        if isinstance(frame, HaveFrame):
            new = without(have_mask(frame, swarm.pieces), connection.have)
            if new:
                connection.have |= new
                swarm.seed_picker.peer_has(connection.peer_id, new)
                swarm.feed(ev.Have(connection.peer_id, new))
                if connection.have == swarm.all_pieces:
                    self._peer_exchange.introduce_second_seeder(swarm, connection)
                    self._peer_exchange.release_seeders(swarm)
        elif isinstance(frame, PexFrame):
            self._on_pex(swarm, connection, frame.peers)
        elif isinstance(frame, TokenFrame):
            connection.claims = self.authorizer.check(frame.token, connection.peer_id, swarm.group.name)
        elif isinstance(frame, GoneFrame):
            connection.is_leaving = True
            connection.close()
        else:
            raise FrameError("a second hello")

    def _on_pex(self, swarm: Swarm, connection: SwarmConnection, peers: list[PexPeer]) -> None:
        connection.is_released = not peers
        for peer in peers:
            addresses, user = tuple(peer.addresses), connection.user
            swarm.feed(ev.PeerJoined(peer.peer_id, addresses, peer.complete, unverified=True, named_by=user))

    # --- Sending ---

    def push_have(self, swarm: Swarm) -> None:
        """Schedule `have` frames for new pieces: promptly for peers that need them, and batched for the rest."""
        for delay in (URGENT_SECONDS, LATER_SECONDS):
            if (swarm, delay) not in self._scheduled_announcements:
                self._scheduled_announcements.add((swarm, delay))
                asyncio.get_running_loop().call_later(delay, self._announce, swarm, delay)

    def _announce(self, swarm: Swarm, delay: float) -> None:
        self._scheduled_announcements.remove((swarm, delay))
        connections = list(swarm.connections.values())
        if delay == URGENT_SECONDS:
            connections = urgent_peers(swarm.have, swarm.all_pieces, connections)
        for connection in connections:
            _send_have(swarm, connection)

    def push_token(self, group: str) -> None:
        token = self.token(group)
        if token is None:
            return
        frame = encode(TokenFrame(token))
        for swarm in self._connected_swarms():
            if swarm.group.name == group:
                for connection in swarm.connections.values():
                    connection.send(frame)

    # --- Closing ---

    def leave_swarm(self, swarm: Swarm) -> None:
        """Send `gone` on a swarm's connections, and close them shortly afterwards."""
        frame = encode(GoneFrame())
        for connection in list(swarm.connections.values()):
            connection.send(frame)
            asyncio.get_running_loop().call_later(GOODBYE_SECONDS, connection.close)

    def reopen(self, swarm: Swarm) -> None:
        """Close a swarm's connections without `gone`, so that peers reconnect and receive a new bitfield.

        This is needed after losing pieces, because a `have` frame can only add pieces.
        """
        for connection in list(swarm.connections.values()):
            connection.close()

    def reopen_all(self, peer_id: str | None = None) -> None:
        """Close the connections to one peer or to all, because they may be dead. Downloads then reconnect."""
        for swarm in self._connected_swarms():
            for connection in list(swarm.connections.values()):
                if peer_id in (None, connection.peer_id):
                    connection.close()

    def drop_peer(self, swarm: Swarm, peer_id: str) -> None:
        connection = swarm.connections.get(peer_id)
        if connection is not None:
            connection.is_leaving = True
            connection.close()

    def close_unauthorized(self) -> None:
        """Close the connections to peers that are banned or no longer authorized."""
        for swarm in self._connected_swarms():
            for connection in list(swarm.connections.values()):
                if (
                    not swarm.known_names
                    or (connection.claims.group, connection.claims.group_id) != swarm.group
                    or connection.peer_id in swarm.banned
                    or not self.authorizer.allows(connection.claims, swarm.manifest_id)
                ):
                    connection.close()

    def _close_seeder_connections(self) -> None:
        """Close the oldest connections between two seeders if there are too many, and those that occupy a relay.

        Seeders need no pieces from each other, and stay connected only to advertise each other by PEX. Without this
        limit, two peers would keep a connection for every file that they ever exchanged.
        """
        seeder_connections = [
            connection
            for swarm in self._connected_swarms()
            if swarm.is_complete
            for connection in swarm.connections.values()
            if connection.have == swarm.all_pieces
        ]
        relayed = [connection for connection in seeder_connections if connection.is_relayed]
        for connection in (*seeder_connections[:-SEEDER_CONNECTIONS_MAX], *relayed):
            connection.close()

    async def _maintain(self) -> None:
        while True:
            await asyncio.sleep(MAINTENANCE_SECONDS * random.uniform(0.8, 1.2))  # noqa: S311 - spreads the load
            self.close_unauthorized()
            self._close_seeder_connections()
            self.leave_relay()
            for swarm in self._connected_swarms():
                self._peer_exchange.introduce_newcomers(swarm)


def _send_have(swarm: Swarm, connection: SwarmConnection) -> None:
    if new := without(swarm.have, connection.announced):
        connection.announced |= new
        connection.send(encode(have_frame(new, swarm.pieces)))


async def _reject_redirects(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Raise PeerRejectedError for a redirect. aiohttp would follow it anywhere, and `ws_connect` cannot disable that."""
    response = await handler(request)
    if 300 <= response.status < 400:
        response.close()
        raise PeerRejectedError("the peer answered with a redirect")
    return response


async def _receive_hello(socket: WebSocket) -> Hello:
    message = await socket.receive()
    try:
        if message.type is aiohttp.WSMsgType.BINARY and isinstance(frame := decode(message.data), Hello):
            return frame
    except FrameError as error:
        raise PeerRejectedError(str(error)) from error
    raise PeerRejectedError("the peer sent no hello")
