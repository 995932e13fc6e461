"""A download of one piece asks only the seeder that has sent the manifest."""

from __future__ import annotations

from pathlib import Path

from testkit.files import write
from testkit.peers.devices import Devices, fast


async def test_a_small_file_needs_no_control_connection(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(join_seconds=86_400))
    await ana.share(write(tmp_path, note="small") / "note")
    await ben.get("boats/note", tmp_path / "in")
    assert (tmp_path / "in/note").read_text() == "small"
    assert not any(swarm.connections or swarm.accepting for swarm in ana.internals.engine.swarms)
    (swarm,) = ben.internals.engine.swarms
    cached = ben.internals.engine.agent.cache.swarm(swarm.manifest_id)
    assert ana.peer_id in {peer.peer_id for peer in cached}, "the seeder is known during an outage"
