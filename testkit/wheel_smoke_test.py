"""Smoke-tests the installed wheel on each given Python interpreter.

    python -m testkit.wheel_smoke_test python3.11 python3.14

The wheel is built from the source distribution, so that a file missing from either is noticed. Each interpreter
gets a new virtual environment with only the declared dependencies, at the versions in `requirements.lock`. There,
every module must import and `trimaran demo` must succeed, without a warning from any process.

Unlike `testkit.wheel`, this downloads packages, so it is not part of the pytest suite.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from testkit.processes import ROOT

TIMEOUT_SECONDS = 600  # For each command.

IMPORT_ALL_MODULES = """
import importlib
from importlib.metadata import files

# These modules import an extra's dependency at the top.
NEED_EXTRAS = {"trimaran.filesystem", "peer.send_links.lan", "peer.torrent.downloader"}
for file in files("trimaran"):
    module = ".".join(file.with_suffix("").parts).removesuffix(".__init__")
    if file.suffix == ".py" and module not in NEED_EXTRAS:
        importlib.import_module(module)
"""

# Show deprecations too. The exception is a bug in early releases of Python 3.12, whose sqlite3 mistakes numbered
# placeholders such as `?1` for named ones. Python 3.14 raises an error for a real mistake of that kind.
_WARNING_FILTERS = "default::DeprecationWarning,ignore:Binding:DeprecationWarning"
# The first line of a warning, as the `warnings` module prints it.
_WARNING = re.compile(r"^.*:\d+: \w*Warning: .*$", re.MULTILINE)


class SmokeTestError(Exception):
    """A step of the test failed. The message includes the step's output."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m testkit.wheel_smoke_test", description=__doc__)
    parser.add_argument("pythons", nargs="+", metavar="PYTHON", help="the name or path of an interpreter")
    pythons = parser.parse_args().pythons
    failures = 0
    with tempfile.TemporaryDirectory() as folder:
        wheel = build_wheel(Path(folder))
        for python in pythons:
            try:
                with tempfile.TemporaryDirectory() as scratch:
                    print(f"{wheel.name} works on {smoke_test(wheel, python, Path(scratch))}.", flush=True)
            except (SmokeTestError, OSError, subprocess.TimeoutExpired) as error:
                print(f"{wheel.name} fails on {python}: {error}", file=sys.stderr)
                failures += 1
    return 1 if failures else 0


def build_wheel(folder: Path) -> Path:
    """Build the source distribution in `folder`, build the wheel from it, and return the wheel's path."""
    build: list[str | Path] = [sys.executable, "-m", "hatchling", "build", "-d", folder, "-t"]
    _run(*build, "sdist", cwd=ROOT)
    (sdist,) = folder.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        archive.extractall(folder)
    _run(*build, "wheel", cwd=folder / sdist.name.removesuffix(".tar.gz"))
    (wheel,) = folder.glob("*.whl")
    return wheel


def smoke_test(wheel: Path, python: str, folder: Path) -> str:
    """Install and run the wheel in `folder`, and return the interpreter's version. Raises `SmokeTestError`."""
    _run(python, "-m", "venv", folder / "venv", cwd=Path.cwd())
    programs = folder / "venv/bin"
    # The hashes are dropped, because pip would otherwise demand one for the wheel under test.
    pins = re.findall(r"^[a-z]\S*==[^\\]*", (ROOT / "requirements.lock").read_text(), re.MULTILINE)
    (folder / "constraints.txt").write_text("\n".join(pins))
    _run(programs / "python", "-m", "pip", "install", "--constraint", "constraints.txt", wheel, cwd=folder)
    _run(programs / "python", "-W", "error", "-c", IMPORT_ALL_MODULES, cwd=folder)

    # The demo's trackers and daemons inherit these variables, and `--keep` leaves their logs below TMPDIR.
    variables = {"TMPDIR": str(folder), "PYTHONWARNINGS": _WARNING_FILTERS}
    output = _run(programs / "trimaran", "demo", "--keep", cwd=folder, variables=variables)
    logs = [log.read_text(errors="replace") for log in folder.glob("trimaran-demo-*/**/*.log")]
    if not logs:
        raise SmokeTestError(f"the demo left no logs:\n{output}")
    if warnings := _WARNING.findall("\n".join([output, *logs])):
        raise SmokeTestError("the demo caused warnings:\n" + "\n".join(sorted(set(warnings))))
    return _run(programs / "python", "--version", cwd=folder).strip()


def _run(*command: str | Path, cwd: Path, variables: dict[str, str] | None = None) -> str:
    """Run a command without PYTHONPATH, and return its stdout and stderr. Raises `SmokeTestError` if it fails."""
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    result = subprocess.run(
        command,
        cwd=cwd,
        env=inherited | (variables or {}),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    if result.returncode:
        raise SmokeTestError(f"{command[0]} exited with code {result.returncode}:\n{result.stdout}")
    return result.stdout


if __name__ == "__main__":
    sys.exit(main())
