"""CI cannot pass while a test is skipped for lack of a program."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testkit.processes import ROOT

NEEDS_SYSTEMD = "tests/trimaran_cli/scenarios/test_autostart.py::test_systemd_accepts_the_unit"


def test_a_skipped_test_fails_in_ci(tmp_path: Path) -> None:
    assert "--no-skips" in (ROOT / ".ci/run").read_text()
    options = f"--basetemp={tmp_path / 'tmp'} -p no:cacheprovider"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "--no-skips", NEEDS_SYSTEMD],
        cwd=ROOT,
        env=os.environ | {"PATH": str(tmp_path), "PYTEST_ADDOPTS": options},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert "This test must not be skipped" in done.stdout
