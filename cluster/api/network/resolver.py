"""Resolves the host names in peers' addresses, in threads that no other work needs.

Any member can advertise names whose name server never responds. Each lookup then blocks a thread for many
seconds, and cannot be cancelled. asyncio and aiohttp resolve names in the default thread pool, so such names
would stall all file access of the daemon, and its connections to the trackers.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from typing import Any, Final, TypeVar

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.connector import Connection

from cluster.api.network.abort import abort
from cluster.api.network.lifo_connector import LifoConnector

T = TypeVar("T")

ADDRESSES_PER_FAMILY_MAX: Final = 4  # aiohttp keeps a socket open for each address that does not respond.
_THREADS: Final = ThreadPoolExecutor(32, "peer-resolver")


async def connect_to_host(host: str, connect: Callable[[str], Awaitable[T]]) -> T:
    """Call `connect` with each IP address of a peer's host, and return the first result. Raises OSError."""
    *others, last = await _resolve(host)
    for address in others:
        try:
            return await connect(address)
        except OSError:
            continue
    return await connect(last)


def peer_session(connector: PeerConnector | None = None, **options: Any) -> aiohttp.ClientSession:
    """Return an HTTP client for peers' addresses. Without a `connector`, it uses each connection only once.

    The buffers are small, because a hostile peer can fill those of hundreds of connections. `options` are passed
    to `aiohttp.ClientSession`.
    """
    return aiohttp.ClientSession(
        connector=connector or _SingleUseConnector(force_close=True),
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        max_headers=32,
        max_field_size=1024,
        read_bufsize=64 << 10,
        **options,
    )


class PeerConnector(LifoConnector):
    """A connector that resolves names in this module's threads, and does not limit its active connections."""

    def __init__(self, **options: Any) -> None:
        # With its cache, aiohttp never cancels a lookup, so the queue of lookups would grow without limit.
        super().__init__(limit=0, resolver=_Resolver(), use_dns_cache=False, **options)


class _SingleUseConnector(PeerConnector):
    async def connect(self, *arguments: Any, **options: Any) -> Connection:
        """Return a connection that is aborted after use.

        A peer could otherwise hold each file descriptor for 30 seconds, by ignoring the TLS shutdown.
        """
        connection = await super().connect(*arguments, **options)
        if (transport := connection.transport) is not None:
            connection.add_callback(lambda: abort(transport))
        return connection


class _Resolver(AbstractResolver):
    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=socket.IPPROTO_TCP,
                flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            )
            for address in await _resolve(host)
        ]

    async def close(self) -> None:
        """Do nothing, because all resolvers share the threads."""


async def _resolve(host: str) -> list[str]:
    """Return the IP addresses of a host. An IP address is returned without waiting for a thread."""
    try:
        ip_address(host)
    except ValueError:
        return await asyncio.get_running_loop().run_in_executor(_THREADS, _look_up, host)
    return [host]


def _look_up(host: str) -> list[str]:
    """Return the IP addresses of a host name, of which there is at least one. Blocks, and raises OSError."""
    by_family: dict[int, list[Any]] = {}
    for family, *_, address in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM):
        by_family.setdefault(family, []).append(address)
    # Unlike the first field of a socket address, `getnameinfo` includes the zone of a link-local address.
    return [
        socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0]
        for addresses in by_family.values()
        for address in addresses[:ADDRESSES_PER_FAMILY_MAX]
    ]
