"""Waiting downloads learn of a seeder through the tracker watch. Polling is disabled here."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from testkit.peers.devices import Devices, fast
from testkit.waiting import until
from trimaran.reports import Progress


@pytest.mark.parametrize("named_swarms_max", [16, 0], ids=["few files", "many files"])
async def test_a_get_and_a_synced_folder_learn_of_a_returning_seeder(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, named_swarms_max: int
) -> None:
    monkeypatch.setattr("state_machine.rules.devices.swarm_events.NAMED_SWARMS_MAX", named_swarms_max)
    for name in ("hull.bin", "mast.bin"):
        (tmp_path / name).write_bytes(os.urandom(100_000))
    no_polling = fast(peer_retry_seconds=3600.0, rescan_seconds=3600.0)
    ada, ben, cho = [await devices.add(user, timings=no_polling) for user in ("ada", "ben", "cho")]
    for name in ("hull.bin", "mast.bin"):
        await ada.share(tmp_path / name, "boats")
    await ada.stop()

    report = await cho.sync.add("boats", tmp_path / "followed", mode="receive-only", include=["mast.bin"])
    assert ("mast.bin", "no-peers") in [(held.name, held.code) for held in report.skipped]
    told: list[Progress] = []
    getting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there", on_progress=told.append))
    try:
        await until(lambda: any(progress.reason_code == "no-peers" for progress in told))
        await ada.start()
        await asyncio.wait_for(getting, 30)
    finally:
        getting.cancel()
        await asyncio.gather(getting, return_exceptions=True)
    await until((tmp_path / "followed/mast.bin").exists, 30)
