"""A download requests its first pieces from the peers that sent the manifest, without waiting for a swarm connection."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from peer.swarm.connections import SwarmConnections
from testkit.peers.devices import Devices


async def test_the_first_pieces_do_not_wait_for_a_connection(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A seeder that has just sent the manifest gets piece requests at once. Here its swarm connection never opens."""
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(3 << 20))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)

    monkeypatch.setattr(SwarmConnections, "open", lambda self, swarm, endpoint: None)
    async with asyncio.timeout(10):
        report = await ben.get("boats/hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
    assert [source.user for source in report.sources] == ["ada"]
