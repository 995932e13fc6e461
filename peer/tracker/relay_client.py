"""The client side of the tracker relay, for a peer that cannot accept inbound connections (similar to TURN).

The peer keeps a streaming request open to one tracker, and announces that tracker's address as its own. For
each inbound connection, the tracker sends a ticket on the stream. The peer then connects to the tracker,
presents the ticket, and serves the socket as if it had accepted it. If the tracker fails, the peer moves to
another one.
"""

from __future__ import annotations

import asyncio
import logging
import random
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from cluster.api import types as t
from cluster.api.network.acceptor import ConnectionSlots, client_network
from cluster.api.network.addresses import host_and_port, is_loopback_url
from cluster.api.network.backoff import backoff_seconds
from cluster.api.tasks import TaskSet, cancel_and_wait
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from peer.supervision.stacks import idle
from peer.supervision.supervisor import Supervisor
from peer.tracker.announcer import Announcer
from peer.tracker.events import TrackerEvents

log = logging.getLogger("trimaran.peer.trackers")

CONNECT_SECONDS: Final = 5.0
CONNECTING_MAX: Final = 128  # Anyone can cause a ticket, without authenticating.
RETRY_SECONDS: Final = 0.5
RETRY_SECONDS_MAX: Final = 60.0
# These errors clear when the user joins a group or a tracker comes back, so they get a shorter backoff.
TRANSIENT_CODES: Final = ("denied", "cluster-unavailable")
TRANSIENT_RETRY_SECONDS_MAX: Final = 5.0

# The result of `getaddrinfo`.
_Addresses: TypeAlias = Sequence[tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]]


@dataclass(eq=False)
class RelayClient:
    """Maintains a relay while one is wanted. Call `stop` at shutdown. Use only from the event loop."""

    _client: TrackerClient
    _peer_id: str
    _announcer: Announcer
    _events: TrackerEvents
    _tasks: Supervisor

    def __post_init__(self) -> None:
        self._relay_task: asyncio.Task[None] | None = None
        self._connect_tasks = TaskSet()
        self._connect_slots: ConnectionSlots[asyncio.Task[None]] = ConnectionSlots(CONNECTING_MAX)
        self._retry_seconds_max = RETRY_SECONDS_MAX
        self.error: str | None = None  # Why the last relay attempt failed, with a hint.

    @property
    def url(self) -> str | None:
        """The address at which the relay accepts connections for this peer, or None without a relay."""
        return next(iter(self._announcer.relayed_addresses), None)

    def set_enabled(self, is_wanted: bool) -> None:
        if is_wanted and self._relay_task is None:
            self._relay_task = self._tasks.supervise("the relay connection", self._maintain_relay)
        elif not is_wanted and self._relay_task is not None:
            self._relay_task.cancel()
            self._relay_task = None
            self._announcer.set_relayed_addresses([])
            self._events.relay_ended()

    async def stop(self) -> None:
        await cancel_and_wait(*self._connect_tasks, self._relay_task)

    async def _maintain_relay(self) -> None:
        failures = 0
        last = None  # The tracker whose relay broke most recently is tried last.
        while True:
            trackers = self._client.trackers
            random.shuffle(trackers)
            for tracker in sorted(trackers, key=lambda url: url == last):
                # The stream ends by itself when the tracker falls silent.
                if await idle(self._use_tracker(tracker)):
                    failures, last = 0, tracker
                    break
            else:
                self._announcer.set_relayed_addresses([])
                failures += 1
                await asyncio.sleep(backoff_seconds(failures, RETRY_SECONDS, self._retry_seconds_max))

    async def _use_tracker(self, tracker: str) -> bool:
        """Relay through one tracker until it fails. Return whether the relay was established at all."""
        is_used = False
        addresses: _Addresses = ()
        try:
            async for message in self._client.relay_peer(tracker, self._peer_id):
                if message.address:
                    is_used, self.error = True, None
                    log.info("relaying inbound connections through %s", message.address)
                    # A tracker behind NAT has an external and an internal address, so announce both.
                    dialled = [] if is_loopback_url(tracker) else [tracker]
                    self._announcer.set_relayed_addresses(list(dict.fromkeys([*dialled, message.address])))
                if message.ticket:
                    # The name is resolved only once, so that a flood of tickets takes no threads.
                    addresses = addresses or await _resolve(tracker)
                    self._start_connecting(addresses, message)
        except TrackerError as error:
            self.error = f"{error.message} {error.hint}".strip()
            self._retry_seconds_max = (
                TRANSIENT_RETRY_SECONDS_MAX if error.code in TRANSIENT_CODES else RETRY_SECONDS_MAX
            )
            log.info("relay unavailable: %s", error.message)
        return is_used

    def _start_connecting(self, addresses: _Addresses, message: t.RelayMessage) -> None:
        """Start to claim an inbound connection. At the limit, the network with the most attempts loses one."""
        task = self._connect_tasks.start(self._connect_back(addresses, message))
        task.add_done_callback(self._connect_slots.release)
        if (evicted := self._connect_slots.take(task, client_network(message.caller))) is not None:
            evicted.cancel()

    async def _connect_back(self, addresses: _Addresses, message: t.RelayMessage) -> None:
        """Connect to the tracker to claim an inbound connection, and hand the socket to the piece server."""
        for family, *_, address in addresses:
            try:
                opened = await _present_ticket(family, address, message.ticket)
            except OSError as error:
                log.info("a connection from the relay at %s failed: %r", address[0], error)
                continue
            self._events.relayed(opened, message.caller)
            return


async def _resolve(tracker: str) -> _Addresses:
    """Return the socket addresses of a tracker, or none if its name cannot be resolved."""
    try:
        return await asyncio.get_running_loop().getaddrinfo(*host_and_port(tracker), type=socket.SOCK_STREAM)
    except (OSError, ValueError) as error:
        log.info("a connection from the relay %s failed: %s", tracker, error)
        return ()


async def _present_ticket(family: socket.AddressFamily, address: Any, ticket: str) -> socket.socket:
    """Connect to the relay, send the ticket, and return the non-blocking socket. Raises OSError."""
    loop, opened = asyncio.get_running_loop(), socket.socket(family)
    try:
        opened.setblocking(False)
        async with asyncio.timeout(CONNECT_SECONDS):
            await loop.sock_connect(opened, address)
            await loop.sock_sendall(opened, ticket.encode())
    except BaseException:
        opened.close()
        raise
    return opened
