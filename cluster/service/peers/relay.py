"""The relay: passes connections on to peers that nobody can connect to, because a router or a firewall is in the way.

Such a peer keeps a request open to this node (`relay_peer` in `cluster/http/swarms.py`), and announces this node's
address as one of its own. Other peers connect to it as to any peer: the TLS greeting names the peer that they want. The
site (`cluster/http/server.py`) passes every new connection to `Relay.receive`, which reads the greeting. If it names a
waiting peer, that peer is told, and opens a connection to this node. The relay then joins the two.

TLS runs from peer to peer inside. So the relay sees which addresses exchange how many bytes, and cannot read or change
anything. Members' rights are checked by the peers, as on direct connections.

A connection ends at the quota of the waiting peer's user, and with that peer's right to the relay. All access keys of one
maker count as one user here.
"""

from __future__ import annotations

import asyncio
import re
import resource
import secrets
import socket
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final, TypeAlias

from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.api.network.acceptor import ConnectionSlots, network_of, until_readable
from cluster.service.problems import ProblemError
from cluster.service.settings import ServiceSettings

GREETING_SECONDS: Final = 3.0
ANSWER_SECONDS: Final = 10.0  # for the peer to open its connection
IDLE_SECONDS: Final = 120.0  # peers close their idle connections sooner
DAY_SECONDS: Final = 86_400
_CHUNK_BYTES: Final = 128 << 10
# That a user may be ahead of the rate; shorter sleeps would take longer than they should.
_BURST_SECONDS: Final = 0.05
_POLL_SECONDS: Final = 0.01  # until the rest of a greeting has arrived
_GREETING_BYTES_MAX: Final = 5 + (16 << 10)  # a TLS record with its header
_TICKET: Final = re.compile(rb"TRIMARAN-RELAY [0-9a-f]{32}\n")
_TICKET_BYTES: Final = 48
_TLS_HANDSHAKE: Final = b"\x16"
# The extension "server name" of a TLS greeting (RFC 6066, section 3) with a name of 52 characters: a peer's id.
_PEER_NAME: Final = re.compile(rb"\x00\x00\x00\x39\x00\x37\x00\x00\x34([a-z2-7]{52})")

_Joined: TypeAlias = "asyncio.Task[None]"


class _User:
    """What the relay does for all waiting peers of one user."""

    def __init__(self, settings: ServiceSettings) -> None:
        self._settings = settings
        self.slots: ConnectionSlots[_Joined] = ConnectionSlots(settings.relay_user_connections_max)
        self._free_at = 0.0
        self._day = 0
        self._bytes = 0  # on that day

    def has_quota(self, now: float) -> bool:
        if (day := int(now // DAY_SECONDS)) != self._day:
            self._day, self._bytes = day, 0
        return self._bytes < self._settings.relay_user_bytes_per_day

    async def count(self, count: int) -> None:
        """Count bytes before they are passed on, and wait as the user's rate demands. Raises OSError at the quota."""
        now = asyncio.get_running_loop().time()
        self._bytes += count
        if self._bytes > self._settings.relay_user_bytes_per_day:
            raise ConnectionAbortedError("the quota is used up")
        self._free_at = max(self._free_at, now) + count / self._settings.relay_user_bytes_per_second
        if self._free_at > now + _BURST_SECONDS:
            await asyncio.sleep(self._free_at - now)


class WaitingPeer:
    """A peer that waits for connections. The handler of its request sends it the `messages`, until there is None."""

    def __init__(self, user: str, is_allowed: Callable[[], bool]) -> None:
        self.user = user
        self.is_allowed = is_allowed
        self.messages: asyncio.Queue[t.RelayMessage | None] = asyncio.Queue()


class Relay:
    """For the event loop only. `address` returns the URL of this node."""

    def __init__(self, settings: ServiceSettings, address: Callable[[], str]) -> None:
        self._settings = settings
        self._address = address
        self._peers: dict[str, WaitingPeer] = {}
        self._users: defaultdict[str, _User] = defaultdict(lambda: _User(settings))
        self._taken: dict[bytes, asyncio.Future[socket.socket]] = {}  # by ticket: the connection of the peer
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        # Each joined pair takes two descriptors, and most are for the users of this node.
        connections_max = min(settings.relay_connections_max, max(1, descriptors // 16))
        self._is_on = settings.relay_connections_max > 0 and not settings.insecure
        self._slots: ConnectionSlots[_Joined] = ConnectionSlots(max(1, connections_max))
        self._joined: dict[_Joined, WaitingPeer] = {}

    def stop(self) -> None:
        """End all connections. The waiting peers turn to another node."""
        for peer in self._peers.values():
            peer.messages.put_nowait(None)
        for joined in self._joined:
            joined.cancel()

    def serves(self, peer: WaitingPeer) -> bool:
        """Whether the peer still has the right to the relay, and its user some quota."""
        return peer.is_allowed() and self._users[peer.user].has_quota(asyncio.get_running_loop().time())

    def tidy(self) -> None:
        """End the connections of the peers that are no longer served. Call it several times a second."""
        ended = {peer for peer in set(self._joined.values()) if not self.serves(peer)}
        for peer in ended:
            peer.messages.put_nowait(None)
        for joined, peer in self._joined.items():
            if peer in ended:
                joined.cancel()

    # --- peers that wait for connections --------------------------------------------------------

    @contextmanager
    def waiting(self, peer_id: str, user: str, is_allowed: Callable[[], bool]) -> Iterator[WaitingPeer]:
        """Pass connections on to a peer inside the `with` block. They last while `is_allowed`. Raises `ProblemError`."""
        if not self._is_on:
            raise ProblemError(
                kinds.UNSUPPORTED,
                "This node passes no connections on to peers.",
                hint="Its operator can switch that on: relay_connections_max in node.toml.",
            )
        if not self._users[user].has_quota(asyncio.get_running_loop().time()):
            raise ProblemError(
                kinds.OVERLOADED,
                "This node has passed on as much for you as it does in one day.",
                retry_after_seconds=3600.0,
            )
        peer = WaitingPeer(user, is_allowed)
        peer.messages.put_nowait(t.RelayMessage(address=self._address()))
        if (before := self._peers.get(peer_id)) is not None:  # the peer has lost that request
            before.messages.put_nowait(None)
        self._peers[peer_id] = peer
        try:
            yield peer
        finally:
            if self._peers.get(peer_id) is peer:
                del self._peers[peer_id]

    # --- connections ----------------------------------------------------------------------------

    async def receive(self, opened: socket.socket, address: str) -> bool:
        """Take a new connection if it is for the relay. Return False, and leave it as it was, if it is for this node.

        Closes the connection when the other side is silent, or when the caller is cancelled.
        """
        if not self._is_on:
            return False
        try:
            async with asyncio.timeout(GREETING_SECONDS):
                await until_readable(opened, GREETING_SECONDS)
                greeting = await _greeting(opened)
        except OSError:  # includes TimeoutError
            opened.close()
            return True
        except asyncio.CancelledError:
            opened.close()
            raise
        if _TICKET.fullmatch(greeting):
            self._take(opened, greeting)
            return True
        if greeting.startswith(_TLS_HANDSHAKE) and (name := _PEER_NAME.search(greeting)):
            self._call(opened, address, name[1].decode())
            return True
        return False

    def _take(self, opened: socket.socket, ticket: bytes) -> None:
        """Give the connection of a peer to the caller for whom the peer has opened it."""
        taken = self._taken.pop(ticket, None)
        if taken is None or taken.done():
            opened.close()
            return
        opened.recv(len(ticket))
        taken.set_result(opened)

    def _call(self, caller: socket.socket, address: str, peer_id: str) -> None:
        """Join a caller and a waiting peer. Who has the most connections loses one when there are too many."""
        peer = self._peers.get(peer_id)
        if peer is None or not self.serves(peer):
            caller.close()
            return
        user = self._users[peer.user]
        joined = asyncio.create_task(self._join(caller, peer, address, user))
        self._joined[joined] = peer
        for loser in (user.slots.take(joined, network_of(address)), self._slots.take(joined, peer.user)):
            if loser is not None:
                loser.cancel()

        def ended(task: _Joined) -> None:
            caller.close()
            del self._joined[task]
            user.slots.release(task)
            self._slots.release(task)

        joined.add_done_callback(ended)

    async def _join(self, caller: socket.socket, peer: WaitingPeer, address: str, user: _User) -> None:
        """Ask the peer to open a connection, and pass bytes on between it and the caller until both have ended."""
        ticket = b"TRIMARAN-RELAY %b\n" % secrets.token_hex(16).encode()
        taken = self._taken[ticket] = asyncio.get_running_loop().create_future()
        peer.messages.put_nowait(t.RelayMessage(ticket=ticket.decode(), caller=address))
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                called = await taken
            await _pass_on(caller, called, user.count)
        except TimeoutError:
            pass  # the peer is gone, which its request will show
        finally:
            self._taken.pop(ticket, None)
            if taken.done() and not taken.cancelled():
                taken.result().close()


async def _greeting(opened: socket.socket) -> bytes:
    """Return the first TLS record, or a ticket, without taking it from the connection. Raises OSError."""
    while True:
        data = opened.recv(_GREETING_BYTES_MAX, socket.MSG_PEEK)
        length = _TICKET_BYTES
        if data.startswith(_TLS_HANDSHAKE):
            length = 5 + int.from_bytes(data[3:5], "big") if len(data) >= 5 else 5
        if not data or len(data) >= min(length, _GREETING_BYTES_MAX):
            return data[:length]
        await asyncio.sleep(_POLL_SECONDS)


async def _pass_on(one: socket.socket, other: socket.socket, count: Callable[[int], Awaitable[None]]) -> None:
    """Pass bytes on in both directions until both have ended, or nothing has come for a while."""
    loop = asyncio.get_running_loop()

    async def pass_on(source: socket.socket, target: socket.socket) -> None:
        while data := await loop.sock_recv(source, _CHUNK_BYTES):
            idle.reschedule(loop.time() + IDLE_SECONDS)
            await count(len(data))
            await loop.sock_sendall(target, data)
        target.shutdown(socket.SHUT_WR)

    for each in (one, other):
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    try:
        async with asyncio.timeout(IDLE_SECONDS) as idle, asyncio.TaskGroup() as directions:
            directions.create_task(pass_on(one, other))
            directions.create_task(pass_on(other, one))
    except* OSError:  # one of the two is gone, both are silent (TimeoutError), or the quota is used up
        pass
