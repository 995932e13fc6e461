"""Opens the TCP connections that a device makes to trackers and peers."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

from trimaran.network.addresses import is_private
from trimaran.network.proxy import ProxyFailedError, describe_proxy, open_tunnel, proxy_for, uses_proxy
from trimaran.network.resolver import Resolver, resolve_untrusted
from trimaran.system.sockets import share_port

HEAD_START_SECONDS: Final = 0.25  # The "connection attempt delay" of RFC 8305, section 5.
PROXY_HEAD_START_SECONDS: Final = 1.0


async def race[T](
    attempts: Sequence[Callable[[], Coroutine[Any, Any, T]]],
    head_start_seconds: float,
    discard: Callable[[T], object],
) -> T:
    """Return the first result of staggered attempts (RFC 8305). If all raise `OSError`, raise that of the first.

    The next attempt starts when one fails, or after the head start. The losers are cancelled, and `discard` gets the
    result of any that has succeeded too. There must be at least one attempt.
    """
    if len(attempts) == 1:
        return await attempts[0]()

    def clean_up(loser: asyncio.Task[T]) -> None:
        if not loser.cancelled() and loser.exception() is None:
            discard(loser.result())

    waiting = deque(attempts)
    started: list[asyncio.Task[T]] = []
    try:
        while waiting or not all(task.done() for task in started):
            if waiting:
                started.append(asyncio.create_task(waiting.popleft()()))
            await asyncio.wait(
                [task for task in started if not task.done()],
                timeout=head_start_seconds if waiting else None,
                return_when=asyncio.FIRST_COMPLETED,
            )
            for task in started:
                if task.done() and not isinstance(task.exception(), OSError):
                    started.remove(task)
                    return task.result()
        return started[0].result()
    finally:
        for task in started:
            task.cancel()
            task.add_done_callback(clean_up)


async def open_socket(host: str, port: int, resolve: Resolver) -> socket.socket:
    """Return a non-blocking socket to a trusted address, such as a tracker's. Raises `OSError`. The caller must set a timeout.

    If there is a proxy, a direct connection is the fallback, because a laptop's daemon outlives its stay in the office.
    For a private address the order is reversed, so that connections within the office stay there.
    """
    direct = partial(open_directly, host, port, resolve)
    proxied = partial(open_through_proxy, host, port, resolve)
    if not uses_proxy(host):
        return await direct()
    if is_private(host):
        return await race([direct, proxied], HEAD_START_SECONDS, socket.socket.close)
    return await race([proxied, direct], PROXY_HEAD_START_SECONDS, socket.socket.close)


async def open_peer_socket(host: str, port: int) -> socket.socket:
    """Like `open_socket`, but for an address that a member has chosen.

    The proxy gets only public IP addresses, because it can reach private hosts that this device cannot.
    """
    attempts = [
        partial(
            open_socket if uses_proxy(host) and not is_private(ip) else open_directly,
            ip,
            port,
            resolve_untrusted,
        )
        for ip in await resolve_untrusted(host)
    ]
    return await race(attempts, HEAD_START_SECONDS, socket.socket.close)


async def open_directly(host: str, port: int, resolve: Resolver) -> socket.socket:
    attempts = [partial(connect_to_ip, ip, port) for ip in await resolve(host)]
    return await race(attempts, HEAD_START_SECONDS, socket.socket.close)


async def open_through_proxy(host: str, port: int, resolve: Resolver) -> socket.socket:
    proxy = proxy_for(host)
    assert proxy is not None and proxy.host
    try:
        proxy_ips = await resolve(proxy.host)
    except OSError as error:
        raise ProxyFailedError(f"the name of {describe_proxy(proxy)} cannot be resolved") from error
    attempts = [partial(open_tunnel, proxy, ip, host, port) for ip in proxy_ips]
    return await race(attempts, PROXY_HEAD_START_SECONDS, socket.socket.close)


async def connect_to_ip(ip: str, port: int, source: tuple[str, int] | None = None) -> socket.socket:
    """Connect to an IP address. `source` is the result of `share_port`, to connect from that port."""
    opened = socket.socket(
        socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP
    )
    with closed_on_error(opened):
        opened.setblocking(False)
        if source is not None:
            share_port(opened)
            opened.bind(source)
        await asyncio.get_running_loop().sock_connect(opened, (ip, port))
    return opened


async def receive_exactly(opened: socket.socket, count: int) -> bytes:
    """Read `count` bytes from a non-blocking socket. Raises `OSError`. The caller must set a timeout."""
    data = b""
    while len(data) < count:
        if not (part := await asyncio.get_running_loop().sock_recv(opened, count - len(data))):
            raise ConnectionResetError("the connection ended")
        data += part
    return data


@contextmanager
def closed_on_error(opened: socket.socket) -> Iterator[socket.socket]:
    """Close a socket if the block raises an exception or is cancelled."""
    try:
        yield opened
    except BaseException:
        opened.close()
        raise


def client_hello(server_name: str) -> bytes:
    """Return a TLS record with a new ClientHello for a server name. Raises `ValueError` for an invalid name."""
    sent = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=server_name).do_handshake()
    return sent.read()
