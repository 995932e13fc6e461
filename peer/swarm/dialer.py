"""Opens the piece and control connections to peers, on the best path that works.

A *route* is one way to reach a peer: an address, a technique of the rendezvous, or a tracker's relay. The dialer tries
the route that last worked, then the peer's addresses, and then the relay, with staggered starts (RFC 8305). While a
peer is relayed, the dialer looks for a direct route in the background, with exponential backoff.

A route works once the TLS handshake has proved the peer's id, because a private address may lead to another host. If
requests then stall on it, the route is *demoted* for a while, and is tried only after all others have failed.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp.client_proto import ResponseHandler
from msgspec import Struct

from peer.caches import evict_oldest
from peer.swarm.connection_errors import describe_connection_failure
from peer.swarm.probe import probe
from peer.swarm.rendezvous import OtherFamilyError, RendezvousCaller, Technique
from trimaran.network.addresses import host_and_port, is_private
from trimaran.network.backoff import backoff_seconds
from trimaran.network.dialing import HEAD_START_SECONDS, open_peer_socket, open_socket, race
from trimaran.network.lifo_connector import Handshake
from trimaran.network.resolver import CachingResolver, preferring
from trimaran.reports import NetworkPath
from trimaran.tasks import cancel_and_wait, wait_for_event

log = logging.getLogger("trimaran.peer.swarm")


OPEN_SECONDS: Final = 5.0  # The timeout for opening one route.
HANDSHAKE_SECONDS: Final = 8.0  # Through a relay, a TLS handshake takes three round trips.
DIAL_SECONDS: Final = 10.0  # The timeout for all routes together. The scheduler waits a little longer.
# A route that has reached its handshake delays the next ones this long, so that a busy peer gets no further handshakes.
HANDSHAKE_HEAD_START_SECONDS: Final = 2.0
RELAYS_MAX: Final = 2  # Any tracker will do, so the second is only for failover.
SEARCH_HEAD_START_SECONDS: Final = 0.05  # This only lets the better of two working routes win.
SEARCH_RETRY_SECONDS: Final = 2.0
SEARCH_RETRY_SECONDS_MAX: Final = 600.0
SEARCHES_MAX: Final = 16
# A route is demoted after this long without a response. A busy peer responds sooner.
STALL_SECONDS: Final = 10.0
DEMOTION_SECONDS: Final = 60.0  # This doubles with each stall that follows a demotion closely.
DEMOTION_SECONDS_MAX: Final = 600.0
REMEMBERED_PEERS_MAX: Final = 1024  # A member can register ever new peers.


class Endpoint(Struct, frozen=True):
    peer_id: str
    addresses: tuple[str, ...]


class Route(Struct, frozen=True):
    """A way to reach a peer. It has either a URL, which is a tracker's if the path is relayed, or a technique."""

    path: NetworkPath
    url: str = ""
    technique: Technique | None = None

    def __str__(self) -> str:
        if self.path is NetworkPath.PUNCHED:
            return f"hole punching ({self.technique})"
        return f"relay {self.url}" if self.path is NetworkPath.RELAYED else self.technique or self.url


class RouteTest(Struct, frozen=True):
    is_ok: bool
    detail: str  # Why the route has failed, or why its test is incomplete. Otherwise empty.


@dataclass
class Call:
    """One HTTP request to a peer. The connector sets `route`."""

    endpoint: Endpoint
    token: str
    route: Route | None = None

    def url(self, path: str) -> str:
        """Return the URL to request. Its host is the peer id, so that aiohttp pools connections by peer."""
        return f"https://{self.endpoint.peer_id}{path}"


# aiohttp has no way to pass arguments from a request to its connector.
current_call: Final[ContextVar[Call]] = ContextVar("current_call")


@dataclass
class _Peer:
    route: Route | None = None  # The one that last worked.
    failed_searches: int = 0
    search_at: float = 0.0  # The loop time before which no search starts.
    uses_ipv6: bool | None = None  # How the peer reaches the trackers, if a rendezvous has shown that.
    # The loop time since which requests have been silent, if any has failed since the last complete response.
    silent_since: float | None = None
    stalls: int = 0
    demoted_until: dict[Route, float] = field(default_factory=dict)  # In loop time.


class Dialer:
    """Use only from the event loop, and `close` it.

    `tls` returns the client's TLS context, `relays` the trackers' URLs, best first, and `own_addresses` this peer's.
    """

    def __init__(
        self,
        tls: Callable[[], ssl.SSLContext],
        relays: Callable[[], Sequence[str]] = tuple,
        own_addresses: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self.tls = tls
        self.rendezvous = RendezvousCaller(tls, own_addresses)
        # Called when a direct route to a relayed peer was found.
        self.on_improved: Callable[[], None] = lambda: None
        self._relays = relays
        self._resolve_tracker = CachingResolver()
        self._loop = asyncio.get_running_loop()
        self._peers: dict[str, _Peer] = {}  # In LRU order.
        self._searches: dict[str, asyncio.Task[None]] = {}
        self._connections: WeakKeyDictionary[ResponseHandler, tuple[str, Route]] = WeakKeyDictionary()

    async def close(self) -> None:
        await cancel_and_wait(*self._searches.values())

    @contextmanager
    def calling(self, endpoint: Endpoint, token: str) -> Iterator[Call]:
        """Send the request in the block to `endpoint`. Its session's connector must use `dial`."""
        call = Call(endpoint, token)
        self._search_if_due(call)
        previous = current_call.set(call)
        try:
            yield call
        finally:
            current_call.reset(previous)

    async def dial(self, _: aiohttp.ClientRequest, handshake: Handshake) -> ResponseHandler:
        """Connect for the current call. Raises `ConnectionError`, whose message says why each route has failed."""
        call = current_call.get()
        peer = self._peer(call.endpoint.peer_id)
        remembered = peer.route
        routes = [*_direct_routes(call.endpoint), *self._relayed_routes()]
        demoted = [route for route in routes if self._loop.time() < peer.demoted_until.get(route, 0.0)]
        routes = [route for route in routes if route not in demoted]
        if remembered is not None and remembered.technique:
            rounds = [[remembered], routes]  # A rendezvous begins at the relay, so it would lose any race.
        elif remembered is not None and remembered.path is NetworkPath.RELAYED:
            rounds = [sorted(routes, key=lambda route: route.path is not NetworkPath.RELAYED)]
        else:
            rounds = [sorted(routes, key=lambda route: route != remembered)]
        rounds.append(demoted)
        try:
            call.route, handler = await self._connect(call, rounds, handshake, HEAD_START_SECONDS)
        except ConnectionError:
            # The other routes may have used up the time, and are no better than a demoted one.
            peer.demoted_until.clear()
            raise
        self._connections[handler] = call.endpoint.peer_id, call.route
        # A slow connection must not replace a route that was found meanwhile.
        if peer.route == remembered:
            self._remember(call.endpoint.peer_id, peer, call.route)
        self._search_if_due(call)
        return handler

    def report_response(self, call: Call) -> None:
        """Record that a whole response has arrived."""
        self._peer(call.endpoint.peer_id).silent_since = None

    def report_silence(self, call: Call, since: float) -> None:
        """Record that a request has failed, and had received nothing since a loop time. This may demote its route."""
        peer, route, now = self._peer(call.endpoint.peer_id), call.route, self._loop.time()
        if route is None or now < peer.demoted_until.get(route, 0.0):
            return
        peer.silent_since = min(since, peer.silent_since or since)
        if now - peer.silent_since < STALL_SECONDS:
            return
        peer.silent_since = None
        if all(now > end + DEMOTION_SECONDS_MAX for end in peer.demoted_until.values()):
            peer.stalls = 0  # The paths have worked for a while, so this is a new incident.
        peer.stalls += 1
        until = now + backoff_seconds(peer.stalls, DEMOTION_SECONDS, DEMOTION_SECONDS_MAX)
        peer.demoted_until = {other: end for other, end in peer.demoted_until.items() if end > now} | {
            route: until
        }
        log.info("requests to peer %s stall on the path %s", call.endpoint.peer_id[:12], route)
        if peer.route == route:
            peer.route = None
        if route.path is not NetworkPath.RELAYED:
            # A search tests only the handshake, so it would return to the same path at once.
            peer.search_at = until

    def route_of(self, connection: ResponseHandler) -> Route:
        return self._connections[connection][1]

    def open_paths(self) -> list[tuple[str, NetworkPath]]:
        """Return the peer id and the path of each open connection."""
        return [
            (peer_id, route.path)
            for handler, (peer_id, route) in self._connections.items()
            if handler.is_connected()
        ]

    def has_direct_route(self, peer_id: str) -> bool:
        peer = self._peers.get(peer_id)
        return peer is not None and peer.route is not None and peer.route.path is not NetworkPath.RELAYED

    def is_outdated(self, endpoint: Endpoint, route: Route) -> bool:
        """Return whether the peer has left a route's address, or no longer needs its relay."""
        if route.path is NetworkPath.RELAYED:
            return self.has_direct_route(endpoint.peer_id)
        return route.path is NetworkPath.DIRECT and route.url not in endpoint.addresses

    def forget(self, peer_id: str | None = None) -> None:
        """Forget what has worked and failed for one peer or for all, because a network has changed."""
        if peer_id is None:
            self._peers.clear()
        else:
            self._peers.pop(peer_id, None)

    async def test_routes(self, call: Call) -> dict[Route, RouteTest]:
        """Try every route at once, and return the result of `test_route` for each."""
        routes = [*_direct_routes(call.endpoint), *_RENDEZVOUS_ROUTES, *self._relayed_routes()]
        tests = await asyncio.gather(*(self.test_route(call, route) for route in routes))
        return dict(zip(routes, tests, strict=True))

    async def test_route(self, call: Call, route: Route) -> RouteTest:
        """Download test data on a new connection."""
        try:
            async with asyncio.timeout(OPEN_SECONDS):
                opened = await self._open(call, route)
            has_data = await probe(opened, call.endpoint.peer_id, call.token, self.tls())
        except (OSError, ValueError) as error:
            return RouteTest(is_ok=False, detail=_describe_failure(route, error))
        return RouteTest(
            is_ok=True, detail="" if has_data else "it connects, but the device sends no test data"
        )

    def _peer(self, peer_id: str) -> _Peer:
        peer = self._peers[peer_id] = self._peers.pop(peer_id, _Peer())
        evict_oldest(self._peers, REMEMBERED_PEERS_MAX)
        return peer

    def _remember(self, peer_id: str, peer: _Peer, route: Route) -> None:
        was_relayed = peer.route is not None and peer.route.path is NetworkPath.RELAYED
        if peer.route is None or peer.route.path is not route.path:
            log.info("the path to peer %s is %s: %s", peer_id[:12], route.path, route)
        peer.route = route
        if was_relayed and route.path is not NetworkPath.RELAYED:
            self.on_improved()

    def _relayed_routes(self) -> list[Route]:
        return [Route(NetworkPath.RELAYED, url) for url in self._relays()[:RELAYS_MAX]]

    # --- Connecting ---

    async def _connect(
        self, call: Call, rounds: list[list[Route]], handshake: Handshake, head_start_seconds: float
    ) -> tuple[Route, ResponseHandler]:
        """Return the first route that works, and its connection. Raises `ConnectionError`.

        The routes of a round race each other, and the next round starts when all of them have failed.
        """
        failures: dict[Route, str] = {}
        deadline = self._loop.time() + DIAL_SECONDS
        may_start = asyncio.Event()
        may_start.set()

        def step_timeout(seconds: float) -> asyncio.Timeout:
            return asyncio.timeout_at(min(deadline, self._loop.time() + seconds))

        async def attempt(route: Route) -> tuple[Route, ResponseHandler]:
            await wait_for_event(may_start, HANDSHAKE_HEAD_START_SECONDS)
            try:
                async with step_timeout(OPEN_SECONDS):
                    opened = await self._open(call, route)
                may_start.clear()
                async with step_timeout(HANDSHAKE_SECONDS):
                    return route, await handshake(opened)
            except (OSError, ValueError) as error:
                may_start.set()
                failures[route] = _describe_failure(route, error)
                raise ConnectionError from None

        for routes in filter(None, rounds):
            with suppress(ConnectionError):
                attempts = [partial(attempt, route) for route in routes]
                return await race(attempts, head_start_seconds, lambda loser: loser[1].abort())
        raise ConnectionError(_summarize(failures))

    async def _open(self, call: Call, route: Route) -> socket.socket:
        if route.path is NetworkPath.DIRECT:
            return await open_peer_socket(*host_and_port(route.url))
        peer = self._peer(call.endpoint.peer_id)
        if route.technique is None:
            # In a rendezvous, the target dials the address that the tracker sees, so it must have that family.
            ipv6 = (
                any(map(_is_public_ipv6, call.endpoint.addresses))
                if peer.uses_ipv6 is None
                else peer.uses_ipv6
            )
            return await open_socket(*host_and_port(route.url), preferring(self._resolve_tracker, ipv6=ipv6))
        try:
            return await self._meet(call, route.technique)
        except OtherFamilyError as error:
            peer.uses_ipv6 = error.target_uses_ipv6
            return await self._meet(call, route.technique)

    async def _meet(self, call: Call, technique: Technique) -> socket.socket:
        relays = [partial(self._open, call, relayed) for relayed in self._relayed_routes()]
        if not relays:
            raise ConnectionError("no tracker has a relay")
        relay = await race(relays, HEAD_START_SECONDS, socket.socket.close)
        return await self.rendezvous.meet(relay, call.endpoint.peer_id, call.token, technique)

    async def _verify(self, call: Call, opened: socket.socket) -> ResponseHandler:
        """Check that a socket leads to the peer. This is a `Handshake` whose connection is already closed."""
        _, handler = await self._loop.create_connection(
            partial(ResponseHandler, self._loop),
            sock=opened,
            ssl=self.tls(),
            server_hostname=call.endpoint.peer_id,
        )
        handler.abort()
        return handler

    # --- Leaving the relay ---

    def _search_if_due(self, call: Call) -> None:
        peer_id = call.endpoint.peer_id
        peer = self._peers.get(peer_id)
        if peer is None or peer.route is None or peer.route.path is not NetworkPath.RELAYED:
            return
        if (
            self._loop.time() >= peer.search_at
            and peer_id not in self._searches
            and len(self._searches) < SEARCHES_MAX
        ):
            self._searches[peer_id] = asyncio.create_task(self._search(call, peer))
            self._searches[peer_id].add_done_callback(lambda _: self._searches.pop(peer_id))

    async def _search(self, call: Call, peer: _Peer) -> None:
        routes = [*_direct_routes(call.endpoint), *_RENDEZVOUS_ROUTES]
        try:
            route, _ = await self._connect(
                call, [routes], partial(self._verify, call), SEARCH_HEAD_START_SECONDS
            )
        except ConnectionError as error:
            peer.failed_searches += 1
            level = logging.INFO if peer.failed_searches == 1 else logging.DEBUG
            log.log(level, "peer %s stays relayed: %s", call.endpoint.peer_id[:12], error)
        else:
            peer.failed_searches = 0
            self._remember(call.endpoint.peer_id, peer, route)
        # The pause after a success keeps an unreliable route from causing a search for every request.
        pause_seconds = backoff_seconds(
            peer.failed_searches + 1, SEARCH_RETRY_SECONDS, SEARCH_RETRY_SECONDS_MAX
        )
        peer.search_at = max(peer.search_at, self._loop.time() + pause_seconds)


_RENDEZVOUS_ROUTES: Final = [Route(technique.path, technique=technique) for technique in Technique]


def _direct_routes(endpoint: Endpoint) -> list[Route]:
    return [Route(NetworkPath.DIRECT, address) for address in endpoint.addresses]


def _is_public_ipv6(address: str) -> bool:
    try:
        host, _ = host_and_port(address)
    except ValueError:
        return False
    return ":" in host and not is_private(host)


def _describe_failure(route: Route, error: Exception) -> str:
    if route.path is NetworkPath.RELAYED and isinstance(error, ConnectionResetError):
        return "the tracker has no connection to it"
    if route.path is NetworkPath.RELAYED and isinstance(error, TimeoutError | ConnectionRefusedError):
        return "either the peer or the tracker does not answer"
    if route.technique and isinstance(error, TimeoutError | ConnectionRefusedError):
        return "the connection did not get through"
    return describe_connection_failure(error)


def _summarize(failures: dict[Route, str]) -> str:
    """List the failures, but only the first of the relays, which usually fail alike."""
    relayed = [route for route in failures if route.path is NetworkPath.RELAYED]
    shown = [route for route in failures if route not in relayed] + relayed[:1]
    return "; ".join(f"{route}: {failures[route]}" for route in shown) or "its address is not known"
