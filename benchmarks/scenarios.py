"""Runs the scenarios of a benchmark, compares each measurement with its goal, and saves the results."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks import results
from testkit.network_namespaces import Unavailable

MB, MIB = 1_000_000, 1 << 20


@dataclass(frozen=True)
class Trial:
    folder: Path  # An empty directory.
    scale: float
    rounds: int

    @property
    def source(self) -> Path:
        return self.folder / "source"


@dataclass(frozen=True)
class Measurement:
    """One measurement and its goal."""

    what: str
    measured: float | None  # None if Trimaran refused the work, which misses the goal.
    goal: float  # An upper limit, unless `is_more_better` is set.
    note: str = ""
    others: Mapping[str, float] = field(default_factory=dict)  # The same measurement of other programs.
    is_more_better: bool = False

    @property
    def is_met(self) -> bool:
        if self.measured is None:
            return False
        return self.measured >= self.goal if self.is_more_better else self.measured <= self.goal


Scenarios = dict[str, Callable[[Trial], Iterator[Measurement]]]


def write_random(path: Path, size_bytes: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        for start in range(0, size_bytes, MIB):
            file.write(os.urandom(min(MIB, size_bytes - start)))


def row_of(scenario: str, figure: Measurement) -> dict[str, Any]:
    return {
        "scenario": scenario,
        "what": figure.what,
        "measured": None if figure.measured is None else round(figure.measured, 3),
        "goal": round(figure.goal, 3),
        "is_more_better": figure.is_more_better,
        "verdict": "met" if figure.is_met else "missed",
        "others": {name: round(value, 3) for name, value in figure.others.items()},
        "note": figure.note,
    }


def run_scenarios(module: str, about: str, scenarios: Scenarios) -> int:
    """Parse the command line and run the selected scenarios.

    Each scenario has its own results file, so that it can be repeated alone.
    """
    parser = argparse.ArgumentParser(prog=f"python -m benchmarks.{module}", description=about.splitlines()[0])
    parser.add_argument("--only", default="", help=f"comma-separated subset of {','.join(scenarios)}")
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--rounds", type=int, default=3, help="repetitions in scenarios that report medians")
    parser.add_argument("--keep", default=module, help="prefix of the results files; empty to save nothing")
    options = parser.parse_args()
    chosen = options.only.split(",") if options.only else list(scenarios)
    if unknown := set(chosen) - set(scenarios):
        parser.error(f"no such scenario: {', '.join(sorted(unknown))}")
    has_failed = False
    for name in chosen:
        rows = []
        with tempfile.TemporaryDirectory(prefix="trimaran-bench-") as folder:
            try:
                for figure in scenarios[name](Trial(Path(folder), options.scale, options.rounds)):
                    rows.append(row_of(name, figure))
                    print(rows[-1], flush=True)
            except Unavailable as reason:
                print(f"{name}: skipped: {reason}", file=sys.stderr)
            except (RuntimeError, OSError, subprocess.SubprocessError) as error:
                has_failed = True
                print(f"{name}: failed: {error}", file=sys.stderr)
            else:
                if options.keep:
                    note = f"scale {options.scale}, {options.rounds} rounds"
                    results.keep(f"{options.keep}-{name}", rows, note)
    return 1 if has_failed else 0
