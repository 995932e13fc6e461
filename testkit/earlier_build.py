"""Earlier builds, taken from the history of the repository. Tests and chaos runs upgrade clusters from them."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from testkit.processes import ROOT

# The last build of each log level. Level 4 has none: it came together with level 5.
LAST_OF_LEVEL = {1: "759750a", 2: "2a019e3", 3: "f431a65", 5: "e751b72"}
MISSING = f"git is missing, or the history of the repository does not reach back to {LAST_OF_LEVEL[1]}"


def unpack(tree: Path, level: int = 1) -> dict[str, str] | None:
    """Write a build to a new folder. Return the variables with which Python runs it; None without git or the history."""
    if shutil.which("git") is None:
        return None
    archive = subprocess.run(
        ["git", "archive", LAST_OF_LEVEL[level]], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        return None
    tree.mkdir()
    subprocess.run(["tar", "-x", "-C", str(tree)], input=archive.stdout, check=True)
    return {"PYTHONPATH": str(tree), "PYTHONSAFEPATH": "1"}
