"""The last release, taken from the history of the repository. Tests and chaos runs upgrade clusters from it."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from testkit.processes import ROOT

EARLIER = "759750a"  # the last build that did not know of log levels
MISSING = f"git is missing, or the history of the repository does not reach back to {EARLIER}"


def unpack(tree: Path) -> dict[str, str] | None:
    """Write that build to a new folder. Return the variables with which Python runs it; None without git or the history."""
    if shutil.which("git") is None:
        return None
    archive = subprocess.run(["git", "archive", EARLIER], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        return None
    tree.mkdir()
    subprocess.run(["tar", "-x", "-C", str(tree)], input=archive.stdout, check=True)
    return {"PYTHONPATH": str(tree), "PYTHONSAFEPATH": "1"}
