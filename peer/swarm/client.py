"""Fetches pieces, manifests and chunk lists from other peers, with aiohttp.

The client keeps connections alive. The TLS handshake authenticates the peer before the token is sent.

A peer's certificate names its peer id, so passing that id as `server_hostname` is what authenticates it; the
addresses are untrusted. The caller verifies the hashes of all bodies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

import aiohttp
from msgspec import Struct

from peer.strategy.bandwidth import RateLimiter, take_all
from peer.strategy.events import RequestFailure
from peer.swarm.connection_errors import describe_connection_failure
from peer.swarm.dialer import Call, Dialer, Endpoint
from peer.swarm.keep_alive import KeepAliveConnector
from trimaran.network.peer_session import peer_session
from trimaran.reports import NetworkPath

SILENCE_SECONDS_MAX: Final = 15.0  # A busy peer responds with 429 sooner than this.
# If a request is cancelled after this long without a byte, its connection may have been dead.
SUSPECT_SECONDS: Final = 2.0
ERROR_BODY_BYTES_MAX: Final = 8 << 10
READ_SECONDS: Final = 0.25  # Under a rate limit, one read covers at most this much time.
READ_BYTES_MIN: Final = 1 << 10
READ_BYTES_MAX: Final = 64 << 10  # aiohttp enlarges its buffer to twice the size of a read.


class FetchError(Exception):
    """A request got no response, or an unusable one. `failure` classifies the cause for the scheduler."""

    def __init__(self, failure: RequestFailure, message: str = "", retry_after_seconds: float = 0.0) -> None:
        super().__init__(message or failure.value)
        self.failure = failure
        self.retry_after_seconds = retry_after_seconds


class Response(Struct):
    """A peer's response. `length` is the body's size, and `piece` is the `Trimaran-Piece` header, if present."""

    status: int
    length: int
    piece: int | None
    is_compressed: bool = False
    body: memoryview = memoryview(b"")
    path: NetworkPath | None = None
    is_truncated: bool = False  # The sender ran out of time, and expects a request for the rest of the piece.
    base_mask: int = 0  # Bit N is set if the body is compressed against range N of the request's base.
    base: Sequence[memoryview] = ()  # The bytes of those ranges. The requester sets this, and the next.
    has_base: bool = False  # The request had a base, whether or not it was used.


class PeerRequest(Struct, frozen=True):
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


class PeerClient:
    """The HTTP client for all peers. Create it inside a running event loop, and `close` it."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._loop = asyncio.get_running_loop()
        self._connector = KeepAliveConnector(dialer)
        self._http = peer_session(
            self._connector,
            timeout=aiohttp.ClientTimeout(total=None),
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
        )

    def abort_connections(self, peer_id: str | None = None) -> None:
        """Abort the connections to one peer or to all, and forget which routes worked. Open requests fail."""
        self._connector.abort_connections(peer_id)
        self._dialer.forget(peer_id)

    async def close(self) -> None:
        self._connector.abort_connections()
        await self._http.close()

    async def request(self, endpoint: Endpoint, request: PeerRequest) -> Response:
        """Send a request to a peer, and return its response. Raises FetchError.

        If the request fails or is cancelled before the whole response has arrived, its connection is closed.
        """
        if self._http.closed:
            raise FetchError(RequestFailure.DISCONNECTED, "this device is shutting down")
        with self._dialer.calling(endpoint, request.token) as call:
            response = await self._exchange(call, request)
        self._dialer.report_response(call)
        response.path = call.route.path if call.route else None
        return response

    async def _exchange(self, call: Call, request: PeerRequest) -> Response:
        # aiohttp's own read timeout would let a peer trickle its headers for hours.
        silence = asyncio.timeout(SILENCE_SECONDS_MAX)
        try:
            async with silence, await self._send(call, request) as received:
                return await self._receive(received, request, silence)
        except aiohttp.ClientResponseError:
            error = FetchError(RequestFailure.MALFORMED, "the response is not valid HTTP")
        except TimeoutError:
            self._dialer.report_silence(call, _silent_since(silence))
            error = FetchError(RequestFailure.STALLED)
        except OSError as cause:
            error = FetchError(RequestFailure.DISCONNECTED, describe_connection_failure(cause))
        except aiohttp.ClientError:
            error = FetchError(RequestFailure.DISCONNECTED, "the connection ended")
        except asyncio.CancelledError:
            if self._loop.time() - _silent_since(silence) >= SUSPECT_SECONDS:
                self._dialer.report_silence(call, _silent_since(silence))
                self._abort_similar_connections(call)
            raise
        self._abort_similar_connections(call)
        raise error

    def _abort_similar_connections(self, call: Call) -> None:
        """Abort the idle connections on a failed call's path. They die together, and each would cost a timeout."""
        if call.route is not None:
            self._connector.abort_idle_connections(call.endpoint.peer_id, call.route.path)

    async def _send(self, call: Call, request: PeerRequest) -> aiohttp.ClientResponse:
        """Send a request, and wait for the response's headers. Raises aiohttp's errors."""
        return await self._http.request(
            "GET" if request.body is None else "POST",
            call.url(request.path),
            headers={"Authorization": f"Bearer {request.token}"},
            data=request.body,
            ssl=self._dialer.tls(),
            server_hostname=call.endpoint.peer_id,
            allow_redirects=False,
        )

    async def _receive(
        self, received: aiohttp.ClientResponse, request: PeerRequest, silence: asyncio.Timeout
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


def _silent_since(silence: asyncio.Timeout) -> float:
    """Return the loop time since which a request has been waiting for bytes."""
    deadline = silence.when()
    assert deadline is not None
    return deadline - SILENCE_SECONDS_MAX


def _allocate_response(received: aiohttp.ClientResponse, request: PeerRequest) -> Response:
    """Check a response's headers, and return it with an unfilled body. Raises FetchError."""
    headers = received.headers
    if "Transfer-Encoding" in headers:
        raise FetchError(RequestFailure.MALFORMED, "the response does not declare its length")
    try:
        length = received.content_length or 0
        piece = int(headers["Trimaran-Piece"]) if "Trimaran-Piece" in headers else None
        base_mask = int(headers.get("Trimaran-Base", "0"), 16)
    except ValueError as error:
        raise FetchError(RequestFailure.MALFORMED, "a header is not a number") from error
    response = Response(received.status, length, piece, headers.get("Content-Encoding") == "zstd")
    response.is_truncated, response.base_mask = "Trimaran-Truncated" in headers, base_mask
    if response.status == 200:
        response.body = request.buffer(response)
    elif length <= ERROR_BODY_BYTES_MAX:
        response.body = memoryview(bytearray(length))
    # This also rejects an oversized error body, for which `body` has stayed empty.
    if len(response.body) != length:
        raise FetchError(RequestFailure.MALFORMED, "the body does not have the requested length")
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
        raise FetchError(RequestFailure.MALFORMED, "the body is shorter than its declared length")
    return data
