"""What waits for a seeder hears of it through the watch. Here nothing asks the trackers again by itself."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from peer.settings import FollowOptions
from peer.sharing.fetcher import NOBODY_RUNS
from testkit.peers.sessions import Peers, get, share
from testkit.waiting import until
from trimaran.reports import Progress


@pytest.mark.parametrize("named_swarms_max", [16, 0], ids=["few files", "many files"])
async def test_a_get_and_a_follower_hear_of_a_seeder_that_returns(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, named_swarms_max: int
) -> None:
    monkeypatch.setattr("state_machine.rules.swarm_news.NAMED_SWARMS_MAX", named_swarms_max)
    monkeypatch.setattr("peer.sharing.fetcher.RETRY_SECONDS", 3600.0)
    monkeypatch.setattr("peer.sharing.fetcher.FIND_SECONDS_MAX", 3600.0)
    peers.set_timings(rescan_seconds=3600)
    for name in ("hull.bin", "mast.bin"):
        (tmp_path / name).write_bytes(os.urandom(100_000))
    ada, ben, cho = await peers.open("ada"), await peers.open("ben"), await peers.open("cho")
    for name in ("hull.bin", "mast.bin"):
        await share(ada, tmp_path / name)
    await peers.close(ada)

    follower = (await cho.start_engine()).follower
    follower.start()
    report = await follower.follow("boats", tmp_path / "followed", FollowOptions(only=("mast.bin",)))
    assert any(NOBODY_RUNS in each.why for each in report.held_back)
    told: list[Progress] = []
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there", on_progress=told.append))
    try:
        await until(lambda: any(NOBODY_RUNS in progress.message for progress in told))
        await (await peers.open("ada")).start_engine()
        await asyncio.wait_for(getting, 30)
    finally:
        getting.cancel()
        await asyncio.gather(getting, return_exceptions=True)
    await until((tmp_path / "followed/mast.bin").exists, 30)
