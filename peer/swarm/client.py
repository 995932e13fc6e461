"""The HTTP client for requests to other peers. It receives the body of an answer directly into the caller's buffer.

The client keeps connections open between requests, and remembers at which address each peer answered. The TLS handshake proves
that the right peer answers before the client sends its token. `download/driver.py` requests pieces, and
`sharing/fetcher.py` manifests and chunk lists.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final, cast

from msgspec import Struct

from cluster.api.network.addresses import host_and_port
from peer.strategy.bandwidth import RateLimiter, take_all
from peer.strategy.events import Failure
from peer.swarm.address_order import answering_first
from peer.swarm.connection_errors import connection_failure

CONNECT_SECONDS: Final = 5.0
SILENCE_SECONDS_MAX: Final = 15.0  # a busy peer answers 429 sooner
REMEMBERED_SECONDS: Final = 60.0  # then a better address than the last one gets another chance
HEAD_BYTES_MAX: Final = 16 << 10
ERROR_BODY_BYTES_MAX: Final = 8 << 10
READ_SECONDS: Final = 0.25  # of the rate limit, in one read
READ_BYTES_MIN: Final = 1 << 10


class FetchError(Exception):
    """A request failed: there was no answer, or none that can be used."""

    def __init__(self, failure: Failure, message: str = "", retry_after_seconds: float = 0.0) -> None:
        super().__init__(message or failure.value)
        self.failure = failure
        self.retry_after_seconds = retry_after_seconds


class Endpoint(Struct, frozen=True):
    """A peer, and the URLs at which it may answer."""

    peer_id: str
    addresses: tuple[str, ...]


class Response(Struct):
    """The answer of a peer. `piece` is the index of the piece in the body, if the peer names one."""

    status: int
    length: int
    piece: int | None
    is_compressed: bool = False
    body: memoryview = memoryview(b"")


class Request(Struct, frozen=True):
    """A GET request, or a POST request if there is a `body`.

    `buffer` receives the head of an answer with status 200, and returns the buffer for its body. It may raise FetchError.
    `on_received` is called with the number of bytes whenever some arrive. The `limiters` limit the rate of the answer.
    """

    path: str
    token: str
    buffer: Callable[[Response], memoryview]
    body: bytes | None = None
    on_received: Callable[[int], object] = lambda count: None
    limiters: Sequence[RateLimiter] = ()

    def encoded(self) -> bytes:
        """Return the request in the form of HTTP/1.1."""
        head = f"{self.path} HTTP/1.1\r\nHost: peer\r\nAuthorization: Bearer {self.token}\r\n"
        if self.body is None:
            return f"GET {head}\r\n".encode()
        return f"POST {head}Content-Length: {len(self.body)}\r\n\r\n".encode() + self.body


class PieceConnection(asyncio.BufferedProtocol):
    """A connection to one peer, for one request at a time.

    asyncio writes arriving bytes into the buffer that `get_buffer` returns: first the buffer for heads, then the caller's buffer
    for the body.
    """

    transport: asyncio.Transport

    def __init__(self, idle: list[PieceConnection]) -> None:
        self.address = ""  # the URL that was dialled
        self._loop = asyncio.get_running_loop()
        self._idle = idle  # the peer's connections without a request; this one adds and removes itself
        self._head = memoryview(bytearray(HEAD_BYTES_MAX))
        self._space = self._head  # the part of the current buffer that is still empty
        self._request: Request | None = None  # until its answer is complete
        self._answer: Response | None = None  # from the end of its head on

    async def request(self, request: Request) -> Response:
        """Send a request, and return the complete answer. Raises FetchError.

        If the request fails or is cancelled, the connection is closed.
        """
        if self.transport.is_closing():
            raise FetchError(Failure.DISCONNECTED, "the connection ended")
        self._request, self._answer = request, None
        self._complete: asyncio.Future[None] = self._loop.create_future()
        self._stalled_at = self._loop.time() + SILENCE_SECONDS_MAX
        self._check_silence()
        self.transport.write(request.encoded())
        try:
            await self._complete
        except BaseException:
            self.transport.abort()
            raise
        finally:
            self._silence_timer.cancel()
        answer, self._answer = self._answer, None
        assert answer is not None
        self._idle.append(self)
        return answer

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return where to write the next bytes. With a rate limit, return only room for a short time: a large read would be
        followed by a long pause, in which the peer seems to have stopped sending."""
        limiters = self._request.limiters if self._request is not None else ()
        rate = min((each.bytes_per_second for each in limiters if each.bytes_per_second), default=0.0)
        if not rate:
            return self._space
        return self._space[: max(READ_BYTES_MIN, int(rate * READ_SECONDS))]

    def buffer_updated(self, count: int) -> None:
        if self._request is None:  # the peer sends without a request
            self.transport.abort()
            return
        self._space = self._space[count:]
        if self._answer is None:
            try:
                self._read_head(self._request)
            except FetchError as fault:
                self._fail(fault.failure, str(fault))
                return
        self._request.on_received(count)
        pause = take_all(self._request.limiters, count, self._loop.time())
        self._stalled_at = self._loop.time() + pause + SILENCE_SECONDS_MAX
        if pause:
            self.transport.pause_reading()
            self._loop.call_later(pause, self._continue)
        else:
            self._continue()

    def connection_lost(self, error: Exception | None) -> None:
        self._fail(Failure.DISCONNECTED, connection_failure(error) if error else "the connection ended")
        if self in self._idle:
            self._idle.remove(self)

    def _read_head(self, request: Request) -> None:
        """Parse the head of the answer if it is complete. Bytes after it are the start of the body."""
        received = bytes(self._head[: len(self._head) - len(self._space)])
        head, end, body_start = received.partition(b"\r\n\r\n")
        if end:
            answer = _parse_head(head)
            if answer.status == 200:
                answer.body = request.buffer(answer)
            elif answer.length <= ERROR_BODY_BYTES_MAX:
                answer.body = memoryview(bytearray(answer.length))
            if not len(body_start) <= len(answer.body) == answer.length:
                raise FetchError(Failure.MALFORMED, "the body does not have the requested length")
            answer.body[: len(body_start)] = body_start
            self._answer, self._space = answer, answer.body[len(body_start) :]
        elif not self._space:
            raise FetchError(Failure.MALFORMED, "the head of the answer is too long")

    def _continue(self) -> None:
        """Read on, and finish the request if its answer is complete."""
        self.transport.resume_reading()
        if self._answer is not None and not self._space:
            self._request, self._space = None, self._head
            if not self._complete.done():
                self._complete.set_result(None)

    def _check_silence(self) -> None:
        """Fail the request if nothing has arrived for too long. Otherwise check again when that could be so."""
        if self._loop.time() >= self._stalled_at:
            self._fail(Failure.STALLED)
        else:
            self._silence_timer: asyncio.TimerHandle = self._loop.call_at(
                self._stalled_at, self._check_silence
            )

    def _fail(self, failure: Failure, message: str = "") -> None:
        if self._request is not None and not self._complete.done():
            self._complete.set_exception(FetchError(failure, message))


def _parse_head(head: bytes) -> Response:
    """Return the answer without its body. Raises FetchError."""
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
    """The connections to all peers."""

    def __init__(self, *, tls: Callable[[], ssl.SSLContext] | None = None) -> None:
        self._tls = tls
        self._last_address: dict[str, tuple[str, float]] = {}  # by peer_id: where it answers, and since when
        self._idle: defaultdict[str, list[PieceConnection]] = defaultdict(list)  # by peer_id

    async def request(self, endpoint: Endpoint, request: Request) -> Response:
        """Send a request to a peer, and return its answer. Raises FetchError."""
        idle = self._idle[endpoint.peer_id]
        # After a move of the peer, each of its old connections would be silent until its time is up.
        while idle and idle[-1].address not in endpoint.addresses:
            idle.pop().transport.abort()
        connection = idle.pop() if idle else await self._connect(endpoint)
        return await connection.request(request)

    async def _connect(self, endpoint: Endpoint) -> PieceConnection:
        """Connect to the first address at which the right peer answers. Try the last good address first."""
        failures: list[str] = []
        now = asyncio.get_running_loop().time()
        last_address, found_at = self._last_address.get(endpoint.peer_id, ("", now))
        if last_address in endpoint.addresses and now < found_at + REMEMBERED_SECONDS:
            addresses = sorted(endpoint.addresses, key=lambda each: each != last_address)
        else:
            addresses = await answering_first(endpoint.addresses, is_encrypted=self._tls is not None)
            found_at = now
        for address in addresses:
            try:
                host, port = host_and_port(address, is_encrypted=self._tls is not None)
                async with asyncio.timeout(CONNECT_SECONDS):
                    _, connection = await asyncio.get_running_loop().create_connection(
                        lambda: PieceConnection(self._idle[endpoint.peer_id]),
                        host,
                        port,
                        ssl=self._tls() if self._tls else None,
                        server_hostname=endpoint.peer_id if self._tls else None,
                    )
            except (OSError, ValueError) as error:
                failures.append(f"{address}: {connection_failure(error)}")
                continue
            connection.address = address
            self._last_address[endpoint.peer_id] = address, found_at
            return connection
        raise FetchError(Failure.DISCONNECTED, "; ".join(failures) or "its address is not known")

    async def close(self) -> None:
        for idle in self._idle.values():
            for connection in list(idle):
                connection.transport.abort()
