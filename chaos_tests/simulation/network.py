"""A simulated network with partitions, latency, packet loss and connection resets.

Each pair of nodes has at most one connection, which delivers messages in order, like TCP. When a connection
breaks, most messages in flight are lost. Some arrive late instead, possibly after a new connection was
established, as if read from the old socket's buffer.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Protocol

import msgspec

from chaos_tests.simulation.clock import Clock
from cluster.consensus import NodeInfo
from cluster.raft.messages import Message

IN_FLIGHT_MAX = 50_000  # More messages on one connection indicate an endless loop, not a burst.

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Message).decode


class Endpoint(Protocol):
    """The network's view of a process."""

    node_id: str

    def wants(self, node_id: str) -> bool:
        """Whether this process dials the node."""

    def knows(self, node_id: str) -> bool:
        """Whether this process accepts connections from the node."""

    def deliver(self, call: Callable[[], None]) -> None:
        """Run `call` in the process, subject to pauses and crashes."""

    def connected(self, node_id: str) -> None: ...

    def disconnected(self, node_id: str) -> None: ...

    def message(self, node_id: str, message: Message) -> None: ...


class _Connection:
    def __init__(self) -> None:
        self.alive = True
        self.is_dropped = False  # Whether all further messages vanish, although both nodes can still send.
        self.last: dict[str, float] = {}  # The arrival time of each sender's latest message.
        # (sender, receiver, data) by message number.
        self.in_flight: dict[int, tuple[str, str, bytes]] = {}
        self.stalled: list[tuple[str, str, bytes]] = []  # Messages blocked by a one-way partition.


class Network:
    def __init__(self, clock: Clock, rng: random.Random, fault_counts: Counter[str]) -> None:
        self._clock = clock
        self._rng = rng
        self._fault_counts = fault_counts
        self.endpoints: dict[str, Endpoint] = {}  # The running processes, by node id.
        self._connections: dict[tuple[str, str], _Connection] = {}  # By sorted pair of node ids.
        self.cut: set[tuple[str, str]] = set()  # Blocked (sender, receiver) directions.
        self.delay: dict[tuple[str, str], float] = {}  # Extra latency in seconds, by (sender, receiver).
        self.loss = 0.0  # The probability that a message must be retransmitted.
        # Called when `IN_FLIGHT_MAX` is reached, and must raise.
        self.flooded: Callable[[str, str], None] = lambda sender, receiver: None
        self.watch: Callable[[str, str, bytes, Message], None] = lambda sender, receiver, data, message: None
        self._count = 0

    def start(self, endpoint: Endpoint) -> None:
        self.endpoints[endpoint.node_id] = endpoint
        self.connect_wanted()

    def stop(self, node_id: str) -> None:
        self.endpoints.pop(node_id, None)
        for pair in sorted(self._connections):
            if node_id in pair:
                self._break(pair, "peer_gone")

    def connect_wanted(self) -> None:
        """Establish, after a short random delay, every missing connection that is wanted and possible."""
        nodes = sorted(self.endpoints)
        for offset, a in enumerate(nodes):
            for b in nodes[offset + 1 :]:
                if (a, b) not in self._connections and self._possible(a, b):
                    self._clock.later(self._rng.uniform(0.01, 0.1), partial(self._connect, (a, b)))

    def _possible(self, a: str, b: str) -> bool:
        if a not in self.endpoints or b not in self.endpoints or (a, b) in self.cut or (b, a) in self.cut:
            return False
        one, other = self.endpoints[a], self.endpoints[b]
        return (one.wants(b) and (other.knows(a) or other.wants(a))) or (
            other.wants(a) and (one.knows(b) or one.wants(b))
        )

    def _connect(self, pair: tuple[str, str]) -> None:
        a, b = pair
        if pair in self._connections or not self._possible(a, b):
            return
        self._connections[pair] = _Connection()
        for one, other in ((a, b), (b, a)):
            endpoint = self.endpoints[one]
            endpoint.deliver(partial(endpoint.connected, other))

    def _break(self, pair: tuple[str, str], reason: str) -> None:
        connection = self._connections.pop(pair, None)
        if connection is None:
            return
        connection.alive = False
        self._fault_counts[f"connection_{reason}"] += 1
        lost = [connection.in_flight[number] for number in sorted(connection.in_flight)] + connection.stalled
        for sender, receiver, data in lost:
            if reason != "peer_gone" and self._rng.random() < 0.3:
                # The message is read from the old connection's buffer, possibly after the nodes have
                # reconnected.
                self._fault_counts["message_after_reconnect"] += 1
                self._clock.later(
                    self._rng.uniform(0.0, 0.6),
                    partial(self._deliver, sender, receiver, data),
                )
            else:
                self._fault_counts["message_lost"] += 1
        for one, other in (pair, pair[::-1]):
            endpoint = self.endpoints.get(one)
            if endpoint is not None:
                notice = self._rng.choice([0.0, 0.01, 0.3])
                self._clock.later(notice, partial(endpoint.deliver, partial(self._notice, endpoint, other)))
        self._clock.later(self._rng.uniform(0.05, 0.3), self.connect_wanted)

    def _notice(self, endpoint: Endpoint, other: str) -> None:
        pair = (min(endpoint.node_id, other), max(endpoint.node_id, other))
        if self.endpoints.get(endpoint.node_id) is endpoint and pair not in self._connections:
            endpoint.disconnected(other)

    def disconnect(self, a: str, b: str) -> None:
        self._clock.later(0.0, lambda: self._break((min(a, b), max(a, b)), "hung_up"))

    def reset(self, a: str, b: str) -> None:
        self._break((min(a, b), max(a, b)), "reset")

    def send(self, sender: str, receiver: str, message: Message) -> bool:
        connection = self._connections.get((min(sender, receiver), max(sender, receiver)))
        if connection is None or sender not in self.endpoints:
            return False
        data = _encode(message)
        self._transmit(connection, sender, receiver, data)
        return True

    def _transmit(self, connection: _Connection, sender: str, receiver: str, data: bytes) -> None:
        if connection.is_dropped:
            self._fault_counts["message_dropped_silently"] += 1
            return
        if (sender, receiver) in self.cut:
            self._fault_counts["message_stalled"] += 1
            connection.stalled.append((sender, receiver, data))
            return
        if self.loss and self._rng.random() < self.loss:
            # TCP retransmits the lost packet, which delays this message and all later messages.
            connection.last[sender] = max(connection.last.get(sender, 0.0), self._clock.now) + 0.2
            self._fault_counts["message_retransmitted"] += 1
        if len(connection.in_flight) >= IN_FLIGHT_MAX:
            self.flooded(sender, receiver)
        delay = self.delay.get((sender, receiver), 0.0) + self._rng.uniform(0.0002, 0.004)
        arrival = max(self._clock.now + delay, connection.last.get(sender, 0.0))
        connection.last[sender] = arrival
        self._count += 1
        number = self._count
        connection.in_flight[number] = (sender, receiver, data)

        def arrive() -> None:
            if connection.alive and connection.in_flight.pop(number, None) is not None:
                if (sender, receiver) in self.cut:
                    connection.stalled.append((sender, receiver, data))
                    self._fault_counts["message_stalled"] += 1
                else:
                    self._deliver(sender, receiver, data)

        self._clock.at(arrival, arrive)

    def _deliver(self, sender: str, receiver: str, data: bytes) -> None:
        endpoint = self.endpoints.get(receiver)
        if endpoint is not None and sender in self.endpoints:
            message = _decode(data)
            self.watch(sender, receiver, data, message)
            endpoint.deliver(lambda: endpoint.message(sender, message))

    # -- faults

    def cut_both(self, a: str, b: str) -> None:
        self.cut |= {(a, b), (b, a)}
        self._break((min(a, b), max(a, b)), "cut")

    def cut_one_way(self, a: str, b: str) -> None:
        """Block messages from `a` to `b`. The connection stays open, as a TCP connection would for a while."""
        self.cut.add((a, b))

    def drop_silently(self, a: str, b: str, timeout_seconds: float) -> None:
        """Discard the messages on the current connection, and break it after a timeout. A new connection works."""
        pair = (min(a, b), max(a, b))
        connection = self._connections.get(pair)
        if connection is None:
            return
        connection.is_dropped = True

        def time_out() -> None:
            if connection.alive:
                self._break(pair, "timed_out")

        self._clock.later(timeout_seconds, time_out)

    def heal(self) -> None:
        """Remove all network faults. Each stalled connection is either reset or delivers its messages late."""
        healed, self.cut = sorted(self.cut), set()
        self.delay.clear()
        self.loss = 0.0
        for a, b in healed:
            pair = (min(a, b), max(a, b))
            connection = self._connections.get(pair)
            if connection is None:
                continue
            if self._rng.random() < 0.5:
                self._break(pair, "reset")
            else:
                stalled, connection.stalled = connection.stalled, []
                self._fault_counts["message_late"] += len(stalled)
                for sender, receiver, data in stalled:
                    self._transmit(connection, sender, receiver, data)
        self.connect_wanted()


class SimulatedConnections:
    """The `Connections` of one simulated process."""

    def __init__(self, network: Network, node_id: str) -> None:
        self._network = network
        self._node_id = node_id
        self.wanted: set[str] = set()

    def send(self, node_id: str, message: Message) -> bool:
        return self._network.send(self._node_id, node_id, message)

    def dial(self, node: NodeInfo) -> None:
        self.wanted.add(node.node_id)
        self._network.connect_wanted()

    def disconnect(self, node_id: str) -> None:
        self.wanted.discard(node_id)
        self._network.disconnect(self._node_id, node_id)
