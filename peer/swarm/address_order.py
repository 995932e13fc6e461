"""The order in which to try the addresses of a peer. `client.py` and `connections.py` ask for it before they connect.

A peer behind a router names its private address first, and its relay last. From outside, the private address never
answers, and waiting for it would take seconds. So the addresses are probed by TCP, each a little after the one before
(as in RFC 8305, section 5).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from cluster.api.network.addresses import host_and_port

HEAD_START_SECONDS: Final = 0.3  # of an address over the next one


async def answering_first(addresses: Sequence[str], *, is_encrypted: bool) -> list[str]:
    """Return all addresses: first the one that accepts a connection first, then the others in their order."""
    if len(addresses) < 2:
        return list(addresses)
    probes: dict[asyncio.Task[bool], str] = {}
    try:
        for address in addresses:
            probes[asyncio.create_task(_accepts(address, is_encrypted))] = address
            running = [probe for probe in probes if not probe.done()]
            await asyncio.wait(running, timeout=HEAD_START_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            if answering := [each for probe, each in probes.items() if probe.done() and probe.result()]:
                return list(dict.fromkeys([*answering, *addresses]))
        return list(addresses)
    finally:
        for probe in probes:
            probe.cancel()


async def _accepts(address: str, is_encrypted: bool) -> bool:
    try:
        host, port = host_and_port(address, is_encrypted=is_encrypted)
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, host, port)
    except (OSError, ValueError):
        return False
    transport.close()
    return True
