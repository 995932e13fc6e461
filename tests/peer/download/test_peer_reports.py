"""Reports about faulty peers reach the trackers, even if the download ends at once."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import Unavailable
from peer.strategy.events import Misbehavior
from testkit.peers.devices import Devices, fast
from testkit.waiting import until


async def test_a_get_reports_a_corrupt_piece_before_it_ends(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[str] = []
    plain = TrackerClient.report_peer

    async def slowly(
        self: TrackerClient, group: str, name: str, manifest_id: str, peer_id: str, fault: Any
    ) -> t.Done:
        await asyncio.sleep(0.7)  # This simulates a busy tracker.
        done = await plain(self, group, name, manifest_id, peer_id, fault)
        told.append(fault)
        return done

    monkeypatch.setattr(TrackerClient, "report_peer", slowly)
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(6 << 20))
    (tmp_path / "twin").mkdir()
    twin = tmp_path / "twin/hull.bin"
    twin.write_bytes(source.read_bytes())
    ada, ben = await devices.add("ada"), await devices.add("ben")
    cleo = await devices.add("cleo", timings=fast(shutdown_report_seconds=15))
    await ada.share(twin)
    await ben.share(source)
    monkeypatch.setattr(
        ada.internals.engine.store, "read", lambda *_: []
    )  # Ada sends buffers that she has not filled.
    async with asyncio.timeout(20):
        await cleo.get("boats/hull.bin", tmp_path / "there")
    await cleo.stop()
    assert "bad_piece" in told


async def test_a_peer_that_was_reported_as_unreachable_announces_itself_at_once(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for node in devices.trackers.nodes:  # No periodic announce may happen during the test.
        node.service.settings = msgspec.structs.replace(
            node.service.settings, announce_seconds=600.0, lease_seconds=1800.0
        )
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(1 << 20))
    ada, ben, cleo = await devices.add("ada"), await devices.add("ben"), await devices.add("cleo")
    row = await ada.share(source)
    for device, folder in ((ben, "bens"), (cleo, "cleos")):
        await device.get("boats/hull.bin", tmp_path / folder)
    me, announcer = ada.peer_id, ada.internals.engine.agent.announcer
    was_hidden, confirm = asyncio.Event(), announcer.announce_liveness
    monkeypatch.setattr(announcer, "announce_liveness", was_hidden.set)
    for other in (ben, cleo):
        await other.internals.engine.client.report_peer(
            "boats", "hull.bin", row.manifest_id, me, "unreachable"
        )

    client = ben.internals.engine.client

    async def is_named() -> bool:
        told = await client.show_swarm("boats", "hull.bin")
        return me in {peer.peer_id for peer in told.peers}

    await until(was_hidden.is_set, 20.0)
    assert not await is_named()
    confirm()
    await until(is_named, 20.0)


async def test_a_report_of_an_unreachable_peer_times_out_early(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer may be reachable again by then. A report of a corrupt piece stays true, so it has a longer timeout."""
    deadlines: dict[str, float] = {}

    async def nobody_there(
        self: TrackerClient, group: str, name: str, manifest_id: str, peer_id: str, fault: str
    ) -> t.Done:
        deadlines[fault] = self._write_deadline_seconds
        raise Unavailable("no tracker could answer")

    monkeypatch.setattr(TrackerClient, "report_peer", nobody_there)
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(16 << 20))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.limit(upload=1 << 20)
    await ada.share(source)
    getting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "bens"))
    await until(lambda: list(ben.internals.engine.drivers))
    engine = ben.internals.engine
    (driver,) = engine.drivers
    for fault in Misbehavior:
        engine.peer_discovery.report(driver, "p" * 52, fault)
    await engine.peer_discovery.finish_reports()
    getting.cancel()
    await asyncio.gather(getting, return_exceptions=True)
    assert deadlines["unreachable"] == deadlines["stalled"] <= 3.0
    assert deadlines["bad_piece"] > 10.0
