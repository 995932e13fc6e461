"""All clocks jump far ahead, and are then corrected."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

from nodes import IDS, Nodes

from cluster.node.certificates.renewal import renew_if_due
from cluster.node.config import load_config


def test_certificates_renewed_under_a_wrong_clock_work_after_its_correction(tmp_path: Path) -> None:
    nodes = Nodes.create(tmp_path / "trackers")
    for node_id in IDS:
        config = load_config(nodes.folder(node_id), environment={})
        assert renew_if_due(config, datetime.now(UTC) + timedelta(days=400))
    try:
        nodes.start(*IDS)
        nodes.wait_for_quorum(*IDS)
        nodes.person("ana")
    finally:
        nodes.kill(*nodes.running)
