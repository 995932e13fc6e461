"""Run deterministic simulations of a Raft cluster under faults.

    python -m chaos_tests.simulation --seeds 1000      # run seeds 0 to 999
    python -m chaos_tests.simulation --seed 13         # replay one seed

The seed determines everything that happens in a run.
"""

from __future__ import annotations

import argparse
import logging
import random
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor

from chaos_tests.simulation import scenarios
from chaos_tests.simulation.cluster import final_checks
from chaos_tests.simulation.cluster.health import HealthCheck
from chaos_tests.simulation.cluster.world import World
from chaos_tests.simulation.corrections import WITHOUT, Corrections
from chaos_tests.simulation.result import Result, ViolationError
from cluster.raft.running_processes import DUPLICATE_SECONDS

SETTLE_SECONDS = 20.0
# Two copies of a node that have taken turns count as clones for a while.
_SETTLE_SECONDS_BY_KIND = dict.fromkeys(("laptops", "backups"), SETTLE_SECONDS + DUPLICATE_SECONDS)
# Without a handler, the simulated nodes' warnings about the injected faults would go to standard error.
_DISCARD = logging.NullHandler()


def kind_of(seed: int) -> str:
    """Return the name of the scenario that a seed runs."""
    return scenarios.KINDS[seed % len(scenarios.KINDS)]


def run(seed: int, seconds: float, corrections: Corrections | None = None) -> Result:
    """Simulate one cluster: inject faults for `seconds` of virtual time, then check that it converges."""
    corrections = corrections or Corrections()
    with corrections.applied():
        return _run_world(seed, seconds, corrections)


def _run_world(seed: int, seconds: float, corrections: Corrections) -> Result:
    kind = kind_of(seed)
    rng = random.Random(seed)
    five_node_probability = 0.6 if kind == "members" else 0.3
    size = 5 if rng.random() < five_node_probability else 3
    world = World(seed, kind, corrections, size, scenarios.tuning(kind))
    health = HealthCheck(world)
    try:
        scenarios.begin(world, kind, rng.choice(scenarios.PACES.get(kind, (0.15, 0.4, 1.0))))
        while world.clock.now < seconds:
            world.clock.run_until(world.clock.now + 0.5)
            world.clients.check()
            health.check()
        scenarios.stop_faults(world)
        end = world.clock.now + _SETTLE_SECONDS_BY_KIND.get(kind, SETTLE_SECONDS)
        while world.clock.now < end and not final_checks.agreed(world):
            world.clock.run_until(world.clock.now + 0.25)
            world.network.connect_wanted()  # The real transport also redials after a refused connection.
            world.clients.check()
        final_checks.check(world)
    except ViolationError:
        pass
    return world.finish()


def first_failure(name: str, seeds: Iterable[int], seconds: float) -> Result | None:
    """Return the result of the first seed that fails without the correction `name`, or None."""
    for seed in seeds:
        result = run(seed, seconds, WITHOUT[name])
        if result.violations:
            return result
    return None


def _run(arguments: tuple[int, float, str]) -> Result:
    seed, seconds, without = arguments
    logging.getLogger("cluster.raft").addHandler(_DISCARD)
    return run(seed, seconds, WITHOUT[without] if without else None)


def run_many(seeds: Iterable[int], seconds: float, processes: int = 2, without: str = "") -> Iterator[Result]:
    """Run the seeds in a process pool, and yield their results in order. `without` is a key of `WITHOUT`."""
    jobs = [(seed, seconds, without) for seed in seeds]
    if processes == 1:
        yield from map(_run, jobs)
        return
    pool = ProcessPoolExecutor(processes)
    try:
        yield from pool.map(_run, jobs, chunksize=1)
    finally:
        pool.shutdown(cancel_futures=True)


def summarise(results: list[Result], wall_seconds: float, seconds: float) -> str:
    fault_counts: Counter[str] = Counter()
    for result in results:
        fault_counts.update(result.fault_counts)
    failed = [result for result in results if result.violations]
    hours = sum(result.virtual_seconds for result in results) / 3600
    lines = [
        f"seeds {len(results)}   virtual hours {hours:.2f}   wall seconds {wall_seconds:.0f}",
        f"writes acknowledged {sum(result.acknowledged for result in results)}   "
        f"reads confirmed {sum(result.reads for result in results)}   "
        f"terms led {sum(result.terms for result in results)}",
        "faults: " + ", ".join(f"{kind} {count}" for kind, count in sorted(fault_counts.items())),
        f"violations {len(failed)}",
    ]
    for result in failed:
        lines.append(f"  seed {result.seed} ({result.scenario}): {result.violations[0][:1500]}")
        lines.append(
            f'    replay: make campaign NAME=simulation ARGS="--seed {result.seed} --seconds {seconds:g}"'
        )
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=60, help="number of seeds, starting at --first")
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--seconds", type=float, default=60.0, help="virtual seconds of faults per seed")
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--minutes", type=float, default=float("inf"), help="stop after this many minutes")
    parser.add_argument("--without", default="", choices=["", *WITHOUT], help="disable one correction")
    options = parser.parse_args()
    seeds = (
        [options.seed] if options.seed is not None else range(options.first, options.first + options.seeds)
    )
    began = time.monotonic()
    results = []
    processes = 1 if options.seed is not None else options.processes
    for result in run_many(seeds, options.seconds, processes, options.without):
        results.append(result)
        if result.violations:
            sys.stderr.write(f"seed {result.seed} ({result.scenario}): {result.violations[0][:300]}\n")
        if time.monotonic() - began > options.minutes * 60:
            break
    if options.seed is not None:
        sys.stdout.write(f"digest {results[0].digest}\n")
    sys.stdout.write(summarise(results, time.monotonic() - began, options.seconds) + "\n")
    return 1 if any(result.violations for result in results) else 0
