"""CI cannot pass without the tests that need an earlier build."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testkit import earlier_build
from testkit.processes import ROOT


@pytest.mark.parametrize("without_history", ["PATH", "GIT_DIR"], ids=["no git", "no history"])
def test_a_skipped_rolling_upgrade_fails_in_ci(without_history: str, tmp_path: Path) -> None:
    assert "--no-skips" in (ROOT / ".ci/run").read_text()
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "--no-skips", "tests/blackbox/trackers/test_upgrade.py"],
        cwd=ROOT,
        env=os.environ
        | {
            without_history: str(tmp_path),
            "PYTEST_ADDOPTS": f"--basetemp={tmp_path / 'tmp'} -p no:cacheprovider",
        },
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert f"This test must not be skipped: {earlier_build.MISSING}" in done.stdout
