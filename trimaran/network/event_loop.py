"""The event loop of trackers and daemons, which shares the time for reading sockets fairly among remote networks.

asyncio reads every ready socket before it runs timers again, and a read includes decryption and parsing. Input such
as one-byte TLS records costs milliseconds for each read, so a few hundred connections could delay Raft's heartbeats
and all other clients for seconds. Scheduling in the loop covers every protocol, on incoming and outgoing connections.

Each network gets one time slice in each iteration. Its connections take turns by start-time fair queueing (Goyal,
Vin and Cheng, 1996), so a quiet connection overtakes a flood from the same address, such as that of a relay. A socket
that gets no turn stays readable, and is reported again in the next iteration.

The loop also runs the garbage collector in proportion to its reading. Errors in asyncio and aiohttp leave reference
cycles that hold a connection's buffers, and Python's own thresholds count objects, not bytes.

This module depends on `_process_events`, `_transports` and `Handle._run`, which asyncio does not document.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable, Coroutine, Mapping
from contextlib import closing
from dataclasses import dataclass
from selectors import EVENT_READ, EVENT_WRITE, SelectorKey
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from trimaran.network.acceptor import client_network
from trimaran.network.private_names import check_private_names
from trimaran.network.time_slices import SLICE_SECONDS, slice_seconds
from trimaran.system.sockets import Selector

# The time spent reading between two full collections: this minimum, or a multiple of the last collection's duration.
GC_READ_SECONDS_MIN: Final = 0.25
_GC_FACTOR: Final = 20
# With a very large heap, a collection could cause an election, so it must be rare.
_SLOW_GC_SECONDS: Final = 0.1
_SLOW_GC_FACTOR: Final = 1000


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine as `asyncio.run` does, but in a `FairEventLoop`. Raises `UsageError` on an unsupported Python."""
    with closing(main), asyncio.Runner(loop_factory=FairEventLoop) as runner:
        check_private_names(runner.get_loop())
        return runner.run(main)


@dataclass(eq=False)
class _Network:
    virtual_time: float = 0.0  # The start tag of the latest read, in seconds.


@dataclass
class _Connection:
    network: _Network
    finish_tag: float  # The start tag of the connection's latest read, plus its duration.


class FairEventLoop(asyncio.SelectorEventLoop):
    """An event loop that postpones the reads of a network that has used up its time slice.

    `clock` measures the reads. CPU time excludes the waits for the GIL, which the remote side has not caused.
    """

    _transports: Mapping[int, asyncio.BaseTransport]  # By file descriptor. The base class maintains it.

    def __init__(self, clock: Callable[[], float] = time.thread_time) -> None:
        super().__init__(Selector())
        self._read_clock = clock
        self._backlogged = 0  # The networks that had reads postponed in this iteration.
        self._read_seconds_until_gc = GC_READ_SECONDS_MIN
        self._networks: WeakValueDictionary[str, _Network] = WeakValueDictionary()
        self._connections: WeakKeyDictionary[asyncio.BaseTransport, _Connection] = WeakKeyDictionary()

    def _process_events(self, events: list[tuple[SelectorKey, int]]) -> None:
        """Schedule the reads of transports by network, and leave all other events to the base class."""
        reads: dict[_Network, list[tuple[_Connection, asyncio.Handle]]] = {}
        other_events = []
        for key, mask in events:
            reader, _writer = key.data
            transport = self._transports.get(key.fd)
            # The descriptor of a closed transport may belong to another socket by now.
            if mask & EVENT_READ and transport is not None and not transport.is_closing():
                connection = self._connection_of(transport)
                reads.setdefault(connection.network, []).append((connection, reader))
                if mask & EVENT_WRITE:
                    other_events.append((key, EVENT_WRITE))
            else:
                other_events.append((key, mask))
        seconds, self._backlogged = slice_seconds(self._backlogged), 0
        for network, ready in reads.items():
            self.call_soon(self._read_for_one_slice, network, ready, seconds)
        super()._process_events(other_events)  # type: ignore[misc]

    def _connection_of(self, transport: asyncio.BaseTransport) -> _Connection:
        connection = self._connections.get(transport)
        if connection is None:
            address = transport.get_extra_info("peername")
            # Unix sockets and unconnected UDP sockets have no remote IP address.
            name = client_network(address[0]) if isinstance(address, tuple) else ""
            network = self._networks.setdefault(name, _Network())
            # A new connection starts a slice behind, so that reconnecting does not gain a flood any turns.
            connection = _Connection(network, finish_tag=network.virtual_time + SLICE_SECONDS)
            self._connections[transport] = connection
        return connection

    def _read_for_one_slice(
        self, network: _Network, ready: list[tuple[_Connection, asyncio.Handle]], seconds: float
    ) -> None:
        now = self._read_clock()
        slice_ends_at = now + seconds
        for connection, reader in sorted(ready, key=lambda item: item[0].finish_tag):
            if reader.cancelled():  # An earlier callback has paused or closed the transport.
                continue
            if now >= slice_ends_at:
                self._backlogged += 1
                break
            started_at = now
            reader._run()
            now = self._read_clock()
            network.virtual_time = max(network.virtual_time, connection.finish_tag)
            # The charge is capped, so that applying one large Raft entry does not delay the next heartbeat.
            connection.finish_tag = network.virtual_time + min(now - started_at, SLICE_SECONDS)
            self._read_seconds_until_gc -= now - started_at
        if self._read_seconds_until_gc <= 0:
            self._collect_garbage()

    def _collect_garbage(self) -> None:
        started_at = self._read_clock()
        gc.collect()
        seconds = self._read_clock() - started_at
        factor = _GC_FACTOR if seconds < _SLOW_GC_SECONDS else _SLOW_GC_FACTOR
        self._read_seconds_until_gc = max(GC_READ_SECONDS_MIN, factor * seconds)
