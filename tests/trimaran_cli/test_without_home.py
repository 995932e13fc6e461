"""A user without a home directory, as in a container: tracker commands work, and others ask for `--home`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

UNKNOWN_USER = "import pwd; pwd.getpwuid = {}.__getitem__; from trimaran_cli.cli.main import main; main()"


def run(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", UNKNOWN_USER, *words], env={}, capture_output=True, text=True
    )


def test_client_command_asks_for_a_home() -> None:
    done = run("transfer", "list")
    assert (done.returncode, "TRIMARAN_HOME" in done.stderr) == (2, True), done.stderr


def test_a_cluster_is_created_only_by_the_first_init(tmp_path: Path) -> None:
    init = (
        "tracker",
        "init",
        "--node-id",
        "n1",
        "--http",
        "h:1",
        "--raft",
        "h:2",
        "--data-dir",
        str(tmp_path),
    )
    empty = run("tracker", "run", "--data-dir", str(tmp_path))
    assert (empty.returncode, list(tmp_path.iterdir())) == (2, [])
    assert "cluster remove" in empty.stderr
    assert "--join" in empty.stderr
    assert run(*init).returncode == 0
    ca = (tmp_path / "ca.pem").read_text()
    assert run(*init).returncode == 2
    assert (tmp_path / "ca.pem").read_text() == ca
