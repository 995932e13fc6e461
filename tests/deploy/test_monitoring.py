"""The Prometheus metrics of a real tracker node, and the alerts and dashboard that use them."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from prometheus_client.parser import text_string_to_metric_families

from testkit.trackers.processes import Trackers
from testkit.waiting import until
from trimaran import __version__

ROOT = Path(__file__).parents[2]
ALERTS = ROOT / "deploy" / "prometheus" / "alerts.yml"
DASHBOARD = ROOT / "deploy" / "grafana" / "dashboard.json"
NAME = re.compile(r"\b(?:trimaran|process)_[a-z_]+")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def metrics(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[str]:
    """The metrics text of a node on which a snapshot has been confirmed."""
    trackers = Trackers(tmp_path_factory.mktemp("trackers"), 1)
    try:
        trackers.nodes["n1"].start({"TRIMARAN_SERVICE_PRUNE_SECONDS": "0.5"})  # Pruning computes a digest.
        await trackers.start()
        client = trackers.client(operator=True)

        async def has_an_operator() -> bool:
            return bool((await client.list_operators()).operators)

        await until(has_an_operator, what="the first operator is listed")

        async def has_a_digest() -> bool:
            return bool((await client.status()).state_digest)

        await until(has_a_digest, 20, "the state has a digest")
        await client.confirm_snapshot()
        yield await client.metrics()
    finally:
        await trackers.close()


def promtool(*arguments: str | Path, stdin: str = "") -> str:
    """Run promtool, assert that it succeeds, and return its output."""
    program = shutil.which("promtool")
    if program is None:
        pytest.skip("promtool is not installed here (Debian: prometheus)")
    done = subprocess.run(
        [program, *arguments], input=stdin, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_node_exports_health_metrics(metrics: str) -> None:
    found = {
        (sample.name, *sorted(sample.labels.values())): sample.value
        for family in text_string_to_metric_families(metrics)
        for sample in family.samples
    }
    now, day = time.time(), 86_400
    assert found["trimaran_node_reachable", "n1"] == 1
    assert found["trimaran_failure_tolerance",] == 0
    assert found["trimaran_log_write_seconds_count",] > 0
    assert 0 < found["trimaran_disk_free_bytes",] < found["trimaran_disk_size_bytes",]
    assert found["trimaran_log_size_bytes",] > 100
    assert found["trimaran_certificate_expiry_timestamp_seconds", "node"] > now + 300 * day
    assert found["trimaran_certificate_expiry_timestamp_seconds", "ca"] > now + 7000 * day
    assert found["trimaran_operator_expiry_timestamp_seconds", "operator"] > now + 1800 * day
    assert now - 60 < found["trimaran_snapshot_saved_timestamp_seconds",] <= now + 1
    assert found["trimaran_clock_ahead_seconds",] == 0
    assert [name[1] for name in found if name[0] == "trimaran_build_info"] == [__version__]
    if sys.platform == "linux":
        assert found["process_resident_memory_bytes",] > 10_000_000
        assert 5 < found["process_open_fds",] < found["process_max_fds",]


def test_metrics_follow_prometheus_conventions(metrics: str) -> None:
    assert promtool("check", "metrics", stdin=metrics) == ""


def test_alerts_and_dashboard_use_metrics_that_exist(metrics: str) -> None:
    families = {family.name: family.type for family in text_string_to_metric_families(metrics)}
    existing = set(families)
    existing |= {f"{name}_total" for name, kind in families.items() if kind == "counter"}
    existing |= {f"{name}_bucket" for name, kind in families.items() if kind == "histogram"}
    dashboard = json.loads(DASHBOARD.read_text())
    expressions = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    expressions += [
        variable["query"]["query"]
        for variable in dashboard["templating"]["list"]
        if variable["type"] == "query"
    ]
    for text in (*expressions, ALERTS.read_text()):
        assert set(NAME.findall(text)) <= existing


def test_alerts_fire_when_expected() -> None:
    promtool("test", "rules", ROOT / "tests" / "deploy" / "alerts.test.yml")


def test_every_alert_is_tested_and_documented() -> None:
    alerts = re.findall(r"- alert: (\w+)", ALERTS.read_text())
    tested = (ROOT / "tests" / "deploy" / "alerts.test.yml").read_text()
    explained = (ROOT / "docs" / "guides" / "monitoring.md").read_text()
    assert re.findall(r"^\| `(\w+)` \|", explained, re.MULTILINE) == alerts
    assert {name for name in alerts if f"alertname: {name}\n" in tested} == set(alerts)


def test_dashboard_queries_are_valid_promql(tmp_path: Path) -> None:
    """promtool only checks rule files, so each query is wrapped in a recording rule."""
    dashboard = json.loads(DASHBOARD.read_text())
    expressions = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    rules = [{"record": f"panel:{number}", "expr": text} for number, text in enumerate(expressions)]
    file = tmp_path / "rules.yml"  # JSON is valid YAML.
    file.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    promtool("check", "rules", file)
