"""Finds the nodes of a cluster in the local network, by multicast DNS and DNS-SD (RFC 6762, RFC 6763).

A node's service is named by a hash of its key, so the network learns no user, group or device name. Anyone in the
network can forge a response. It therefore only selects a host in one of this device's subnets; the caller keeps the
port that it knows, and the TLS handshake checks the key.

zeroconf is imported on first use, because it takes long to load and most processes never need it.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Collection, Sequence
from typing import Final

from cluster.api.network.own_addresses import HOSTS_MAX, is_in_local_subnet

log = logging.getLogger("trimaran.lan")

SERVICE: Final = "_trimaran._tcp.local."
RETRY_SECONDS: Final = 60.0
ANSWER_MS: Final = 2000


async def answer_queries(key_fingerprints: Collection[str], hosts: Sequence[str], port: int) -> None:
    """Answer the queries for these node keys until cancelled, without announcing anything.

    After an error, this logs it, pauses and returns.
    """
    from zeroconf import Error, ServiceInfo  # noqa: PLC0415
    from zeroconf.asyncio import AsyncZeroconf  # noqa: PLC0415

    try:
        async with AsyncZeroconf(interfaces=list(hosts)) as mdns:
            for name in map(_instance_name, key_fingerprints):
                service = ServiceInfo(
                    SERVICE, f"{name}.{SERVICE}", port, parsed_addresses=list(hosts), server=f"{name}.local."
                )
                mdns.zeroconf.registry.async_add(service)
            try:
                await asyncio.Event().wait()
            finally:
                # zeroconf would otherwise send a goodbye, perhaps into the next network.
                mdns.zeroconf.registry.async_remove(mdns.zeroconf.registry.async_get_service_infos())
    except (OSError, RuntimeError, Error) as error:
        log.warning("this tracker cannot be discovered in the local network: %s", error)
        await asyncio.sleep(RETRY_SECONDS)


async def find_nodes(key_fingerprints: Collection[str]) -> dict[str, list[str]]:
    """Return the IPv4 addresses that are claimed for each node key. Takes up to two seconds. Errors are logged."""
    from zeroconf import DNSQuestionType, Error, IPVersion  # noqa: PLC0415
    from zeroconf.asyncio import AsyncZeroconf  # noqa: PLC0415

    async def find(mdns: AsyncZeroconf, key: str) -> tuple[str, list[str]]:
        # A unicast response could go to another process on this device that shares the port.
        service = await mdns.async_get_service_info(
            SERVICE, f"{_instance_name(key)}.{SERVICE}", ANSWER_MS, DNSQuestionType.QM
        )
        claimed = service.parsed_addresses(IPVersion.V4Only)[:HOSTS_MAX] if service else []
        return key, list(filter(is_in_local_subnet, claimed))

    try:
        async with AsyncZeroconf() as mdns:
            return dict(await asyncio.gather(*(find(mdns, key) for key in key_fingerprints)))
    except (OSError, RuntimeError, Error) as error:  # `RuntimeError` means that the device has no network.
        log.debug("the search in the local network failed: %s", error)
        return {}


def _instance_name(key_fingerprint: str) -> str:
    return hashlib.sha256(f"trimaran node {key_fingerprint}".encode()).hexdigest()[:32]
