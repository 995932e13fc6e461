"""The acceptor of connections, and the slots that limit them.

Trackers use it for their users and for other nodes. Anyone can open connections, so their number is limited before
anything is known about the other side. When all slots are taken, the owner with the most connections loses its oldest one,
and a new connection always gets a slot. So an attacker mostly closes the attacker's own connections.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import logging
import select
import socket
import ssl
import traceback
from collections.abc import Awaitable, Callable
from typing import Final, Generic, TypeVar

from cluster.api.tasks import cancel_and_wait

T = TypeVar("T")

# Of the event loop, so that other tasks run while many connections arrive.
_ACCEPTED_PER_ITERATION: Final = 32
_PAUSE_SECONDS: Final = 0.1  # when the system has no resources for a new connection
_ROUND_SECONDS: Final = 0.25  # of handshakes; a client waits at least twice as long for its connection


def plain_address(address: str) -> str:
    """Return an IPv4 address as such, also if a socket for IPv4 and IPv6 reports it as `::ffff:192.0.2.1`."""
    return address.removeprefix("::ffff:") if "." in address else address


def network_of(address: str) -> str:
    """Return the network that counts as one owner: an IPv4 address, or the /64 network of an IPv6 address.

    Every machine with IPv6 has at least a /64 network, and can use all its addresses.
    """
    try:
        parsed = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address
    if isinstance(parsed, ipaddress.IPv4Address):
        return str(parsed)
    if parsed.ipv4_mapped is not None:
        return str(parsed.ipv4_mapped)
    return str(ipaddress.ip_network((parsed, 64), strict=False))


class ConnectionSlots(Generic[T]):
    """A limited number of slots for connections, each with an owner: a network, a user or a peer."""

    def __init__(self, slots_max: int) -> None:
        assert slots_max > 0
        self.slots_max = slots_max
        self._owners: dict[T, str] = {}
        self._by_owner: dict[str, dict[T, None]] = {}  # the oldest connection first

    def __len__(self) -> int:
        return len(self._owners)

    def __contains__(self, connection: T) -> bool:
        return connection in self._owners

    def owner_of(self, connection: T) -> str:
        """Return the owner of a connection's slot, or "" if it has none."""
        return self._owners.get(connection, "")

    def take(self, connection: T, owner: str) -> T | None:
        """Give the connection a slot. Return the connection that lost its slot and must be closed, or None."""
        loser = None
        if len(self._owners) >= self.slots_max:
            # For the most crowded owner, count the new connection too.
            crowded = max(self._by_owner, key=lambda each: len(self._by_owner[each]) + (each == owner))
            loser = next(iter(self._by_owner[crowded]))
            self.release(loser)
        self._owners[connection] = owner
        self._by_owner.setdefault(owner, {})[connection] = None
        return loser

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
    """An accepted connection that `receive` has not returned from."""

    def __init__(self, opened: socket.socket) -> None:
        self.opened: socket.socket | None = opened  # None once `receive` has it
        self.task: asyncio.Task[None] | None = None

    def cancel(self) -> None:
        if self.task is not None:
            self.task.cancel()
        if self.opened is not None:
            self.opened.close()


class Acceptor:
    """Accepts connections, and lets only a limited number of them be unproved at the same time.

    `receive` gets each new socket with the other side's address, and owns the socket. It returns once the other side has
    proved enough, for example by a TLS handshake. Before that, it is cancelled when the connection loses its slot.
    """

    def __init__(
        self,
        receive: Callable[[socket.socket, str], Awaitable[None]],
        *,
        pending_max: int,
        log: logging.Logger,
    ) -> None:
        self.dropped = 0
        self._receive = receive
        self._log = log
        self._pending: ConnectionSlots[_Pending] = ConnectionSlots(pending_max)
        self._tasks: set[asyncio.Task[None]] = set()
        self._accepting: asyncio.Task[None] | None = None

    @property
    def pending(self) -> int:
        return len(self._pending)

    def start(self, listener: socket.socket) -> None:
        listener.setblocking(False)
        self._accepting = asyncio.create_task(self._accept(listener))

    async def stop(self) -> None:
        """Accept nothing more, and cancel what is pending. The caller closes the listener."""
        await cancel_and_wait(self._accepting)
        await asyncio.sleep(0)  # lets each `receive` begin, and so close its socket
        await cancel_and_wait(*self._tasks)

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        is_paused = False
        accepted = 0
        while True:
            try:
                opened, address = await loop.sock_accept(listener)
            except OSError as error:
                if error.errno != errno.ECONNABORTED:  # else the other side has closed the connection already
                    if not is_paused:
                        self._log.warning("new connections must wait: %s", error.strerror or str(error))
                    is_paused = True
                    await asyncio.sleep(_PAUSE_SECONDS)
                continue
            is_paused = False
            self.add(opened, str(address[0]))
            accepted += 1
            if accepted % _ACCEPTED_PER_ITERATION == 0:
                await asyncio.sleep(0)

    def add(self, opened: socket.socket, address: str) -> None:
        """Receive a connection from this address, as if it had been accepted."""
        pending = _Pending(opened)
        loser = self._pending.take(pending, network_of(address))
        if loser is not None:
            self.dropped += 1
            loser.cancel()
        pending.task = asyncio.create_task(self._run(pending, address))
        self._tasks.add(pending.task)
        pending.task.add_done_callback(self._tasks.discard)

    async def _run(self, pending: _Pending, address: str) -> None:
        opened, pending.opened = pending.opened, None
        assert opened is not None, "a task that is cancelled before it begins does not run"
        try:
            await self._receive(opened, address)
        finally:
            self._pending.release(pending)


class HandshakePace:
    """Limits the handshakes that begin in each second, and shares them between networks.

    A handshake keeps the event loop busy for a millisecond or two. A thousand in a second would leave no time for Raft.
    They begin in several rounds, because those of a whole second at once could delay a leader until it is deposed.
    """

    def __init__(self, per_second: int) -> None:
        self._per_round = round(per_second * _ROUND_SECONDS)
        self._begun: dict[str, int] = {}  # by network, in the present round
        self._total = 0
        self._round_ends_at = 0.0

    async def wait_for_turn(self, opened: socket.socket, network: str) -> None:
        """Raises ConnectionResetError if the other side has given up: its turn goes to one that still waits."""
        loop = asyncio.get_running_loop()
        while not _has_left(opened):
            now = loop.time()
            if now >= self._round_ends_at:
                self._begun.clear()
                self._total, self._round_ends_at = 0, now + _ROUND_SECONDS
            begun = self._begun.get(network, 0)
            share = max(1, self._per_round // (len(self._begun) + 1))
            if self._total < self._per_round // 2 or begun < share:
                self._begun[network] = begun + 1
                self._total += 1
                return
            await asyncio.sleep(self._round_ends_at - now)
        raise ConnectionResetError("the caller has left")


def _has_left(opened: socket.socket) -> bool:
    """Whether the other side has closed the connection, behind bytes that are not read yet. Only Linux tells that."""
    if not hasattr(select, "POLLRDHUP"):
        return False
    poll = select.poll()
    poll.register(opened, select.POLLRDHUP)
    return bool(poll.poll(0))


async def shake_hands(
    make_protocol: Callable[[], asyncio.Protocol],
    opened: socket.socket,
    tls: ssl.SSLContext | None,
    seconds: float,
    turn: Callable[[], Awaitable[None]] | None = None,
) -> None:
    """Do the TLS handshake on an accepted socket, if there is `tls`, and connect a protocol to it. Close the socket if
    the other side speaks no TLS, has no valid certificate or is too slow, or if the caller is cancelled."""
    try:
        if tls is not None:
            await until_readable(opened, seconds, turn)
        await asyncio.get_running_loop().connect_accepted_socket(
            make_protocol, opened, ssl=tls, ssl_handshake_timeout=seconds if tls is not None else None
        )
    except (OSError, asyncio.CancelledError) as error:
        # The error and its frames refer to each other. Without this, TLS buffers of 256 KiB would stay in memory until the
        # next garbage collection.
        traceback.clear_frames(error.__traceback__)


async def until_readable(
    opened: socket.socket, seconds: float, turn: Callable[[], Awaitable[None]] | None = None
) -> None:
    """Wait for the first byte, then for the connection's turn.

    The buffers of TLS take 100 KiB, which a silent connection must not cost. Closes the socket if nothing arrives (`TimeoutError`), or when cancelled.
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
