"""Resolves the host names of trackers and peers."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from trimaran.network.addresses import is_ip_address
from trimaran.tasks import shielded

# Returns the IP addresses of a host, of which there is at least one. Raises `OSError`.
type Resolver = Callable[[str], Awaitable[list[str]]]

ADDRESSES_PER_FAMILY_MAX: Final = 4  # Each address that does not respond keeps a socket open.
CACHE_SECONDS: Final = 10.0
_UNTRUSTED_THREADS: Final = ThreadPoolExecutor(32, "peer-resolver")


async def resolve_untrusted(host: str) -> list[str]:
    """Resolve a name that a member has chosen, in threads that no other work needs.

    A lookup blocks its thread for many seconds if the name server never responds. In the default thread pool, such
    names would stall all file access of the daemon, and its connections to the trackers.
    """
    if is_ip_address(host):
        return [host]
    return await asyncio.get_running_loop().run_in_executor(_UNTRUSTED_THREADS, _look_up, host)


class CachingResolver:
    """A `Resolver` for the few names of the trackers. Use it in one event loop.

    A lookup outlives a caller that times out, so the next attempt succeeds even with a slow name server.
    """

    def __init__(self) -> None:
        self._lookups: dict[str, asyncio.Future[list[str]]] = {}

    async def __call__(self, host: str) -> list[str]:
        if is_ip_address(host):
            return [host]
        loop = asyncio.get_running_loop()

        def expire(lookup: asyncio.Future[list[str]]) -> None:
            has_failed = lookup.cancelled() or lookup.exception() is not None
            loop.call_later(0 if has_failed else CACHE_SECONDS, self._lookups.pop, host)

        if host not in self._lookups:
            self._lookups[host] = loop.run_in_executor(None, _look_up, host)
            self._lookups[host].add_done_callback(expire)
        return await shielded(self._lookups[host])


def preferring(resolve: Resolver, *, ipv6: bool) -> Resolver:
    """Return a resolver that lists the addresses of one family first."""

    async def resolve_in_order(host: str) -> list[str]:
        return sorted(await resolve(host), key=lambda address: (":" in address) != ipv6)

    return resolve_in_order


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
