"""A short run of the sync simulation, and checks that it is reproducible and finds planted bugs."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest


def simulate(*arguments: str) -> str:
    """Run the simulation in a process of its own, and return its output if it succeeds."""
    command = [sys.executable, "-m", "chaos_tests.sync_simulation", *arguments]
    result = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def traces(*seeds: int) -> list[str]:
    return re.split(r"\nSeed \d+ passed\.\n\n", simulate("--seed", *map(str, seeds)))[: len(seeds)]


def test_devices_converge_and_a_seed_always_gives_the_same_run() -> None:
    first, *_, again = traces(2, 3, 2)
    assert "publishes" in first
    assert first == again


@pytest.mark.parametrize(
    "seeds",
    [
        "150102 150219 171348 181153",
        pytest.param("110509 150351 150383 150433 161267 180699", marks=pytest.mark.long),
    ],
)
def test_seeds_that_have_found_faults_pass(seeds: str) -> None:
    simulate("--seed", *seeds.split())


@pytest.mark.parametrize(
    ("days", "saves"), [(3, 5), pytest.param(22, 480, marks=[pytest.mark.long, pytest.mark.timeout(7200)])]
)
def test_every_promised_state_is_restored_after_a_month(days: int, saves: int) -> None:
    assert "Restored" in simulate("--month", str(days), str(saves))


@pytest.mark.long
@pytest.mark.timeout(3600)  # A change of the product changes the runs, so each bug may need a new search.
def test_all_planted_bugs_are_found() -> None:
    simulate("--plant")


@pytest.mark.long
def test_another_process_replays_the_same_runs() -> None:
    assert traces(*range(10)) == traces(*reversed(range(10)))[::-1]
