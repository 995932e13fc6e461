"""Local peer discovery for send links by multicast DNS and DNS-SD (RFC 6762, RFC 6763), enabled by `--lan`.

A peer's service name starts with the link's daily rendezvous key. The network learns that key, the peer's address,
and that it runs Trimaran.

The addresses found are untrusted, and the caller verifies them with a TLS handshake.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable
from typing import Final

from zeroconf import Error, ServiceStateChange
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from peer.send_links.keys import SendLinkKeys
from peer.send_links.peer_search import Found
from peer.tracker.local_addresses import LocalAddresses, peer_url
from trimaran.network.addresses import host_and_port
from trimaran.network.lan import SERVICE, open_mdns
from trimaran.network.own_addresses import private_interfaces

log = logging.getLogger("trimaran.peer.lan")

POLL_SECONDS: Final = 0.5
RETRY_SECONDS: Final = 10.0
ANSWER_MS: Final = 1000
NAMES_MAX: Final = 256


async def search_lan(keys: SendLinkKeys, own_addresses: Callable[[], list[str]], found: Found) -> None:
    """Publish this peer in the local network, and look for others. This is a `DiscoveryMethod`."""
    while True:
        try:
            async with open_mdns(private_interfaces()) as mdns:
                await _visit_until_change(mdns, keys, own_addresses, found)
        # `RuntimeError` means that the device has no network.
        except (OSError, RuntimeError, Error) as error:
            log.warning("local peer discovery failed: %s", error)
            await asyncio.sleep(RETRY_SECONDS)


async def _visit_until_change(
    mdns: AsyncZeroconf, keys: SendLinkKeys, own_addresses: Callable[[], list[str]], found: Found
) -> None:
    """Publish this peer and look for others, until the day or this peer's addresses change."""
    daily_keys, urls = keys.rendezvous_keys(), own_addresses()
    prefixes = tuple(key[:16].hex() for key in daily_keys)
    names: set[str] = set()  # The service names that have not been resolved yet.

    def note(name: str, state_change: ServiceStateChange, **_: object) -> None:
        if (
            name.startswith(prefixes)
            and state_change is not ServiceStateChange.Removed
            and len(names) < NAMES_MAX
        ):
            names.add(name)

    async with AsyncServiceBrowser(mdns.zeroconf, SERVICE, handlers=[note]):
        if urls:
            for prefix in prefixes:
                # The name is random, so zeroconf can skip probing for conflicts.
                await mdns.async_register_service(_service(prefix, urls[0]), cooperating_responders=True)
        while (daily_keys, urls) == (keys.rendezvous_keys(), own_addresses()):
            while names:
                other = await mdns.async_get_service_info(SERVICE, names.pop(), ANSWER_MS)
                if other is not None and other.port:
                    found([peer_url("https", host, other.port) for host in other.parsed_addresses()])
            await asyncio.sleep(POLL_SECONDS)


def _service(prefix: str, own_url: str) -> AsyncServiceInfo:
    """Describe this peer's service. It uses the device's local addresses, because `own_url` may be a router's."""
    name = f"{prefix}-{secrets.token_hex(6)}"
    _, port = host_and_port(own_url)
    local_urls = LocalAddresses("https", host="", port=port, trackers=list).urls()  # The default routes.
    hosts = [host for host, _ in map(host_and_port, local_urls)]
    return AsyncServiceInfo(
        SERVICE, f"{name}.{SERVICE}", port=port, parsed_addresses=hosts, server=f"{name}.local."
    )
