"""The command line of the sync simulation, which `make campaign NAME=sync` runs."""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from collections import Counter

from .world import World

_PROGRESS_SEEDS = 2_000


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos_tests.sync_simulation", description="Simulate folder sync."
    )
    parser.add_argument("--seeds", type=int, default=100_000, help="the number of runs")
    parser.add_argument("--first-seed", type=int, default=0, help="the seed of the first run")
    parser.add_argument("--seed", type=int, help="replay only the run with this seed, and print its events")
    options = parser.parse_args()

    is_replay = options.seed is not None
    seeds = [options.seed] if is_replay else range(options.first_seed, options.first_seed + options.seeds)
    counts: Counter[str] = Counter()
    failed_seeds = []
    for runs, seed in enumerate(seeds, 1):
        world = World(seed, is_verbose=is_replay)
        try:
            world.run()
        except Exception as error:
            # Failures are rare and a full run is long, so one run collects all of them.
            failed_seeds.append(seed)
            print(f"Seed {seed} failed: {error!r}", flush=True)
            if is_replay:
                traceback.print_exc()
        counts += world.counts
        if runs % _PROGRESS_SEEDS == 0 or runs == len(seeds):
            print(
                f"{runs:,} seeds in {time.process_time():.0f} s of CPU: {dict(sorted(counts.items()))}",
                flush=True,
            )
    if failed_seeds:
        print(f'FAILED: {failed_seeds}. Replay a run with: make campaign NAME=sync ARGS="--seed SEED"')
        return 1
    print("No failures.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
