"""Finds the nodes of a cluster in the local network, by multicast DNS and DNS-SD (RFC 6762, RFC 6763).

A node's service is named by a hash of its key, so the network learns no user, group or device name. Anyone in the
network can forge a response. It therefore only selects a host in one of this device's subnets; the caller keeps the
port that it knows, and the TLS handshake checks the key.

Only private networks take part, and a packet is dropped unless it comes from the subnet of such an interface (RFC 6762,
sections 5.5 and 11). zeroconf itself would answer anyone, and store the records that they send.

zeroconf is imported on first use, because it takes long to load and most processes never need it.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from ipaddress import IPv4Address, IPv4Interface
from typing import TYPE_CHECKING, Any, Final, cast

from trimaran.network.own_addresses import HOSTS_MAX, is_in_local_subnet, private_interfaces

if TYPE_CHECKING:
    from zeroconf.asyncio import AsyncZeroconf

log = logging.getLogger("trimaran.lan")

SERVICE: Final = "_trimaran._tcp.local."
RETRY_SECONDS: Final = 60.0
ANSWER_MS: Final = 2000
_RESPONSE_FLAG: Final = 0x80  # The QR bit, in the third byte of a DNS message (RFC 1035, section 4.1.1).


class _SubnetFilter(asyncio.DatagramProtocol):
    """Passes the packets from the subnets of some interfaces on to zeroconf's protocol."""

    def __init__(
        self, inner: asyncio.DatagramProtocol, interfaces: Sequence[IPv4Interface], only_queries: bool
    ) -> None:
        self._inner = inner
        self._interfaces = interfaces
        self._only_queries = only_queries

    def datagram_received(self, data: bytes, addr: tuple[str | Any, int]) -> None:
        is_response = len(data) > 2 and bool(data[2] & _RESPONSE_FLAG)
        is_local = any(IPv4Address(addr[0]) in interface.network for interface in self._interfaces)
        if is_local and not (is_response and self._only_queries):
            self._inner.datagram_received(data, addr)


@asynccontextmanager
async def open_mdns(
    interfaces: Sequence[IPv4Interface], *, only_queries: bool = False
) -> AsyncIterator[AsyncZeroconf]:
    """Run zeroconf for the subnets of these interfaces. With `only_queries`, it stores no records.

    Raises `OSError`, `zeroconf.Error`, and `RuntimeError` if there is no interface.
    """
    from zeroconf.asyncio import AsyncZeroconf  # noqa: PLC0415

    if not interfaces:
        raise RuntimeError("this device is in no private network")
    async with AsyncZeroconf(interfaces=[str(interface.ip) for interface in interfaces]) as mdns:
        await mdns.zeroconf.async_wait_for_start()
        for reader in mdns.zeroconf.engine.readers:
            protocol = cast("asyncio.DatagramProtocol", reader.transport.get_protocol())
            reader.transport.set_protocol(_SubnetFilter(protocol, interfaces, only_queries))
        yield mdns


async def answer_queries(key_fingerprints: Collection[str], hosts: Sequence[str], port: int) -> None:
    """Answer the queries for these node keys until cancelled, without announcing anything.

    Each network learns only this node's address in that network. After an error, this logs it, pauses and returns.
    """
    from zeroconf import Error, ServiceInfo  # noqa: PLC0415

    try:
        async with AsyncExitStack() as stack:
            for interface in private_interfaces():
                if (host := str(interface.ip)) not in hosts:
                    continue
                mdns = await stack.enter_async_context(open_mdns([interface], only_queries=True))
                for name in map(_instance_name, key_fingerprints):
                    service = ServiceInfo(
                        SERVICE, f"{name}.{SERVICE}", port, parsed_addresses=[host], server=f"{name}.local."
                    )
                    mdns.zeroconf.registry.async_add(service)
                    # zeroconf would otherwise send a goodbye, perhaps into the next network.
                    stack.callback(mdns.zeroconf.registry.async_remove, service)
            await asyncio.Event().wait()
    except (OSError, RuntimeError, Error) as error:
        log.warning("this tracker cannot be discovered in the local network: %s", error)
        await asyncio.sleep(RETRY_SECONDS)


async def find_nodes(key_fingerprints: Collection[str]) -> dict[str, list[str]]:
    """Return the IPv4 addresses that are claimed for each node key. Takes up to two seconds. Errors are logged."""
    from zeroconf import DNSQuestionType, Error, IPVersion  # noqa: PLC0415

    async def find(mdns: AsyncZeroconf, key: str) -> tuple[str, list[str]]:
        # A unicast response could go to another process on this device that shares the port.
        service = await mdns.async_get_service_info(
            SERVICE, f"{_instance_name(key)}.{SERVICE}", ANSWER_MS, DNSQuestionType.QM
        )
        claimed = service.parsed_addresses(IPVersion.V4Only)[:HOSTS_MAX] if service else []
        return key, list(filter(is_in_local_subnet, claimed))

    try:
        async with open_mdns(private_interfaces()) as mdns:
            return dict(await asyncio.gather(*(find(mdns, key) for key in key_fingerprints)))
    except (OSError, RuntimeError, Error) as error:  # `RuntimeError` means that the device has no network.
        log.debug("the search in the local network failed: %s", error)
        return {}


def _instance_name(key_fingerprint: str) -> str:
    return hashlib.sha256(f"trimaran node {key_fingerprint}".encode()).hexdigest()[:32]
