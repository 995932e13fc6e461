"""The wheel contains the five product packages and nothing else."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_the_wheel_holds_exactly_the_five_packages(tmp_path: Path) -> None:
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)],
        cwd=ROOT,
        check=True,
        capture_output=True,
        timeout=120,
    )
    (wheel,) = tmp_path.glob("trimaran-*.whl")
    names = zipfile.ZipFile(wheel).namelist()
    top_level_names = {name.partition("/")[0] for name in names}
    assert {top for top in top_level_names if not top.endswith(".dist-info")} == {
        "state_machine",
        "cluster",
        "peer",
        "trimaran",
        "trimaran_cli",
    }
    assert {"trimaran/py.typed", "trimaran_cli/menu/main.py", "cluster/client/client.py"} <= set(names)
    assert {"peer/web/static/index.html", "peer/web/static/preact.js"} <= set(names)
    assert not [name for name in names if "test" in name or name.endswith(".pyc")]
