"""A chaos run reports an abort promptly and without false violations, and detects a stall that trackers hide."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from chaos_tests import run
from chaos_tests.checkers import tracker_health
from chaos_tests.faults import fault, peer_faults
from chaos_tests.history import Recorder
from chaos_tests.profiles import SMOKE
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from testkit.waiting import until


@pytest.mark.long
async def test_an_aborted_run_reports_no_lost_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: clients kept writing after the watchers had stopped, so their writes appeared lost."""

    async def breaks(
        profile: object, seed: int, cluster: TrackerCluster, swarm: object, recorder: Recorder
    ) -> list[asyncio.Task[object]]:
        operations = recorder.history.operations
        await until(lambda: sum(operation.end == "ok" for operation in operations) > 20)
        # Keep some writes in flight.
        for node_id in cluster.node_ids:
            cluster.links.users[node_id].forward.set(delay_seconds=0.3)
        before = len(operations)
        await until(lambda: len(operations) > before + 30)
        raise RuntimeError("harness failure")

    monkeypatch.setattr(run, "_under_faults", breaks)
    profile = replace(SMOKE, groups=2, peers=0, files=0, client_pause_seconds=0.02)
    history, verdicts, _ = await run.run(profile, 1, tmp_path)
    found = {verdict.name: verdict for verdict in verdicts}
    assert found["the run completed"].result == "violated"
    assert found["acknowledged writes kept"].result == "held", found["acknowledged writes kept"].message
    assert sum(operation.end == "ok" for operation in history.operations) > 20


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("corrections_off", "expected"), [("give_way", "violated"), ("", "held")], ids=["off", "on"]
)
async def test_the_health_checker_fails_unless_a_tracker_with_a_frozen_disk_gives_way(
    tmp_path: Path, corrections_off: str, expected: str
) -> None:
    profile = replace(SMOKE, seconds=3, groups=1, peers=0, files=0, kinds=("freeze the leader's disk",))
    history, verdicts, _ = await run.run(profile, 1, tmp_path, corrections_off)
    found = {verdict.name: verdict.result for verdict in verdicts}
    assert [injected.had_effect for injected in history.faults] == [not corrections_off]
    assert (found["the run completed"], found[tracker_health.NAME]) == ("held", expected)


async def test_a_run_aborts_when_the_peer_fault_loop_crashes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def breaks(*_: object) -> None:
        raise RuntimeError("peer-4 does not start")

    async def harmless(*_: object) -> Any:
        return SimpleNamespace(target="", detail="", had_effect=True)

    async def nothing(*_: object) -> list[Any]:
        return []

    monkeypatch.setattr(peer_faults, "inject_faults", breaks)
    monkeypatch.setattr(fault, "run", harmless)
    cluster = SimpleNamespace(restart_exited=nothing, peer_fault_lock=None)
    swarm = SimpleNamespace(has_running_download=None, peers={}, rounds=nothing)
    recorder = SimpleNamespace(now_ns=lambda: 0)
    profile = replace(SMOKE, kinds=("kill all",), fault_pause_seconds=(0.01, 0.01))
    async with asyncio.timeout(10):
        with pytest.raises(RuntimeError, match="peer-4"):
            await run._under_faults(profile, 1, cluster, swarm, recorder)  # type: ignore[arg-type]
