"""Runs many seeds, and prints the results."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Sequence
from typing import Final

from .bugs import BUGS
from .runner import Runner

_PROGRESS_SEEDS: Final = 100
_SEEDS_PER_BUG_MAX: Final = 300


def run_seeds(runner: Runner, seeds: Sequence[int], *, prints_all: bool) -> bool:
    """Print the trace of each failing run, or of every run. Return whether all have passed."""
    counts: Counter[str] = Counter()
    failed_seeds = []
    for runs, result in enumerate(runner.run(seeds), 1):
        seed = result.seed
        counts.update(result.counts)
        if result.violation:
            failed_seeds.append(seed)
            print(f"{result.trace}\nSeed {seed} failed: {result.violation}\n", flush=True)
        elif prints_all:
            print(f"{result.trace}\nSeed {seed} passed.\n", flush=True)
        if runs % _PROGRESS_SEEDS == 0 or runs == len(seeds):
            cpu_seconds = sum(os.times()[:4])
            print(
                f"{runs:,} seeds in {cpu_seconds:.0f} s of CPU: {dict(sorted(counts.items()))}\n", flush=True
            )
    if failed_seeds:
        print(f'FAILED: {failed_seeds}. Replay a run with: make campaign NAME=sync ARGS="--seed SEED"')
    else:
        print("No failures.")
    return not failed_seeds


def find_planted_bugs(runner: Runner, names: Sequence[str]) -> bool:
    """Return whether each bug has a seed that fails the expected check with the bug, and passes without it."""
    for name in names or BUGS:
        bug = BUGS[name]
        for seed in range(bug.first_seed, bug.first_seed + _SEEDS_PER_BUG_MAX):
            violation = next(runner.run([seed], bug.plant)).violation
            if violation.startswith(bug.rule) and not next(runner.run([seed])).violation:
                print(f"Seed {seed} found {name}: {violation}", flush=True)
                break
        else:
            print(f"FAILED: no seed found {name}.")
            return False
    return True
