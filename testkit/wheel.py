"""Builds the wheel and installs it in a new virtual environment, as a user would."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from testkit.processes import ROOT


def install_wheel(folder: Path, source: Path = ROOT) -> Path:
    """Return the new environment's Python. It reuses this environment's dependencies, so nothing is downloaded."""
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder], cwd=source, check=True
    )
    venv.create(folder / "venv", symlinks=True)
    python = folder / "venv/bin/python"
    pip: list[str | Path] = [sys.executable, "-m", "pip", "--python", python]
    subprocess.run(
        [*pip, "install", "-q", "--no-deps", "--no-index", *folder.glob("*.whl")], cwd=folder, check=True
    )
    (packages,) = folder.glob("venv/lib/*/site-packages")
    (packages / "borrowed.pth").write_text(sysconfig.get_path("purelib"))
    return python
