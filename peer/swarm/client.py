"""Fetches pieces, manifests and chunk lists from other peers, with aiohttp.

The client keeps connections alive, and remembers each peer's working address. The TLS handshake authenticates the
peer before the token is sent.

A peer's certificate names its peer id, so passing that id as `server_hostname` is what authenticates it; the
addresses are untrusted. The caller verifies the hashes of all bodies.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Sequence
from typing import Final

import aiohttp
from msgspec import Struct

from cluster.api.network.addresses import host_and_port
from cluster.api.network.resolver import peer_session
from peer.caches import evict_oldest
from peer.strategy.bandwidth import RateLimiter, take_all
from peer.strategy.events import Failure
from peer.swarm.address_order import answering_first
from peer.swarm.connection_errors import describe_connection_failure
from peer.swarm.keep_alive import KeepAliveConnector

CONNECT_SECONDS: Final = 5.0
SILENCE_SECONDS_MAX: Final = 15.0  # A busy peer responds with 429 sooner than this.
# If a request is cancelled after this long without a byte, its connection may have been dead.
SUSPECT_SECONDS: Final = 2.0
REMEMBERED_SECONDS: Final = 60.0  # After this long, all addresses are probed again for a better one.
REMEMBERED_PEERS_MAX: Final = 1024  # A member can register ever new peers.
ERROR_BODY_BYTES_MAX: Final = 8 << 10
READ_SECONDS: Final = 0.25  # Under a rate limit, one read covers at most this much time.
READ_BYTES_MIN: Final = 1 << 10
READ_BYTES_MAX: Final = 64 << 10  # aiohttp enlarges its buffer to twice the size of a read.


class FetchError(Exception):
    """A request got no response, or an unusable one. `failure` classifies the cause for the scheduler."""

    def __init__(self, failure: Failure, message: str = "", retry_after_seconds: float = 0.0) -> None:
        super().__init__(message or failure.value)
        self.failure = failure
        self.retry_after_seconds = retry_after_seconds


class Endpoint(Struct, frozen=True):
    peer_id: str
    addresses: tuple[str, ...]


class Response(Struct):
    """A peer's response. `length` is the body's size, and `piece` is the `Trimaran-Piece` header, if present."""

    status: int
    length: int
    piece: int | None
    is_compressed: bool = False
    body: memoryview = memoryview(b"")


class Request(Struct, frozen=True):
    """A GET request, or a POST request if there is a `body`.

    `buffer` is called with the headers of a 200 response, and returns a buffer of exactly `length` bytes for
    the body or raises FetchError. `on_received` is called with the byte count of each read of the body.
    `limiters` throttle the body.
    """

    path: str
    token: str
    buffer: Callable[[Response], memoryview]
    body: bytes | None = None
    on_received: Callable[[int], object] = lambda count: None
    limiters: Sequence[RateLimiter] = ()


class _UnreachableError(Exception):
    """An address does not lead to the peer, so the next one may be tried."""


class PeerClient:
    """The HTTP client for all peers. Create it inside a running event loop, and `close` it.

    `tls` returns the client's TLS context. A connection is reused only while that is the same object.
    """

    def __init__(self, *, tls: Callable[[], ssl.SSLContext]) -> None:
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        # Maps a peer id to its working address and when that was found.
        self._last_address: dict[str, tuple[str, float]] = {}
        self._connector = KeepAliveConnector()
        self._http = peer_session(
            self._connector,
            timeout=aiohttp.ClientTimeout(connect=CONNECT_SECONDS),
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
        )
        # aiohttp would repeat an aborted GET request at the same address. It has no public setting for that.
        self._http._retry_connection = False

    async def request(self, endpoint: Endpoint, request: Request) -> Response:
        """Send a request to the first address that reaches the peer, and return its response. Raises FetchError.

        If the request fails or is cancelled before the whole response has arrived, its connection is closed.
        """
        if self._http.closed:
            raise FetchError(Failure.DISCONNECTED, "this device is shutting down")
        failures: list[str] = []
        addresses, found_at = await self._order_addresses(endpoint)
        for address in addresses:
            try:
                return await self._request_at(endpoint.peer_id, address, found_at, request)
            except _UnreachableError as error:
                failures.append(f"{address}: {error}")
        raise FetchError(Failure.DISCONNECTED, "; ".join(failures) or "its address is not known")

    def abort_connections(self, peer_id: str | None = None) -> None:
        """Abort the connections to one peer or to all, and forget which addresses worked. Open requests fail."""
        self._connector.abort_connections(peer_id)
        if peer_id is None:
            self._last_address.clear()
        else:
            self._last_address.pop(peer_id, None)

    async def close(self) -> None:
        self._connector.abort_connections()
        await self._http.close()

    async def _order_addresses(self, endpoint: Endpoint) -> tuple[list[str], float]:
        """Return a peer's addresses with the most promising one first, and when that one was found."""
        now = self._loop.time()
        last_address, found_at = self._last_address.get(endpoint.peer_id, ("", now))
        if last_address in endpoint.addresses and (
            now < found_at + REMEMBERED_SECONDS or self._connector.has_idle_connection(endpoint.peer_id)
        ):
            return sorted(endpoint.addresses, key=lambda address: address != last_address), found_at
        return await answering_first(endpoint.addresses), now

    async def _request_at(self, peer_id: str, address: str, found_at: float, request: Request) -> Response:
        """Send a request to one address, and read the response. Raises FetchError and _UnreachableError."""
        # aiohttp's own read timeout would let a peer trickle its headers for hours.
        silence = asyncio.timeout(SILENCE_SECONDS_MAX)
        try:
            async with silence, await self._send(peer_id, address, request) as received:
                self._last_address[peer_id] = address, found_at
                evict_oldest(self._last_address, REMEMBERED_PEERS_MAX)
                return await self._receive(received, request, silence)
        except aiohttp.ClientResponseError:
            error = FetchError(Failure.MALFORMED, "the response is not valid HTTP")
        except TimeoutError:
            error = FetchError(Failure.STALLED)
        except OSError as cause:
            error = FetchError(Failure.DISCONNECTED, describe_connection_failure(cause))
        except aiohttp.ClientError:
            error = FetchError(Failure.DISCONNECTED, "the connection ended")
        except asyncio.CancelledError:
            deadline = silence.when()
            assert deadline is not None
            if self._loop.time() - (deadline - SILENCE_SECONDS_MAX) >= SUSPECT_SECONDS:
                self._connector.abort_idle_connections(peer_id)
            raise
        # Connections to one peer die together, and each idle one would cost another timeout.
        self._connector.abort_idle_connections(peer_id)
        raise error

    async def _send(self, peer_id: str, address: str, request: Request) -> aiohttp.ClientResponse:
        """Send a request, and wait for the response's headers. Raises _UnreachableError and aiohttp's errors."""
        try:
            host_and_port(address)  # An address with a path or another scheme must not be requested.
            return await self._http.request(
                "GET" if request.body is None else "POST",
                address + request.path,
                headers={"Authorization": f"Bearer {request.token}"},
                data=request.body,
                ssl=self._tls(),
                server_hostname=peer_id,
                allow_redirects=False,
            )
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, ValueError) as error:
            raise _UnreachableError(describe_connection_failure(error)) from error

    async def _receive(
        self, received: aiohttp.ClientResponse, request: Request, silence: asyncio.Timeout
    ) -> Response:
        """Read a response's body within the rate limits, and postpone the `silence` timeout after each read."""
        response = _allocate_response(received, request)
        try:
            offset = 0
            silence.reschedule(self._loop.time() + SILENCE_SECONDS_MAX)
            while offset < response.length:
                data = await _read_some(received.content, request.limiters)
                response.body[offset : offset + len(data)] = data
                offset += len(data)
                request.on_received(len(data))
                pause_seconds = take_all(request.limiters, len(data), self._loop.time())
                silence.reschedule(self._loop.time() + pause_seconds + SILENCE_SECONDS_MAX)
                if pause_seconds:
                    await asyncio.sleep(pause_seconds)
            return response
        finally:
            del response  # An exception's traceback would keep the buffer until the garbage collector runs.


def _allocate_response(received: aiohttp.ClientResponse, request: Request) -> Response:
    """Check a response's headers, and return it with an unfilled body. Raises FetchError."""
    headers = received.headers
    if "Transfer-Encoding" in headers:
        raise FetchError(Failure.MALFORMED, "the response does not declare its length")
    try:
        length = received.content_length or 0
        piece = int(headers["Trimaran-Piece"]) if "Trimaran-Piece" in headers else None
    except ValueError as error:
        raise FetchError(Failure.MALFORMED, "a header is not a number") from error
    response = Response(received.status, length, piece, headers.get("Content-Encoding") == "zstd")
    if response.status == 200:
        response.body = request.buffer(response)
    elif length <= ERROR_BODY_BYTES_MAX:
        response.body = memoryview(bytearray(length))
    # This also rejects an oversized error body, for which `body` has stayed empty.
    if len(response.body) != length:
        raise FetchError(Failure.MALFORMED, "the body does not have the requested length")
    return response


async def _read_some(body: aiohttp.StreamReader, limiters: Sequence[RateLimiter]) -> bytes:
    """Return the next bytes of a body that is not complete yet. Raises FetchError and aiohttp's errors.

    Under a rate limit, reads are kept small. A large read would be followed by a long pause, which would look like
    a stall.
    """
    if rates := [limiter.bytes_per_second for limiter in limiters if limiter.bytes_per_second]:
        data = await body.read(min(READ_BYTES_MAX, max(READ_BYTES_MIN, int(min(rates) * READ_SECONDS))))
    else:
        data = await body.readany()
    if not data:  # A status such as 204 has no body, whatever length it declares.
        raise FetchError(Failure.MALFORMED, "the body is shorter than its declared length")
    return data
