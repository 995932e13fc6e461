"""Peers that accept no incoming connections are reached through a tracker that relays them."""

from __future__ import annotations

import asyncio
from pathlib import Path

from testkit.files import random_file
from testkit.network.forgetful_proxy import forgetful_proxy
from testkit.network.ports import free_ports
from testkit.peers.devices import Device
from testkit.peers.tls_devices import TlsDevices
from testkit.waiting import eventually, until


async def add_unreachable(cluster: TlsDevices, user: str) -> Device:
    """Add a member whose announced address is unreachable, as behind a NAT."""
    return await cluster.add(user, advertise=(f"https://127.0.0.1:{free_ports(1)[0]}",))


async def test_a_relayed_download_survives_the_loss_of_the_quorum(
    tls_devices: TlsDevices, tmp_path: Path
) -> None:
    source = random_file(tmp_path / "hull.bin", 12 << 20)
    ada, ben = await add_unreachable(tls_devices, "ada"), await add_unreachable(tls_devices, "ben")
    await ada.share(source)
    await ada.limit(upload=200_000)
    relay = ada.internals.engine.agent.relay
    getting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there"))
    await ada.until_transfers(lambda rows: rows[0].uploaded_bytes)
    assert (await ada.status()).reachable

    for node in sorted(tls_devices.trackers.nodes.values(), key=lambda node: node.url != relay.url)[:2]:
        node.kill()
    await ada.limit(upload=0)
    assert [source.path for source in (await getting).sources] == ["relayed"]
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_a_download_leaves_the_relay_when_an_address_begins_to_work(
    tls_devices: TlsDevices, tmp_path: Path
) -> None:
    async with forgetful_proxy() as port_mapping:
        ada, ben = await tls_devices.add("ada", advertise=(port_mapping.url,)), await tls_devices.add("ben")
        port_mapping.target = f"https://{ben.address}"  # The address leads to another peer at first.
        await ada.share(random_file(tmp_path / "hull.bin", 32 << 20))
        await ada.limit(upload=1 << 20)
        getting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there"))
        await eventually(
            ben.status,
            lambda status: [(peer.user, peer.path) for peer in status.peers] == [("ada", "relayed")],
        )
        port_mapping.target = f"https://{ada.address}"
        await until(lambda: {path for _, path in ben.internals.engine.dialer.open_paths()} == {"direct"})
        await ada.limit(upload=0)
        assert [source.path for source in (await getting).sources] == ["direct"]
