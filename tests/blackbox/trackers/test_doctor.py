"""`tracker doctor` diagnoses a node, and suggests fixes."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
from rig import COMMAND, Process, run, wait_for

from testkit.network.ports import free_ports

pytestmark = pytest.mark.slow


def test_doctor_finds_problems_and_suggests_fixes(tmp_path: Path) -> None:
    http, raft = free_ports(2)
    folder, environment = tmp_path / "n1", {"TRIMARAN_HOME": str(tmp_path / "home")}
    addresses = ["--http", f"127.0.0.1:{http}", "--raft", f"127.0.0.1:{raft}"]
    init = ["tracker", "init", "--node-id", "n1", "--data-dir", str(folder), *addresses]
    assert run(*init, environment=environment).code == 0
    before = {path: path.stat().st_mtime_ns for path in folder.rglob("*") if path.is_file()}

    def doctor() -> tuple[int, dict[str, Any]]:
        done = run("tracker", "doctor", str(folder), environment=environment)
        return done.code, {check["name"]: check for check in done.json["checks"]}

    code, found = doctor()
    assert (code, found["nodes"]["state"]) == (2, "broken"), "the node does not run"
    assert {path: path.stat().st_mtime_ns for path in folder.rglob("*") if path.is_file()} == before

    node = Process(["tracker", "run", "--data-dir", str(folder)], environment)
    try:
        wait_for(lambda: "certificate: operator operator" in doctor()[1], "the node's first operator")
        code, found = doctor()
        assert code == 1, found
        assert found["nodes"]["state"] == "soon", "one node alone may not fail"
        assert found["last snapshot"]["hint"].endswith("trimaran cluster snapshot FILE")
        good = ["clocks", "keys", "addresses", "equal data", "certificate: CA", "certificate: this node"]
        assert {name: found[name]["state"] for name in good} == dict.fromkeys(good, "fine")

        save = [COMMAND, "cluster", "snapshot", str(tmp_path / "s")]
        full = subprocess.run(
            ["sh", "-c", 'ulimit -f 0; "$@"', "sh", *save], env=os.environ | environment, capture_output=True
        )
        assert full.returncode != 0
        assert doctor()[1]["last snapshot"]["state"] == "soon", (
            "a snapshot that was not written does not count"
        )

        saved = run("cluster", "snapshot", str(tmp_path / "s"), environment=environment)
        assert saved.code == 0, saved
        (folder / "tls" / "node.key").chmod(0o644)
        code, found = doctor()
        assert (code, found["keys"]["state"], found["last snapshot"]["state"]) == (2, "broken", "fine")
        assert found["keys"]["hint"].startswith("chmod 600")
    finally:
        assert node.stop() == 0
