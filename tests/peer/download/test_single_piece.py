"""A download of one piece asks only the seeder that has sent the manifest."""

from __future__ import annotations

from pathlib import Path

import pytest

from testkit.files import write
from testkit.peers.devices import Devices


async def test_a_small_file_needs_no_control_connection(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.download.driver.JOIN_DELAY_SECONDS", 86_400)
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path, note="small") / "note")
    await ben.get("boats/note", tmp_path / "in")
    assert (tmp_path / "in/note").read_text() == "small"
    assert not any(swarm.connections or swarm.accepting for swarm in ana.internals.engine.swarms)
