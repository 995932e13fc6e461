"""The command line of the fuzzer, which `make campaign NAME=fuzz` runs."""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from itertools import count

from .run import Coverage, FuzzError, fuzz

_PROGRESS_RUNS = 25


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos_tests.fuzz", description="Fuzz the state machine.")
    parser.add_argument("--commands", type=int, default=1_000_000, help="stop after this many commands")
    parser.add_argument("--first-seed", type=int, default=0, help="the seed of the first run")
    parser.add_argument("--seed", type=int, help="replay only the run with this seed")
    options = parser.parse_args()

    coverage, started = Coverage(), time.monotonic()
    seeds = count(options.first_seed) if options.seed is None else [options.seed]
    for runs, seed in enumerate(seeds, 1):
        try:
            fuzz(seed, coverage)
        except FuzzError:
            traceback.print_exc()
            print(f'FAILED. Replay the run with: make campaign NAME=fuzz ARGS="--seed {seed}"')
            return 1
        is_done = coverage.commands >= options.commands or options.seed is not None
        if is_done or runs % _PROGRESS_RUNS == 0:
            print(
                f"seed {seed}: {coverage.commands:,} commands, {coverage.changed.total():,} changes, "
                f"{coverage.errors.total():,} rejections with {len(coverage.errors)} error codes, "
                f"{time.monotonic() - started:.0f} s ({time.process_time():.0f} s of CPU)",
                flush=True,
            )
        if is_done:
            break
    gaps = coverage.gaps() if options.seed is None else []
    print("\n".join(gaps) or "No failures.")
    return 1 if gaps else 0


if __name__ == "__main__":
    sys.exit(main())
