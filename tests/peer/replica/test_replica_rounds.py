"""A replica's periodic check: when the next one is due, and what the replica reports when one fails."""

from __future__ import annotations

from pathlib import Path

from cluster.client.client import TrackerClient
from peer.home.saved_login import load_login
from testkit.peers.devices import running_devices
from testkit.peers.replicas import Crew
from testkit.tls import ca_file


async def test_the_replica_of_an_empty_group_learns_how_often_it_must_check(tmp_path: Path) -> None:
    async with running_devices(tmp_path, nodes=1, silence_seconds=1.0) as devices:
        ana = await devices.add("ana")
        await ana.replicas.add("boats", tmp_path / "replica")
        patience_seconds = devices.trackers[0].service.copy_counter("boats").claim_timeout_ms / 1000
        assert await ana.internals.engine.replicas.by_group["boats"].run_round() < patience_seconds


async def test_a_replica_whose_session_has_ended_says_how_to_log_in(crew: Crew) -> None:
    ana = crew["ana"]
    await crew.add_replica("ana")
    async with TrackerClient([crew.trackers[0].url], ca=ca_file(), login=load_login(ana.home)) as trackers:
        await trackers.log_out()
    assert "trimaran login ana" in (await crew.until_reason("ana", "login-ended")).reason
