"""An accept loop with connection limits and TLS handshake rate limiting, to resist connection floods.

Anyone can connect, so the limits apply before authentication. A new connection is never turned away. Instead, when
all slots are in use, the owner with the most connections loses its oldest connection, so a flood mostly evicts the
attacker's own connections.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import logging
import socket
import ssl
import traceback
from collections.abc import Awaitable, Callable
from typing import Final

from trimaran.network.handshakes import connect_accepted
from trimaran.system.sockets import is_closed_by_remote
from trimaran.tasks import AsyncCallback, TaskSet, cancel_and_wait

Receive = Callable[[socket.socket, str], Awaitable[None]]

# The accept loop yields after this many connections, so that a burst does not starve other tasks.
_ACCEPTED_PER_ITERATION: Final = 32
_PAUSE_SECONDS: Final = 0.1  # The pause after a failed accept, such as when descriptors run out.
_ROUND_SECONDS: Final = 0.25  # The handshake rate limit's window. Clients wait at least twice this long.


def unmap_ipv4(address: str) -> str:
    """Convert an IPv4-mapped address such as `::ffff:192.0.2.1` to plain IPv4. Other addresses are unchanged."""
    return address.removeprefix("::ffff:") if "." in address else address


def parse_ip(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an IP address without its zone. An IPv4-mapped address becomes plain IPv4. Raises `ValueError`."""
    parsed = ipaddress.ip_address(address.partition("%")[0])
    return getattr(parsed, "ipv4_mapped", None) or parsed


def client_network(address: str) -> str:
    """Return the key for per-client limits: the IPv4 address, or the /64 prefix of an IPv6 address.

    An IPv6 host usually controls a whole /64, so limits on single addresses would be easy to evade.
    """
    try:
        parsed = parse_ip(address)
    except ValueError:
        return address
    return str(parsed if parsed.version == 4 else ipaddress.ip_network((parsed, 64), strict=False))


class ConnectionSlots[T]:
    """A fixed number of slots with fair eviction. Each slot has an owner: a network, a user or a peer.

    Not thread-safe.
    """

    def __init__(self, slots_max: int) -> None:
        assert slots_max > 0
        self.slots_max = slots_max
        self._owners: dict[T, str] = {}
        self._by_owner: dict[str, dict[T, None]] = {}  # The inner dicts are ordered sets, oldest first.

    def __len__(self) -> int:
        return len(self._owners)

    def __contains__(self, connection: T) -> bool:
        return connection in self._owners

    def owner_of(self, connection: T) -> str:
        """Return the owner of a connection's slot, or "" if it has none."""
        return self._owners.get(connection, "")

    def take(self, connection: T, owner: str) -> T | None:
        """Give the connection a slot. Return the evicted connection, which the caller must close, or None."""
        evicted = None
        if len(self._owners) >= self.slots_max:

            def slot_count(candidate: str) -> int:
                return len(self._by_owner[candidate]) + (1 if candidate == owner else 0)

            largest_owner = max(self._by_owner, key=slot_count)
            evicted = next(iter(self._by_owner[largest_owner]))
            self.release(evicted)
        self._owners[connection] = owner
        self._by_owner.setdefault(owner, {})[connection] = None
        return evicted

    def release(self, connection: T) -> bool:
        """Free the slot of a connection. Return whether it had one."""
        owner = self._owners.pop(connection, None)
        if owner is None:
            return False
        owned = self._by_owner[owner]
        del owned[connection]
        if not owned:
            del self._by_owner[owner]
        return True


class _Pending:
    """An accepted connection for which `receive` has not returned yet."""

    def __init__(self, opened: socket.socket) -> None:
        self.opened: socket.socket | None = opened  # None once `receive` owns the socket.
        self.task: asyncio.Task[None] | None = None

    def cancel(self) -> None:
        if self.task is not None:
            self.task.cancel()
        if self.opened is not None:
            self.opened.close()


class Acceptor:
    """Accepts connections, and limits the number of unauthenticated ones to `pending_max`.

    `receive` is called with each new socket and its remote address, and takes ownership of the socket. It
    returns when the connection is established, for example after the TLS handshake. If the connection is
    evicted before that, `receive` is cancelled.
    """

    def __init__(
        self,
        receive: Receive,
        *,
        pending_max: int,
        log: logging.Logger,
        network_of: Callable[[str], str] = client_network,
    ) -> None:
        self.dropped = 0  # The number of pending connections evicted so far.
        self._receive = receive
        self._log = log
        self._network_of = network_of
        self._pending: ConnectionSlots[_Pending] = ConnectionSlots(pending_max)
        self._tasks = TaskSet()
        self._accepting: list[asyncio.Task[None]] = []

    @property
    def pending(self) -> int:
        return len(self._pending)

    def start(self, listener: socket.socket) -> None:
        """Start accepting on a listening socket, in a task that runs until `stop`."""
        listener.setblocking(False)
        self._accepting.append(asyncio.create_task(self._accept(listener)))

    async def stop(self) -> None:
        """Stop accepting and cancel pending connections. The caller closes the listener."""
        await cancel_and_wait(*self._accepting)
        await asyncio.sleep(0)  # Let every `receive` task start, so that it closes its socket when cancelled.
        await cancel_and_wait(*self._tasks)

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        is_paused = False
        accepted = 0
        while True:
            try:
                opened, address = await loop.sock_accept(listener)
            except OSError as error:
                if error.errno != errno.ECONNABORTED:  # ECONNABORTED only means that the client gave up.
                    if not is_paused:
                        self._log.warning("new connections must wait: %s", error.strerror or str(error))
                    is_paused = True
                    await asyncio.sleep(_PAUSE_SECONDS)
                continue
            is_paused = False
            self.add(opened, str(address[0]), self._receive)
            accepted += 1
            if accepted % _ACCEPTED_PER_ITERATION == 0:
                await asyncio.sleep(0)

    def add(self, opened: socket.socket, address: str, receive: Receive) -> None:
        """Pass a socket to `receive`, within the limit on pending connections, as if it came from `address`."""
        pending = _Pending(opened)
        evicted = self._pending.take(pending, self._network_of(address))
        if evicted is not None:
            self.dropped += 1
            evicted.cancel()
        pending.task = self._tasks.start(self._run(pending, address, receive))

    async def _run(self, pending: _Pending, address: str, receive: Receive) -> None:
        opened, pending.opened = pending.opened, None
        assert opened is not None, "a task that is cancelled before it begins does not run"
        try:
            await receive(opened, address)
        finally:
            self._pending.release(pending)


class HandshakeRateLimiter:
    """A fixed-window rate limiter for TLS handshakes that shares the budget fairly between networks.

    A handshake takes one or two milliseconds of CPU time, so a thousand per second would starve Raft.
    The window is shorter than a second, because a whole second's budget in one burst could delay the leader's
    heartbeats enough to cause an election.
    """

    def __init__(self, per_second: int) -> None:
        self._per_round = round(per_second * _ROUND_SECONDS)
        self._started_by_network: dict[str, int] = {}  # Handshakes in the current window.
        self._total = 0
        self._round_ends_at = 0.0

    async def wait_for_turn(self, opened: socket.socket, network: str) -> None:
        """Wait until a handshake may start. Raises ConnectionResetError if the client disconnects first.

        The first half of a window's budget is open to all. After that, each network is limited to its fair
        share. The shares can add up to more than the budget, so there is a hard limit of twice the budget.
        Its last quarter is reserved for networks that have had no turn in this window.

        `network` is the result of `client_network` for the client's address.
        """
        loop = asyncio.get_running_loop()
        while not is_closed_by_remote(opened):
            now = loop.time()
            if now >= self._round_ends_at:
                self._started_by_network.clear()
                self._total, self._round_ends_at = 0, now + _ROUND_SECONDS
            started = self._started_by_network.get(network, 0)
            # One more share than there are networks reserves one for a network that has not connected yet.
            shares = len(self._started_by_network) + 1
            fair_share = max(1, self._per_round // shares)
            is_open_to_all = self._total < self._per_round // 2
            total_max = self._per_round * (1.5 if started else 2)
            if is_open_to_all or (started < fair_share and self._total < total_max):
                self._started_by_network[network] = started + 1
                self._total += 1
                return
            await asyncio.sleep(self._round_ends_at - now)
        raise ConnectionResetError("the client has disconnected")


async def accept_with_tls(
    make_protocol: Callable[[], asyncio.Protocol],
    opened: socket.socket,
    address: str,
    tls: ssl.SSLContext | None,
    seconds: float,
    turn: AsyncCallback | None = None,
) -> None:
    """Attach a protocol to a socket that was accepted from `address`, after a TLS handshake if `tls` is given.

    `turn` is awaited between the first byte and the handshake, to apply a rate limit. `seconds` limits the
    wait for the first byte and `turn` together, and then the handshake separately. If any step fails, times
    out or is cancelled, the socket is closed and no exception is raised.
    """
    try:
        if tls is None:
            await asyncio.get_running_loop().connect_accepted_socket(make_protocol, opened)
        else:
            await until_readable(opened, seconds, turn)
            await connect_accepted(make_protocol, opened, tls, client_network(address), seconds)
    except (OSError, asyncio.CancelledError) as error:
        # Break the reference cycle between the exception and its frames. The cycle would keep 256 KiB of TLS
        # buffers alive until the next garbage collection.
        traceback.clear_frames(error.__traceback__)


async def until_readable(opened: socket.socket, seconds: float, turn: AsyncCallback | None = None) -> None:
    """Wait for the first byte, then await `turn`, both within `seconds`. Closes the socket on any exception.

    Waiting before TLS is set up keeps an idle connection from costing 100 KiB of TLS buffers.
    """
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    opened.setblocking(False)
    loop.add_reader(opened, readable.set)
    try:
        async with asyncio.timeout(seconds):
            await readable.wait()
            loop.remove_reader(opened)
            if turn is not None:
                await turn()
    except BaseException:
        loop.remove_reader(opened)
        opened.close()
        raise
