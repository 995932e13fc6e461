"""Happy Eyeballs (RFC 8305, section 5) for a peer's addresses, used before opening any connection to a peer.

A peer behind NAT advertises its private address first and its relay last. From outside, connecting to the
private address would take seconds to time out, so the addresses are probed with staggered TCP connections.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final

from cluster.api.network.addresses import host_and_port
from cluster.api.network.resolver import connect_to_host

HEAD_START_SECONDS: Final = 0.3  # The delay before the next address is probed.
LAST_PROBE_SECONDS: Final = 2.0  # How long all probes may continue once the last one has started.


async def answering_first(addresses: Sequence[str]) -> list[str]:
    """Return all addresses, with the first to accept a connection moved to the front."""
    if len(addresses) < 2:
        return list(addresses)
    loop, waiting, deadline = asyncio.get_running_loop(), deque(addresses), 0.0
    probes: dict[asyncio.Task[bool], str] = {}
    try:
        while waiting or not all(probe.done() for probe in probes):
            if waiting:
                address = waiting.popleft()
                probes[asyncio.create_task(_accepts(address))] = address
                deadline = loop.time() + (HEAD_START_SECONDS if waiting else LAST_PROBE_SECONDS)
            elif loop.time() >= deadline:
                break
            running = [probe for probe in probes if not probe.done()]
            await asyncio.wait(running, timeout=deadline - loop.time(), return_when=asyncio.FIRST_COMPLETED)
            answering = [probed for probe, probed in probes.items() if probe.done() and probe.result()]
            if answering:
                return list(dict.fromkeys([*answering, *addresses]))
        return list(addresses)
    finally:
        for probe in probes:
            probe.cancel()


async def _accepts(address: str) -> bool:
    try:
        host, port = host_and_port(address)
        transport, _ = await connect_to_host(
            host, lambda ip: asyncio.get_running_loop().create_connection(asyncio.Protocol, ip, port)
        )
    except (OSError, ValueError):
        return False
    transport.close()
    return True
