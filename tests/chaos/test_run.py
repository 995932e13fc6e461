"""A run of the rig that breaks off: it says so at once, and blames nobody for what only the end of the run did."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from chaos_tests import run
from chaos_tests.faults import fault, peer_faults
from chaos_tests.history import Recorder
from chaos_tests.profiles import SMOKE
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from testkit.waiting import until


async def test_a_run_that_breaks_off_loses_no_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its users wrote on while the watchers, from whom the checkers know the log, had hung up."""

    async def breaks(
        profile: object, seed: int, cluster: TrackerCluster, swarm: object, recorder: Recorder
    ) -> list[asyncio.Task[object]]:
        operations = recorder.history.operations
        await until(lambda: sum(operation.end == "ok" for operation in operations) > 20)
        for node_id in cluster.node_ids:  # so that there are writes on their way
            cluster.links.users[node_id].forward.set(delay_seconds=0.3)
        before = len(operations)
        await until(lambda: len(operations) > before + 30)
        raise RuntimeError("the rig itself")

    monkeypatch.setattr(run, "_under_faults", breaks)
    profile = replace(SMOKE, groups=2, peers=0, files=0, client_pause_seconds=0.02)
    history, verdicts, _ = await run.run(profile, 1, tmp_path)
    found = {verdict.name: verdict for verdict in verdicts}
    assert found["the run went to its end"].result == "violated"
    assert found["acknowledged writes kept"].result == "held", found["acknowledged writes kept"].message
    assert sum(operation.end == "ok" for operation in history.operations) > 20


async def test_a_run_ends_when_the_peers_faults_do(monkeypatch: pytest.MonkeyPatch) -> None:
    async def breaks(*_: object) -> None:
        raise RuntimeError("peer-4 does not start")

    async def harmless(*_: object) -> Any:
        return SimpleNamespace(target="", detail="", bit=True)

    async def nothing(*_: object) -> list[Any]:
        return []

    monkeypatch.setattr(peer_faults, "hurt", breaks)
    monkeypatch.setattr(fault, "run", harmless)
    cluster = SimpleNamespace(restart_ended=nothing, peers_rest=None)
    swarm = SimpleNamespace(has_running_download=None, peers={}, rounds=nothing)
    recorder = SimpleNamespace(now_ns=lambda: 0)
    profile = replace(SMOKE, kinds=("kill all",), fault_pause_seconds=(0.01, 0.01))
    async with asyncio.timeout(10):
        with pytest.raises(RuntimeError, match="peer-4"):
            await run._under_faults(profile, 1, cluster, swarm, recorder)  # type: ignore[arg-type]
