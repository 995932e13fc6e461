"""`Lan`: the local network as a meeting place, by multicast DNS (RFC 6762, RFC 6763). `--lan` switches it on.

`peer_search.py` visits it. The network learns this peer's address, that it runs Trimaran, and the
meeting place of the day (`keys.py`). This module needs the extra `lan`.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable
from typing import Final

from zeroconf import Error, ServiceStateChange
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from cluster.api.network.addresses import host_and_port
from peer.tracker.local_addresses import LocalAddresses, url_of
from peer.trackerless.keys import FileLinkKeys
from peer.trackerless.meeting import Found

log = logging.getLogger("trimaran.peer.lan")

SERVICE: Final = "_trimaran._tcp.local."
LOOK_SECONDS: Final = 0.5
RETRY_SECONDS: Final = 10.0
ANSWER_MS: Final = 1000
NAMES_MAX: Final = 256


class Lan:
    """Implements `MeetingPlace`."""

    async def visit(self, keys: FileLinkKeys, own_addresses: Callable[[], list[str]], found: Found) -> None:
        while True:
            try:
                async with AsyncZeroconf() as mdns:
                    await _visit_until_change(mdns, keys, own_addresses, found)
            except (OSError, RuntimeError, Error) as error:  # RuntimeError: the machine has no network
                log.warning("peers cannot be looked for in the local network: %s", error)
                await asyncio.sleep(RETRY_SECONDS)


async def _visit_until_change(
    mdns: AsyncZeroconf, keys: FileLinkKeys, own_addresses: Callable[[], list[str]], found: Found
) -> None:
    """Publish this peer and look for others, until the day or this peer's addresses change."""
    places, urls = keys.meeting_places(), own_addresses()
    prefixes = tuple(place[:16].hex() for place in places)
    names: set[str] = set()  # of peers whose addresses were not asked for yet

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
                # The name is random, so zeroconf need not first ask whether it is taken.
                await mdns.async_register_service(_service(prefix, urls[0]), cooperating_responders=True)
        while (places, urls) == (keys.meeting_places(), own_addresses()):
            while names:
                other = await mdns.async_get_service_info(SERVICE, names.pop(), ANSWER_MS)
                if other is not None and other.port:
                    found([url_of("https", host, other.port) for host in other.parsed_addresses()])
            await asyncio.sleep(LOOK_SECONDS)


def _service(prefix: str, own_url: str) -> AsyncServiceInfo:
    """Describe this peer with the machine's own addresses, because `own_url` may be that of a router."""
    name = f"{prefix}-{secrets.token_hex(6)}"
    _, port = host_and_port(own_url)
    hosts = [host for host, _ in map(host_and_port, LocalAddresses("https", "", port, list).urls())]
    return AsyncServiceInfo(
        SERVICE, f"{name}.{SERVICE}", port=port, parsed_addresses=hosts, server=f"{name}.local."
    )
