"""Simulated TCP: in-memory transports with latency, limited bandwidth, resets and hosts that go offline."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import socket
from collections import deque
from collections.abc import Callable, Collection
from types import SimpleNamespace
from typing import Any, Final

from peer.sharing.listener import PeerListener
from peer.tracker.local_addresses import LocalAddresses
from peer.tracker.relay_client import RelayClient
from trimaran.network import dialing
from trimaran.network import monitor as network_monitor

from . import tls
from .loop import LOOP, Process, current_process, patch

PORT: Final = 7000  # Each host has one listener.
_SEGMENT_BYTES: Final = 64 << 10
_BYTES_PER_SECOND: Final = 400_000  # Of each connection.
_TIMED_BYTES: Final = 8 << 10  # A transfer takes time only for whole multiples of this.
_LATENCY_SECONDS: Final = 0.02
_DELAY_SECONDS_MAX: Final = 20.0  # A delayed request can arrive after its sender has given up.
_UNREACHABLE_SECONDS: Final = 3.0
_SOCKET: Final = SimpleNamespace(family=None, setsockopt=lambda *_: None)


class Endpoint(asyncio.Transport):
    """One end of a connection. An empty segment stands for the end of the stream."""

    remote: Endpoint

    def __init__(
        self, process: Process, protocol: Any, remote_address: str, remote_certificate: object = None
    ) -> None:
        super().__init__(
            {
                "peername": (remote_address, PORT),
                "sockname": (process.address, PORT),
                "socket": _SOCKET,
                "ssl_object": remote_certificate,
            }
        )
        self.process = process
        self.is_cut = False  # Whether incoming segments are dropped.
        self._protocol = protocol
        self._received: deque[bytes] = deque()
        self._last_arrival = 0.0  # Of the segments that this end has sent.
        self._is_paused = False
        self._is_closed = False

    def write(self, data: Any) -> None:
        if self._is_closed or not self.process.is_alive:
            return
        if random.random() < NETWORK.failure_rate:
            if random.random() < 0.7:
                self.close()
                return
            self._last_arrival = max(self._last_arrival, LOOP.now + random.random() * _DELAY_SECONDS_MAX)
        for start in range(0, len(data), _SEGMENT_BYTES):
            self._send(bytes(data[start : start + _SEGMENT_BYTES]))

    def _send(self, segment: bytes) -> None:
        start = max(self._last_arrival, LOOP.now + random.random() * _LATENCY_SECONDS)
        # ECDSA signatures have a random length, which must not change the order of events.
        self._last_arrival = start + (len(segment) - len(segment) % _TIMED_BYTES) / _BYTES_PER_SECOND
        LOOP.call_at(self._last_arrival, self.remote._receive, segment, context=self.remote.process.context)

    def _receive(self, segment: bytes) -> None:
        if not self.is_cut:
            self._received.append(segment)
            self._deliver()

    def _deliver(self) -> None:
        while self._received and self.is_reading():
            segment = self._received.popleft()
            if not segment:
                self._protocol.eof_received()
                self.close()
            else:
                self._protocol.data_received(segment)

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            NETWORK.endpoints.remove(self)
            self._send(b"")
            LOOP.call_soon(self._protocol.connection_lost, None, context=self.process.context)

    abort = close

    def is_closing(self) -> bool:
        return self._is_closed

    def is_reading(self) -> bool:
        return not self._is_paused and not self._is_closed

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        if self._is_paused:
            self._is_paused = False
            LOOP.call_soon(self._deliver, context=self.process.context)

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing, because the network accepts every write at once."""


class Network:
    """The listeners and open connections of all hosts, which are identified by their IP addresses."""

    def __init__(self) -> None:
        self.failure_rate = 0.0  # The probability that a write is delayed, or lost with its connection.
        self.endpoints: list[Endpoint] = []
        self.offline: set[str] = set()
        self._listeners: dict[str, tuple[Process, Callable[[], Any]]] = {}

    def listen(self, make_protocol: Callable[[], Any]) -> None:
        """Accept connections in the current process."""
        process = current_process.get()
        assert process is not None
        self._listeners[process.address] = process, make_protocol

    async def connect(
        self,
        make_protocol: Callable[[], Any],
        host: str = "",
        port: int = 0,
        *,
        sock: str = "",
        ssl: object = None,
        **_: object,
    ) -> tuple[Endpoint, Any]:
        """Implement `loop.create_connection`. A simulated socket is just its remote address. Raises OSError."""
        client, address = current_process.get(), host or sock
        assert client is not None
        await asyncio.sleep(random.random() * _LATENCY_SECONDS)
        if self.offline & {client.address, address}:
            await asyncio.sleep(_UNREACHABLE_SECONDS)
            raise OSError(errno.EHOSTUNREACH, os.strerror(errno.EHOSTUNREACH))
        server, accept = self._listeners[address]
        if not server.is_alive:
            raise OSError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        protocol, handler = make_protocol(), server.context.copy().run(accept)
        near, far = Endpoint(client, protocol, address), Endpoint(server, handler, client.address, ssl)
        near.remote, far.remote = far, near
        self.endpoints += near, far
        server.context.copy().run(handler.connection_made, far)
        protocol.connection_made(near)
        return near, protocol

    def disconnect(self, address: str) -> None:
        """Take a host offline. As when a laptop is closed, its connections fall silent without being reset."""
        self.offline.add(address)
        for endpoint in self._involving(address):
            endpoint.is_cut = True

    def reconnect(self, address: str) -> None:
        """Bring a host online, and reset the connections that it had before."""
        if address in self.offline:
            self.offline.remove(address)
            for endpoint in self._involving(address):
                endpoint.close()

    def drop_silently(self, address: str, remote_addresses: Collection[str]) -> None:
        """Cut a host's open connections to these hosts and never reset them, like a NAT that has forgotten them.

        New connections work.
        """
        for endpoint in self.endpoints:
            if endpoint.process.address == address and endpoint.remote.process.address in remote_addresses:
                endpoint.is_cut = endpoint.remote.is_cut = True

    def kill(self, process: Process) -> None:
        """End a process, and close its connections as the kernel would."""
        process.is_alive = False
        for endpoint in list(self.endpoints):
            if endpoint.process is process:
                endpoint.close()

    def _involving(self, address: str) -> list[Endpoint]:
        return [end for end in self.endpoints if address in (end.process.address, end.remote.process.address)]


NETWORK: Final = Network()


def install() -> None:
    """Route the connections of asyncio, aiohttp and the piece server through `NETWORK`."""

    async def open_socket(ip: str, port: int) -> str:
        return ip

    async def listen(server: PeerListener, host: str, port: int) -> tuple[str, int]:
        NETWORK.listen(server)
        return host, PORT

    def resolve(*_: object) -> None:
        raise socket.gaierror("the simulated network has no host names")

    tls.install()
    patch(socket, getaddrinfo=resolve)
    # The real device's routes must not affect a run.
    patch(network_monitor, default_route_addresses=lambda: ("", ""))
    patch(LocalAddresses, _local_urls=lambda _: [])
    patch(LOOP, create_connection=NETWORK.connect)
    patch(dialing, connect_to_ip=open_socket)
    patch(RelayClient, relay_urls=lambda _: [])  # The simulated tracker has no relay.
    patch(PeerListener, listen=listen)
