"""Peers that accept no incoming connections are reached through a tracker that relays them."""

from __future__ import annotations

import asyncio
from pathlib import Path
from urllib.parse import urlsplit

from testkit.files import random_file
from testkit.network.ports import free_ports
from testkit.peers.devices import Device, fast
from testkit.peers.tls_devices import TlsDevices
from testkit.waiting import until


async def add_unreachable(cluster: TlsDevices, user: str) -> Device:
    """Add a member whose announced address is unreachable, as behind a NAT."""
    timings = fast(reachability_check_seconds=0.05, reachability_retry_seconds=0.5)
    return await cluster.add(user, advertise=(f"https://127.0.0.1:{free_ports(1)[0]}",), timings=timings)


async def test_a_file_is_relayed_until_a_direct_connection_works(
    tls_devices: TlsDevices, tmp_path: Path
) -> None:
    source = random_file(tmp_path / "hull.bin", 24 << 20)
    ada, ben = await add_unreachable(tls_devices, "ada"), await add_unreachable(tls_devices, "ben")
    await ada.share(source)
    announcer, server = ada.internals.engine.agent.announcer, ada.internals.engine.server
    await until(lambda: announcer.relayed_addresses)
    first = announcer.relayed_addresses[0]
    status = await ada.status()
    assert status.reachable
    assert first in status.reachability

    # The relay dies in the middle of the download, and another tracker takes its place.
    (relay,) = (node for node in tls_devices.trackers.nodes.values() if node.url == first)
    getting = asyncio.create_task(
        ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=8 << 20)
    )
    await ada.until_transfers(lambda rows: rows[0].uploaded_bytes)
    relay.kill()
    await getting
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
    assert announcer.relayed_addresses[0] != first

    # Direct connections work now, so the relay is released.
    announcer.own_addresses = [f"https://{ada.address}"]
    await until(lambda: not announcer.relayed_addresses)
    status = await ada.status()
    assert status.reachable
    assert ada.address in status.reachability
    await until(
        lambda: not any(_is_relayed(connection.transport, first) for connection in server.http.connections)
    )


def _is_relayed(transport: asyncio.Transport | None, relay: str) -> bool:
    return transport is not None and transport.get_extra_info("peername")[1] == urlsplit(relay).port
