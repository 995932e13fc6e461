"""A member cannot use up a peer's file descriptors through the connections that the peer opens."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

import pytest

from peer.swarm.dialer import Endpoint
from testkit.peers.devices import Device, Devices
from testkit.waiting import until


async def test_finished_downloads_keep_a_limited_number_of_connections(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A peer that never reports a complete download would otherwise keep one connection per file."""
    monkeypatch.setattr("peer.swarm.connections.OUTGOING_CONNECTIONS_MAX", 3)
    ada, mal, ben = await devices.add("ada"), await devices.add("mal"), await devices.add("ben")

    def connected_users() -> list[str]:
        swarms = ben.internals.engine.swarms
        return sorted(connection.user for swarm in swarms for connection in swarm.connections.values())

    def is_connected(publisher: Device) -> bool:
        """Return whether the latest swarm has a connection. A finished download does not repeat a slow attempt."""
        engine = ben.internals.engine
        *_, swarm = engine.swarms
        if not swarm.connections:
            engine.connections.open(swarm, Endpoint(publisher.peer_id, (f"https://{publisher.address}",)))
        return bool(swarm.connections)

    for number, publisher in enumerate([ada, mal, mal, mal, mal, mal]):
        source = tmp_path / f"{number}.bin"
        source.write_bytes(os.urandom(1000))
        await publisher.share(source, "boats")
        await ben.get(f"boats/{source.name}", tmp_path / "got")
        await until(partial(is_connected, publisher))
    await until(lambda: connected_users() == ["ada", "mal", "mal"])
