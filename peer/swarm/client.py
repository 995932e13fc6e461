"""A minimal HTTP/1.1 client for fetching pieces, manifests and chunk lists from other peers.

Unlike a general-purpose client, it receives the response body directly into the caller's buffer. It pools
keep-alive connections, and remembers each peer's working address. The TLS handshake authenticates the peer
before the token is sent.

A peer's certificate names its peer id, so passing that id as `server_hostname` is what authenticates it; the
addresses are untrusted. The caller verifies the hashes of all bodies.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Sequence
from typing import Final, cast

from msgspec import Struct

from cluster.api.network.abort import abort
from cluster.api.network.addresses import host_and_port
from cluster.api.network.resolver import connect_to_host
from peer.caches import evict_oldest
from peer.strategy.bandwidth import RateLimiter, take_all
from peer.strategy.events import Failure
from peer.swarm.address_order import answering_first
from peer.swarm.connection_errors import describe_connection_failure

CONNECT_SECONDS: Final = 5.0
SILENCE_SECONDS_MAX: Final = 15.0  # A busy peer responds with 429 sooner than this.
# If a request is cancelled after this long without a byte, its connection may have been dead.
SUSPECT_SECONDS: Final = 2.0
REMEMBERED_SECONDS: Final = 60.0  # After this long, all addresses are probed again for a better one.
# These limits apply to all peers together, because a member can register ever new peers.
IDLE_CONNECTIONS_MAX: Final = 256
REMEMBERED_PEERS_MAX: Final = 1024
HEAD_BYTES_MAX: Final = 16 << 10
ERROR_BODY_BYTES_MAX: Final = 8 << 10
READ_SECONDS: Final = 0.25  # Under a rate limit, one read covers at most this much time.
READ_BYTES_MIN: Final = 1 << 10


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
    the body or raises FetchError. `on_received` is called with the byte count of each read, which includes
    the headers. `limiters` throttle the response.
    """

    path: str
    token: str
    buffer: Callable[[Response], memoryview]
    body: bytes | None = None
    on_received: Callable[[int], object] = lambda count: None
    limiters: Sequence[RateLimiter] = ()

    def encoded(self) -> bytes:
        head = f"{self.path} HTTP/1.1\r\nHost: peer\r\nAuthorization: Bearer {self.token}\r\n"
        if self.body is None:
            return f"GET {head}\r\n".encode()
        return f"POST {head}Content-Length: {len(self.body)}\r\n\r\n".encode() + self.body


class PieceConnection(asyncio.BufferedProtocol):
    """A connection to one peer that carries one request at a time.

    asyncio writes incoming bytes into the buffer from `get_buffer`: first the header buffer, then the
    caller's body buffer. The states are:

    - Idle: `_request` is None, and any incoming byte aborts the connection.
    - Reading the headers: `_request` is set, `_response` is None, and `_unfilled` is the rest of `_head`.
    - Reading the body: both are set, and `_unfilled` is the rest of `_response.body`.

    Each call of `request` creates the future `_complete`, which `_resume_or_finish` or `_fail` resolves. It
    also starts `_silence_timer`. Reads only move the deadline `_stalled_at`, and the timer re-arms itself.
    """

    transport: asyncio.Transport

    def __init__(self, peer_id: str, idle: list[PieceConnection]) -> None:
        self.peer_id = peer_id
        self.address = ""  # The URL that was dialed.
        self._loop = asyncio.get_running_loop()
        self._idle = idle  # The pool of idle connections. This connection adds and removes itself.
        self._head = memoryview(bytearray(HEAD_BYTES_MAX))
        self._unfilled = self._head  # The unfilled part of the current buffer.
        self._request: Request | None = None  # Set until the response is complete.
        self._response: Response | None = None  # Set once the headers are parsed.
        self._stalled_at = self._loop.time() + SILENCE_SECONDS_MAX

    async def request(self, request: Request) -> Response:
        """Send a request, and return the complete response. Raises FetchError.

        If the request fails or is cancelled, the connection is closed.
        """
        if self.transport.is_closing():
            raise FetchError(Failure.DISCONNECTED, "the connection ended")
        self._request, self._response = request, None
        self._complete: asyncio.Future[None] = self._loop.create_future()
        self._stalled_at = self._loop.time() + SILENCE_SECONDS_MAX
        self._check_silence()
        self.transport.write(request.encoded())
        try:
            await self._complete
        except BaseException:
            self.transport.abort()
            # The exception's traceback would keep the body's buffer until the garbage collector runs.
            self._request, self._response, self._unfilled = None, None, self._head
            raise
        finally:
            self._silence_timer.cancel()
        response, self._response = self._response, None
        assert response is not None
        if not self.transport.is_closing():
            self._idle.append(self)
        if len(self._idle) > IDLE_CONNECTIONS_MAX:
            abort(self._idle.pop(0).transport)
        return response

    @property
    def silent_seconds(self) -> float:
        """How long the latest request has waited for its next byte."""
        return self._loop.time() - (self._stalled_at - SILENCE_SECONDS_MAX)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next read.

        Under a rate limit, reads are kept small. A large read would be followed by a long pause, which would
        look like a stall.
        """
        limiters = self._request.limiters if self._request is not None else ()
        rate = min(
            (limiter.bytes_per_second for limiter in limiters if limiter.bytes_per_second), default=0.0
        )
        if not rate:
            return self._unfilled
        return self._unfilled[: max(READ_BYTES_MIN, int(rate * READ_SECONDS))]

    def buffer_updated(self, count: int) -> None:
        if self._request is None:  # The peer sent unsolicited data.
            self.transport.abort()
            return
        self._unfilled = self._unfilled[count:]
        if self._response is None:
            try:
                self._read_head(self._request)
            except FetchError as error:
                self._fail(error.failure, str(error), error.retry_after_seconds)
                return
        self._request.on_received(count)
        # The request finishes only after the pause, so that the rate limit also applies to its last bytes.
        pause = take_all(self._request.limiters, count, self._loop.time())
        self._stalled_at = self._loop.time() + pause + SILENCE_SECONDS_MAX
        if pause:
            self.transport.pause_reading()
            self._loop.call_later(pause, self._resume_or_finish)
        else:
            self._resume_or_finish()

    def connection_lost(self, error: Exception | None) -> None:
        self._fail(
            Failure.DISCONNECTED, describe_connection_failure(error) if error else "the connection ended"
        )
        if self in self._idle:
            self._idle.remove(self)

    def _read_head(self, request: Request) -> None:
        """Parse the response headers once they are complete. Any bytes after them start the body."""
        received = bytes(self._head[: len(self._head) - len(self._unfilled)])
        head, blank_line, body_start = received.partition(b"\r\n\r\n")
        if blank_line:
            response = _parse_head(head)
            if response.status == 200:
                response.body = request.buffer(response)
            elif response.length <= ERROR_BODY_BYTES_MAX:
                response.body = memoryview(bytearray(response.length))
            # This also rejects an oversized error body, for which `body` has stayed empty.
            if len(response.body) != response.length or len(body_start) > response.length:
                raise FetchError(Failure.MALFORMED, "the body does not have the requested length")
            response.body[: len(body_start)] = body_start
            self._response, self._unfilled = response, response.body[len(body_start) :]
        elif not self._unfilled:
            raise FetchError(Failure.MALFORMED, "the response headers are too long")

    def _resume_or_finish(self) -> None:
        self.transport.resume_reading()
        if self._response is not None and not self._unfilled:
            self._request, self._unfilled = None, self._head
            if not self._complete.done():
                self._complete.set_result(None)

    def _check_silence(self) -> None:
        if self._loop.time() >= self._stalled_at:
            self._fail(Failure.STALLED)
        else:
            self._silence_timer: asyncio.TimerHandle = self._loop.call_at(
                self._stalled_at, self._check_silence
            )

    def _fail(self, failure: Failure, message: str = "", retry_after_seconds: float = 0.0) -> None:
        if self._request is not None and not self._complete.done():
            self._complete.set_exception(FetchError(failure, message, retry_after_seconds))


def _parse_head(head: bytes) -> Response:
    """Parse the status line and headers into a `Response` without a body. Raises FetchError."""
    first, *lines = head.decode("latin-1").split("\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    try:
        version, status, *_ = first.split(" ")
        length, piece = headers.get("content-length", "0"), headers.get("trimaran-piece")
        if version != "HTTP/1.1" or "transfer-encoding" in headers or not length.isdecimal():
            raise ValueError(first)
        is_compressed = headers.get("content-encoding") == "zstd"
        return Response(int(status), int(length), None if piece is None else int(piece), is_compressed)
    except ValueError as error:
        raise FetchError(Failure.MALFORMED, str(error)) from error


class PeerClient:
    """A connection pool for all peers. `tls` returns the client's TLS context."""

    def __init__(self, *, tls: Callable[[], ssl.SSLContext]) -> None:
        self._tls = tls
        # Maps a peer id to its working address and when that was found.
        self._last_address: dict[str, tuple[str, float]] = {}
        self._idle: list[PieceConnection] = []  # The least recently used connection is first.
        self._busy: list[PieceConnection] = []

    async def request(self, endpoint: Endpoint, request: Request) -> Response:
        """Send a request to a peer, and return its response. Raises FetchError."""
        connection = self._take_idle(endpoint) or await self._connect(endpoint)
        self._busy.append(connection)
        try:
            return await connection.request(request)
        except (FetchError, asyncio.CancelledError) as error:
            is_lost = isinstance(error, FetchError) and error.failure in (
                Failure.STALLED,
                Failure.DISCONNECTED,
            )
            if is_lost or connection.silent_seconds >= SUSPECT_SECONDS:
                # Connections to one peer die together, and each idle one would cost another timeout.
                self._abort(self._idle, endpoint.peer_id)
            raise
        finally:
            self._busy.remove(connection)

    def abort_connections(self, peer_id: str | None = None) -> None:
        """Abort the connections to one peer or to all, and forget which addresses worked. Open requests fail."""
        self._abort(self._idle, peer_id)
        self._abort(list(self._busy), peer_id)
        if peer_id is None:
            self._last_address.clear()
        else:
            self._last_address.pop(peer_id, None)

    @staticmethod
    def _abort(connections: list[PieceConnection], peer_id: str | None) -> None:
        """Abort the connections to one peer or to all, and remove them from the list."""
        for connection in list(connections):
            if peer_id in (None, connection.peer_id):
                connections.remove(connection)
                abort(connection.transport)

    def _take_idle(self, endpoint: Endpoint) -> PieceConnection | None:
        for connection in [idle for idle in reversed(self._idle) if idle.peer_id == endpoint.peer_id]:
            self._idle.remove(connection)
            if connection.address in endpoint.addresses:
                return connection
            # The peer changed address, so each of its old connections would hang until the timeout.
            abort(connection.transport)
        return None

    async def _connect(self, endpoint: Endpoint) -> PieceConnection:
        """Connect to the first address that reaches the right peer, starting with the last working address."""
        failures: list[str] = []
        now = asyncio.get_running_loop().time()
        last_address, found_at = self._last_address.get(endpoint.peer_id, ("", now))
        if last_address in endpoint.addresses and now < found_at + REMEMBERED_SECONDS:
            addresses = sorted(endpoint.addresses, key=lambda address: address != last_address)
        else:
            addresses = await answering_first(endpoint.addresses)
            found_at = now
        for address in addresses:
            try:
                connection = await self._dial(endpoint.peer_id, address)
            except (OSError, ValueError) as error:
                failures.append(f"{address}: {describe_connection_failure(error)}")
                continue
            connection.address = address
            self._last_address[endpoint.peer_id] = address, found_at
            evict_oldest(self._last_address, REMEMBERED_PEERS_MAX)
            return connection
        raise FetchError(Failure.DISCONNECTED, "; ".join(failures) or "its address is not known")

    async def _dial(self, peer_id: str, address: str) -> PieceConnection:
        """Connect to a peer at one address. Raises OSError and ValueError."""
        host, port = host_and_port(address)
        async with asyncio.timeout(CONNECT_SECONDS):
            _, connection = await connect_to_host(
                host,
                lambda ip: asyncio.get_running_loop().create_connection(
                    lambda: PieceConnection(peer_id, self._idle),
                    ip,
                    port,
                    ssl=self._tls(),
                    server_hostname=peer_id,
                ),
            )
        return connection

    async def close(self) -> None:
        self._abort(self._idle, None)
