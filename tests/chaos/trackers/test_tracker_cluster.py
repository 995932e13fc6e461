"""How the chaos cluster classifies the start of a tracker that must reject its corrupt data."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from chaos_tests.history import Recorder
from chaos_tests.trackers import tracker_cluster
from cluster.node.config import parse_config
from testkit.processes import Process
from testkit.trackers.processes import Tracker

REJECTS = "import time; time.sleep(0.5); print('It is damaged, so it must not start.'); raise SystemExit(1)"
SERVES = "import time; time.sleep(60)"
CRASHES = "raise SystemExit(3)"


class StubCluster(tracker_cluster.TrackerCluster):
    """A cluster whose nodes run a stub program, and whose `start` returns immediately."""

    program = ""

    async def start(self, node_id: str, environment: Mapping[str, str] | None = None) -> None:
        node = self.nodes[node_id]
        node.process = Process([sys.executable, "-c", self.program], node.log)


@pytest.mark.parametrize(
    ("program", "wrong"), [(REJECTS, ""), (SERVES, "it serves"), (CRASHES, "it exited with 3")]
)
async def test_a_late_startup_rejection_is_recognized(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str, wrong: str
) -> None:
    monkeypatch.setattr(tracker_cluster, "REJECTED_SECONDS_MAX", 0.3 if program == SERVES else 10.0)
    cluster = StubCluster(tmp_path, Recorder(None, 1), 1, 1)
    cluster.program = program
    flags = {"node_id": "n1", "http": "127.0.0.1:1", "raft": "127.0.0.1:2"}
    cluster.nodes["n1"] = Tracker(parse_config(tmp_path / "n1", flags=flags, environment={}))
    try:
        did = await cluster.start_rejected("n1")
        assert did.startswith(wrong) and bool(did) == bool(wrong)
    finally:
        await cluster.kill("n1")
