"""Tests sync from outside, with real daemons, real file systems and seeded users: `make campaign NAME=folders`.

Each seed runs in its own user, mount, network and PID namespaces. A seed determines the users' choices, but not
the timing, on which later choices can depend.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from chaos_tests.folders.themes import ACTIONS
from testkit.processes import ROOT
from testkit.upgrades.releases import RELEASED_COMMITS, install_release

ROUNDS: Final = 10
RUN_SECONDS_MAX: Final = 600.0
_UNSHARE: Final = ("unshare", "--map-root-user", "--mount", "--net", "--pid", "--mount-proc", "--kill-child")


@dataclass(frozen=True)
class Result:
    seed: int
    has_passed: bool
    output: (
        str  # The steps. The last line has the broken check, or else the states in which the checks passed.
    )
    seconds: float

    @property
    def summary(self) -> str:
        verdict = "passed" if self.has_passed else "FAILED"
        return f"seed {self.seed} {verdict} in {self.seconds:.0f} s: {self.output.splitlines()[-1]}"


def can_run() -> bool:
    """Return whether this system has the tools, and lets this user create the namespaces."""
    has_tools = all(shutil.which(tool) for tool in ("unshare", "setpriv", "ip", "mount"))
    return has_tools and subprocess.run([*_UNSHARE, "true"], capture_output=True, check=False).returncode == 0


def play(
    seed: int,
    folder: Path,
    python: Path = Path(sys.executable),
    rounds: int = ROUNDS,
    themes: Sequence[str] = (),
    *,
    has_newcomer: bool = True,
) -> Result:
    """Run one seed in an empty folder, against the product that is installed for `python`.

    Without `themes`, the seed chooses them. At the end, a newcomer fetches the whole history.
    """
    started_at = time.monotonic()
    command = [
        sys.executable,
        "-m",
        "chaos_tests.folders.run",
        str(seed),
        str(rounds),
        str(int(has_newcomer)),
        str(python),
        str(folder),
        *themes,
    ]
    finished = subprocess.run(
        [*_UNSHARE, *command],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=RUN_SECONDS_MAX,
        check=False,
    )
    return Result(seed, finished.returncode == 0, finished.stdout, time.monotonic() - started_at)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=100, help="the number of seeds")
    parser.add_argument("--seed", type=int, help="run only this seed, and print its steps")
    parser.add_argument(
        "--rounds", type=int, default=ROUNDS, help="the number of checks between a seed's steps"
    )
    parser.add_argument(
        "--theme", action="append", default=[], choices=ACTIONS, help="use this theme; may be repeated"
    )
    parser.add_argument("--jobs", type=int, default=3, help="the number of seeds that run at once")
    parser.add_argument("--release", choices=RELEASED_COMMITS, help="test a release instead of this checkout")
    options = parser.parse_args()
    if not can_run():
        parser.error("The campaign needs Linux with user namespaces, util-linux and iproute2.")
    seeds = (
        range(options.first_seed, options.first_seed + options.seeds)
        if options.seed is None
        else [options.seed]
    )

    def play_and_print(seed: int) -> Result:
        folder = Path(tempfile.mkdtemp(prefix=f"folders-{seed}-")).resolve()
        result = play(seed, folder, python, options.rounds, options.theme)
        if result.has_passed:
            shutil.rmtree(folder, ignore_errors=True)
            print(f"{result.output if options.seed is not None else ''}{result.summary}", flush=True)
        else:
            print(f"\nseed {seed}, whose files and logs are in {folder}:\n{result.output}", flush=True)
        return result

    with tempfile.TemporaryDirectory() as installation, ThreadPoolExecutor(options.jobs) as pool:
        python = Path(sys.executable)
        if options.release:
            python = install_release(options.release, Path(installation)).python
        failures = [result for result in pool.map(play_and_print, seeds) if not result.has_passed]
    for result in failures:
        print(result.summary)
    print(f"{len(seeds) - len(failures)} of {len(seeds)} seeds passed.")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
