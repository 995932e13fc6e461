"""Connections whose input is expensive to read cannot monopolize the event loop."""

from __future__ import annotations

import asyncio
import gc
import select
import socket
import weakref
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from trimaran.network.event_loop import GC_READ_SECONDS_MIN, FairEventLoop
from trimaran.network.time_slices import SLICE_SECONDS

FLOOD_ADDRESS = "127.0.0.1"
FLOOD_CONNECTIONS = 20


class Server:
    """Accepts real connections in a loop whose clock advances only by the declared cost of each read."""

    def __init__(self, stack: ExitStack) -> None:
        self.now = 0.0
        self.reads: list[bytes] = []
        self.loop = FairEventLoop(clock=lambda: self.now)
        self._stack = stack
        self._accepted: dict[socket.socket, socket.socket] = {}
        self._listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        stack.callback(self.loop.close)
        stack.callback(self.iterate)

    def connect(self, address: str, read_seconds: float) -> socket.socket:
        server = self

        class Reader(asyncio.Protocol):
            def data_received(self, data: bytes) -> None:
                server.now += read_seconds
                server.reads.append(data)

        client = socket.create_connection(self._listener.getsockname(), source_address=(address, 0))
        self._stack.enter_context(client)
        accepted = self._accepted[client] = self._listener.accept()[0]
        transport, _ = self.loop.run_until_complete(self.loop.connect_accepted_socket(Reader, accepted))
        self._stack.callback(transport.abort)
        return client

    def send(self, client: socket.socket, data: bytes) -> None:
        """Send data, and wait until it has reached the server's socket."""
        client.sendall(data)
        poll = select.poll()
        poll.register(self._accepted[client], select.POLLIN)
        poll.poll()

    def iterate(self) -> list[bytes]:
        """Run one iteration of the loop, and return what it has read."""
        self.reads = []
        self.loop.stop()
        self.loop.run_forever()
        return self.reads


@pytest.fixture
def server() -> Iterator[Server]:
    with ExitStack() as stack:
        yield Server(stack)


def start_flood(server: Server) -> list[socket.socket]:
    """Make many connections readable. Each sends its index, and takes more than a slice to read."""
    flood = [server.connect(FLOOD_ADDRESS, 2 * SLICE_SECONDS) for _ in range(FLOOD_CONNECTIONS)]
    for index, client in enumerate(flood):
        server.send(client, bytes([index]))
    return flood


def test_a_network_gets_one_slice_per_iteration_and_its_connections_take_turns(server: Server) -> None:
    flood, served = start_flood(server), []
    for _ in flood:
        (data,) = server.iterate()
        served.append(data[0])
        server.send(flood[data[0]], data)
    assert sorted(served) == list(range(FLOOD_CONNECTIONS))


def test_another_network_does_not_wait_for_a_flood(server: Server) -> None:
    member = server.connect("127.0.0.2", SLICE_SECONDS)
    start_flood(server)
    for _ in range(3):
        server.send(member, b"request")
        assert b"request" in server.iterate()


def test_a_quiet_connection_overtakes_a_flood_from_its_own_network(server: Server) -> None:
    watch = server.connect(FLOOD_ADDRESS, SLICE_SECONDS / 100)
    server.send(watch, b"heartbeat")
    server.iterate()
    start_flood(server)
    server.iterate()
    server.send(watch, b"revocation")
    assert b"revocation" in server.iterate()


def test_reading_collects_old_reference_cycles(server: Server) -> None:
    client, cycle = server.connect(FLOOD_ADDRESS, GC_READ_SECONDS_MIN), ExitStack()
    cycle.push(cycle)
    reference = weakref.ref(cycle)
    gc.collect()  # The cycle moves to the oldest generation, as that of a long-lived connection would.
    del cycle
    server.send(client, b"junk")
    server.iterate()
    assert reference() is None


def test_cheap_reads_are_not_postponed(server: Server) -> None:
    for client in [server.connect(FLOOD_ADDRESS, SLICE_SECONDS / 100) for _ in range(50)]:
        server.send(client, b"request")
    assert len(server.iterate()) == 50


def test_floods_from_several_networks_share_one_slice(server: Server) -> None:
    flood = [server.connect(f"127.0.0.{2 + number % 4}", SLICE_SECONDS * 0.3) for number in range(40)]
    for client in flood:
        server.send(client, b"x")
    assert [len(server.iterate()) for _ in range(3)] == [16, 4, 4]
