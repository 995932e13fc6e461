"""A single connection between two nodes, as an asyncio protocol, and helpers for its socket.

After the TLS handshake, the dialling node sends `Hello`, and the other node accepts or rejects it. Messages
then flow in both directions. Outgoing messages are queued, and are written together once per event loop
iteration. `Transport` creates and owns the connections.

TLS proves only that the cluster's CA certified the remote key, so no message is delivered until the greeting
has tied that key to a node id.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import socket
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Protocol

from cluster.api.certificates import key_fingerprint, remote_certificate
from cluster.consensus import NodeInfo
from cluster.raft.messages import Message
from cluster.raft.transport.codec import (
    FRAME_BYTES_MAX,
    GREETING_BYTES_MAX,
    FrameError,
    FrameReader,
    Hello,
    Note,
    Reject,
    Welcome,
    decode_greeting,
    decode_message,
    encode,
    reason_if_outdated,
)
from trimaran.network.abort import abort
from trimaran.network.tls_buffers import use_large_tls_buffer
from trimaran.system.sockets import enable_keepalives, limit_unacknowledged_time

_WRITE_BYTES = 256 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportLimits:
    queue_bytes_max: int = 64 * 1024 * 1024  # A connection is closed if its send queue exceeds this size.
    # The maximum number of incoming connections that have not completed the greeting.
    pending_max: int = 64
    handshake_seconds: float = 3.0
    greeting_seconds: float = 2.0  # The timeout for the greeting, which follows that handshake.
    connect_seconds: float = 0.7  # The timeout for name resolution and the TCP connection.
    # The pause between attempts to dial a node doubles from the minimum to the maximum.
    backoff_seconds_min: float = 0.05
    backoff_seconds_max: float = 0.5
    silence_seconds: float = 2.0  # The TCP timeout for unacknowledged data and keepalive probes.
    keepalive_seconds: int = 1  # The idle time before the first keepalive probe.
    close_seconds: float = 0.5  # The time allowed for flushing queued messages when closing.

    def for_homes(self) -> TransportLimits:
        """Return the limits for a link with a home at either end, which may be slow, lossy and metered."""
        return replace(
            self,
            handshake_seconds=10.0,
            greeting_seconds=8.0,
            connect_seconds=5.0,
            backoff_seconds_max=4.0,
            silence_seconds=12.0,
            keepalive_seconds=6,
        )


class ConnectionOwner(Protocol):
    limits: TransportLimits

    def check_dialled(self, node: NodeInfo, fingerprint: str) -> None:
        """Raise `FrameError` if `fingerprint` does not match the key of the dialled node."""

    def welcome(self) -> Welcome: ...

    def reason_to_reject(self, hello: Hello, fingerprint: str) -> str | None:
        """Return why an incoming connection must be rejected, or None if the node is authenticated and authorized."""

    def established(self, connection: Connection, held: list[int] | None) -> None:
        """Called when the greeting is complete.

        `held` has the numbers of the other connections that the dialling node still has open to this node. It
        is None if this node dialled.
        """

    def ended(self, connection: Connection, reason: str) -> None: ...

    def deliver(self, node_id: str, fingerprint: str, message: Message) -> None:
        """Pass a message on. Raise `FrameError` if the sender's key is no longer that of the node."""

    def deliver_note(self, fingerprint: str, note: Note) -> None: ...


class Connection(asyncio.Protocol):
    """One TCP or TLS connection. `dialled` is the expected remote node, or None for an incoming connection."""

    def __init__(self, owner: ConnectionOwner, dialled: NodeInfo | None) -> None:
        self.owner = owner
        self.dialled = dialled
        self.node_id: str | None = None  # The remote node's id, set when the greeting is complete.
        self.number = 0  # A random connection id, chosen by the dialling node.
        self.fingerprint = ""  # The fingerprint of the remote key.
        self.remote_greeting: Hello | Welcome | None = None
        loop = asyncio.get_running_loop()
        self.greeted: asyncio.Future[None] = loop.create_future()
        """Resolves when the greeting is complete, or fails with `FrameError`."""
        self.closed: asyncio.Future[None] = loop.create_future()
        """Resolves when the socket is closed."""
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        # An incoming connection may send only small frames until its greeting has been accepted.
        self._reader = FrameReader(GREETING_BYTES_MAX if dialled is None else FRAME_BYTES_MAX)
        self._queue: deque[bytes | bytearray] = deque()
        self._queued_bytes = 0
        self._is_paused = False  # Whether asyncio's write buffer is full.
        self._is_scheduled = False  # Whether a call of `_flush` is scheduled.
        self._has_ended = False  # Whether `end` was called. The socket may close later.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        use_large_tls_buffer(transport)
        if self._has_ended:
            transport.abort()
            return
        try:
            self.fingerprint = _fingerprint_of(transport)
            if self.dialled is not None:
                self.owner.check_dialled(self.dialled, self.fingerprint)
        except FrameError as error:
            self.end(str(error))

    def greet(self, hello: Hello) -> None:
        """Begin the greeting on a dialled connection, unless it has ended. `greeted` has the outcome."""
        if not self._has_ended:
            self.number = hello.connection
            self._write_now(hello)

    def apply_limits(self, limits: TransportLimits) -> None:
        """Change the TCP timeouts of an open connection."""
        assert self._transport is not None
        with suppress(OSError):  # The connection has just been closed.
            prepare(self._transport.get_extra_info("socket"), limits)

    def data_received(self, data: bytes) -> None:
        try:
            for body in self._reader.feed(data):
                if self._has_ended:
                    return
                if self.node_id is None:
                    self._greeting(body)
                elif isinstance(message := decode_message(body), Note):
                    self.owner.deliver_note(self.fingerprint, message)
                else:
                    self.owner.deliver(self.node_id, self.fingerprint, message)
        except FrameError as error:
            self.end(str(error))

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._flush()

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self.end("the connection broke" if error is None else f"the connection broke: {error}")
        if not self.closed.done():
            self.closed.set_result(None)

    def send(self, frame: bytearray) -> None:
        """Queue an encoded message. Never calls the owner synchronously, even if the queue overflows."""
        self._queue.append(frame)
        self._queued_bytes += len(frame)
        if self._queued_bytes > self.owner.limits.queue_bytes_max:
            self._loop.call_soon(self.end, "the other node reads too slowly")
        elif not self._is_scheduled and not self._is_paused:
            self._is_scheduled = True
            self._loop.call_soon(self._flush)

    def end(self, reason: str, *, send_queued: bool = False) -> None:
        """Close the connection and notify the owner. With `send_queued`, write the queued messages first."""
        if self._has_ended:
            return
        self._has_ended = True
        if self._transport is None:
            if not self.closed.done():
                self.closed.set_result(None)
        elif send_queued:
            self._transport.write(b"".join(self._queue))
            self._transport.close()
        else:
            abort(self._transport)
        self._queue.clear()
        if not self.greeted.done():
            self.greeted.set_exception(FrameError(reason))
            self.greeted.exception()  # Avoids asyncio's warning about an unretrieved exception.
        self.owner.ended(self, reason)

    def abort(self) -> None:
        """Close the socket immediately, even if `end` is still flushing queued messages."""
        self.end("aborted")
        if self._transport is not None:
            abort(self._transport)

    def _greeting(self, body: memoryview) -> None:
        greeting = decode_greeting(body)
        if self.dialled is not None:
            if isinstance(greeting, Reject):
                raise FrameError(f"rejected: {greeting.reason[:200]}")
            if not isinstance(greeting, Welcome) or greeting.node_id != self.dialled.node_id:
                raise FrameError("unexpected response to the greeting")
            if reason := reason_if_outdated(greeting):
                raise FrameError(reason)
            self._established(greeting, held=None)
            return
        if not isinstance(greeting, Hello):
            raise FrameError("the greeting is missing")
        if reason := self.owner.reason_to_reject(greeting, self.fingerprint):
            self._write_now(Reject(reason))
            self.end(reason, send_queued=True)
            return
        self._write_now(self.owner.welcome())
        self._reader.bytes_max = FRAME_BYTES_MAX
        self.number = greeting.connection
        self._established(greeting, greeting.held)

    def _established(self, greeting: Hello | Welcome, held: list[int] | None) -> None:
        self.node_id, self.remote_greeting = greeting.node_id, greeting
        if not self.greeted.done():
            self.greeted.set_result(None)
        self.owner.established(self, held)

    def _write_now(self, greeting: Hello | Welcome | Reject) -> None:
        assert self._transport is not None
        self._transport.write(encode(greeting))

    def _flush(self) -> None:
        self._is_scheduled = False
        queue, transport = self._queue, self._transport
        while queue and not self._is_paused and not self._has_ended and transport is not None:
            data = queue.popleft()
            size = len(data)
            if queue:  # Combine frames into one write. A lone frame is written without a copy.
                parts = [data]
                while queue and size < _WRITE_BYTES:
                    part = queue.popleft()
                    parts.append(part)
                    size += len(part)
                data = b"".join(parts)
            self._queued_bytes -= size
            transport.write(data)


async def connect(loop: asyncio.AbstractEventLoop, host: str, port: int) -> socket.socket:
    """Try the host's addresses in order, and return the first socket that connects. Raises `OSError`."""
    failure: OSError = OSError(errno.EADDRNOTAVAIL, "the name has no address")
    found: Sequence[tuple[Any, ...]]
    try:
        numeric = ipaddress.ip_address(host)
    except ValueError:
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    else:
        family = socket.AF_INET if numeric.version == 4 else socket.AF_INET6
        found = [(family, socket.SOCK_STREAM, 0, "", (host, port))]
    for family, kind, protocol, _, address in found:
        descriptor = socket.socket(family, kind, protocol)
        try:
            descriptor.setblocking(False)
            await loop.sock_connect(descriptor, address)
        except OSError as error:
            descriptor.close()
            failure = error
        except BaseException:
            descriptor.close()
            raise
        else:
            return descriptor
    raise failure


def prepare(descriptor: socket.socket, limits: TransportLimits) -> None:
    """Disable Nagle's algorithm, and enable TCP keepalives so that a dead host is detected even when idle."""
    descriptor.setblocking(False)
    descriptor.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    limit_unacknowledged_time(descriptor, int(limits.silence_seconds * 1000))
    enable_keepalives(descriptor, limits.keepalive_seconds, max(1, round(limits.silence_seconds)))


def _fingerprint_of(transport: asyncio.Transport) -> str:
    """Return the hex SHA-256 of the SubjectPublicKeyInfo of the other node's certificate.

    Raises `FrameError` if the node has no certificate.
    """
    certificate = remote_certificate(transport.get_extra_info("ssl_object"))
    if certificate is None:
        raise FrameError("the other node has no certificate")
    return key_fingerprint(certificate.public_key())
