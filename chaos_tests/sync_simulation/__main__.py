"""The command line of the sync simulation, which `make campaign NAME=sync` runs."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from . import loop

_MEMORY_DIRECTORY: Final = Path("/dev/shm")


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m chaos_tests.sync_simulation", description="Simulate folder sync."
    )
    parser.add_argument("--seeds", type=int, default=20_000, help="the number of runs")
    parser.add_argument("--first-seed", type=int, default=0, help="the seed of the first run")
    parser.add_argument("--seed", type=int, nargs="+", help="replay only these runs, and print their traces")
    parser.add_argument("--events", type=int, default=8, help="the number of random events in a run")
    parser.add_argument("--plant", nargs="*", metavar="BUG", help="search for these planted bugs, or for all")
    parser.add_argument(
        "--month",
        type=int,
        nargs=2,
        metavar=("DAYS", "SAVES"),
        help="instead, check the history after this many working days in a month, and saves a day",
    )
    return parser.parse_args()


def main() -> int:
    options = _parse_arguments()
    if os.environ.get("PYTHONHASHSEED") != "0":  # The order of sets must be the same in every replay.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    loop.install()
    # The product must be imported after the clocks have been replaced.
    from . import campaign, month
    from .runner import Runner

    parent = _MEMORY_DIRECTORY if _MEMORY_DIRECTORY.is_dir() else None
    with TemporaryDirectory(prefix="sync-simulation-", dir=parent) as directory:
        if options.month:
            month.run(Path(directory).resolve(), *options.month)
            return 0
        runner = Runner(Path(directory).resolve(), options.events)
        if options.plant is not None:
            has_passed = campaign.find_planted_bugs(runner, options.plant)
        else:
            seeds = options.seed or range(options.first_seed, options.first_seed + options.seeds)
            has_passed = campaign.run_seeds(runner, seeds, prints_all=bool(options.seed))
    return 0 if has_passed else 1


if __name__ == "__main__":
    exit_code = main()
    sys.stdout.flush()
    os._exit(exit_code)  # A normal exit would run the cleanup code of the simulated processes.
