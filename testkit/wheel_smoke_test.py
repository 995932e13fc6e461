"""Tests the wheel as users install it, on each given Python interpreter.

    python -m testkit.wheel_smoke_test python3.14 python3.15

The wheel is built from the source distribution, so that a file missing from either is noticed. Each interpreter gets
a new virtual environment, in which pip resolves the dependencies afresh, without the lock file. The first interpreter
gets a second environment, in which each declared dependency, including the extras, is at its lower bound.

In each environment, every module must import, `trimaran demo` must succeed, and two daemons must sync a folder in both
directions, before and after a restart. No process may emit a Python warning.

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
import tomllib
from pathlib import Path

import orjson

from testkit.network.ports import free_ports
from testkit.processes import ROOT, is_watching, kill_daemons_below, wait_until
from trimaran.home import lock_holder

TIMEOUT_SECONDS = 600  # For each command.
SYNC_SECONDS_MAX = 120  # For each edit.

IMPORT_ALL_MODULES = """
import importlib
import sys
from importlib.metadata import files

for file in files("trimaran"):
    module = ".".join(file.with_suffix("").parts).removesuffix(".__init__")
    if file.suffix == ".py" and module not in sys.argv[1:] and "windows" not in file.parts:
        importlib.import_module(module)
"""
# These modules import an extra's dependency at the top.
NEED_EXTRAS = ("trimaran.filesystem", "peer.send_links.lan")
# The first runs in an environment of its own. The others need the extra `mount`, which no environment here has.
NEVER_IMPORTED = ("peer.torrent.session", "trimaran_cli.mount.operations", "trimaran_cli.mount.session")

# Python runs this line of a `.pth` file in every process. Without it, the periodic scan would hide a broken watcher.
DISABLE_PERIODIC_SCAN = "import peer.settings as s; s.DEFAULT_TIMINGS = s.Timings(rescan_seconds=86400)\n"

_WARNING_FILTERS = "default::DeprecationWarning"  # Show deprecations too.
# The first line of a warning, as the `warnings` module prints it.
_WARNING = re.compile(r"^.*:\d+: \w*Warning: .*$", re.MULTILINE)
# The daemon works around these problems, so the files arrive although the installation is broken.
_DAEMON_PROBLEM = re.compile(r"^.*( ERROR |Traceback|is scanned every minute).*$", re.MULTILINE)


class SmokeTestError(Exception):
    """A step of the test failed. The message includes the step's output."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m testkit.wheel_smoke_test", description=__doc__)
    parser.add_argument("pythons", nargs="+", metavar="PYTHON", help="the name or path of an interpreter")
    pythons = parser.parse_args().pythons
    cases = [*((python, False) for python in pythons), (pythons[0], True)]
    failures = 0
    with tempfile.TemporaryDirectory() as folder:
        wheel = build_wheel(Path(folder))
        for python, at_lower_bounds in cases:
            description = f"{python} with the {'oldest' if at_lower_bounds else 'newest'} dependencies"
            try:
                with tempfile.TemporaryDirectory() as scratch:
                    smoke_test(wheel, python, Path(scratch), at_lower_bounds=at_lower_bounds)
            except (SmokeTestError, OSError, subprocess.TimeoutExpired) as error:
                print(f"{wheel.name} fails on {description}: {error}", file=sys.stderr)
                failures += 1
            else:
                print(f"{wheel.name} works on {description}.", flush=True)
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


def smoke_test(wheel: Path, python: str, folder: Path, *, at_lower_bounds: bool) -> None:
    """Install and run the wheel in `folder`. Raises `SmokeTestError`."""
    _run(python, "-m", "venv", folder / "venv", cwd=Path.cwd())
    programs = folder / "venv/bin"
    pins = _lower_bounds() if at_lower_bounds else []
    _run(programs / "python", "-m", "pip", "install", "--quiet", wheel, *pins, cwd=folder)
    skipped_modules = NEVER_IMPORTED if at_lower_bounds else (*NEVER_IMPORTED, *NEED_EXTRAS)
    _run(programs / "python", "-W", "error", "-c", IMPORT_ALL_MODULES, *skipped_modules, cwd=folder)
    _check_demo(programs / "trimaran", folder)

    (packages,) = folder.glob("venv/lib/python3*/site-packages")
    (packages / "disable_periodic_scan.pth").write_text(DISABLE_PERIODIC_SCAN)
    devices = folder / "devices"
    try:
        _check_sync(programs / "trimaran", devices)
    except TimeoutError as error:
        raise SmokeTestError(f"{error}\n{_read_logs(devices)}") from None
    finally:
        kill_daemons_below(devices)


def _lower_bounds() -> list[str]:
    """Return the declared dependencies and extras, each pinned to the oldest version that it allows."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    requirements = list(project["dependencies"])
    for name, extra in project["optional-dependencies"].items():
        if name != "mount":  # It needs a compiler. The tests of mounts install it.
            requirements += extra
    return [requirement.replace(">=", "==", 1) for requirement in requirements]


def _check_demo(trimaran: Path, folder: Path) -> None:
    # The demo's trackers and daemons inherit these variables, and `--keep` leaves their logs below TMPDIR.
    variables = {"TMPDIR": str(folder), "PYTHONWARNINGS": _WARNING_FILTERS}
    output = _run(trimaran, "demo", "--keep", cwd=folder, variables=variables)
    logs = "".join(map(_read_logs, folder.glob("trimaran-demo-*")))
    if not logs:
        raise SmokeTestError(f"the demo left no logs:\n{output}")
    if warnings := _WARNING.findall(f"{output}\n{logs}"):
        raise SmokeTestError("the demo caused warnings:\n" + "\n".join(sorted(set(warnings))))


def _check_sync(trimaran: Path, folder: Path) -> None:
    """Sync a folder between two daemons, as in the README, and restart both. Raises `TimeoutError` if an edit is lost."""

    def run(user: str, *words: str, invite: str = "") -> str:
        variables = {"TRIMARAN_MACHINE": user, "TRIMARAN_INVITE": invite, "PYTHONWARNINGS": _WARNING_FILTERS}
        return _run(trimaran, "--home", f"{user}-home", *words, cwd=folder, variables=variables)

    def edit_arrives(author: str, receiver: str, text: str) -> None:
        (folder / author / "work/notes/plan.txt").write_text(text)
        received = folder / receiver / "work/notes/plan.txt"
        wait_until(
            lambda: received.exists() and received.read_text() == text,
            SYNC_SECONDS_MAX,
            f"{receiver} receives {text!r}",
        )

    def edits_flow(period: str) -> None:
        # The scan that follows a start may find the first edits, but only the watcher can find the second ones.
        for number in (1, 2):
            edit_arrives("ben", "ana", f"Ben's edit {number} {period}")
            edit_arrives("ana", "ben", f"Ana's edit {number} {period}")

    (folder / "ana/work/notes").mkdir(parents=True)
    (folder / "ana/work/notes/plan.txt").write_text("the first plan")
    run("ana", "start", "--name", "ana", "--base-port", str(free_ports(1)[0]))
    run("ana", "group", "create", "crew")
    run("ana", "sync", "add", "crew/work", "ana/work", "--yes")
    invite = orjson.loads(run("ana", "invite", "create", "crew", "--json", "--quiet"))["link"]
    run("ben", "join", "--name", "ben", invite=invite)
    # Ben's directory does not exist yet, so his watches have to be replaced when it appears. Its parent is
    # quiet, because any event there would wake a watcher that hangs.
    (folder / "ben").mkdir()
    run("ben", "sync", "add", "crew/work", "ben/work", "--yes")
    wait_until((folder / "ben/work/notes/plan.txt").exists, SYNC_SECONDS_MAX, "ben receives the folder")
    daemon = lock_holder(folder / "ben-home")
    assert daemon is not None
    wait_until(
        lambda: is_watching(daemon.pid, folder / "ben/work/notes"), SYNC_SECONDS_MAX, "ben watches the folder"
    )
    edits_flow("before the restart")
    for user in ("ben", "ana"):
        run(user, "stop")
    for user in ("ana", "ben"):
        run(user, "start")
    edits_flow("after the restart")
    for user in ("ben", "ana"):
        run(user, "stop")
        # A daemon that `stop` had to kill leaves its database's write-ahead log behind.
        if (folder / f"{user}-home/state.db-wal").exists():
            raise SmokeTestError(f"the daemon of {user} did not stop cleanly:\n{_read_logs(folder)}")
    logs = _read_logs(folder)
    if _WARNING.search(logs) or _DAEMON_PROBLEM.search(logs):
        raise SmokeTestError(f"the daemons logged problems:\n{logs}")


def _read_logs(folder: Path) -> str:
    contents = [log.read_bytes() for log in sorted(folder.glob("**/*.log"))]
    # The segments of the Raft log have the same suffix, but are binary.
    return "\n".join(content.decode(errors="replace") for content in contents if b"\0" not in content)


def _run(*command: str | Path, cwd: Path, variables: dict[str, str] | None = None) -> str:
    """Run a command without PYTHONPATH, and return its stdout and stderr. Raises `SmokeTestError` if it fails."""
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    result = subprocess.run(
        command,
        cwd=cwd,
        env=inherited | (variables or {}),
        stdin=subprocess.DEVNULL,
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
