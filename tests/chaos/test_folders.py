"""Short forms of `make campaign NAME=folders` and `make campaign NAME=week`."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos_tests.folders.campaign import run
from chaos_tests.folders.week import Week

pytestmark = pytest.mark.slow


def test_real_peers_lose_nothing_and_reach_the_newest_version(tmp_path: Path) -> None:
    run(tmp_path.resolve(), runs=2, steps=12, derandomize=True)


@pytest.mark.parametrize(
    "days", ["sender-sleeps", pytest.param("sender-sleeps,reorganize", marks=pytest.mark.long)]
)
async def test_a_team_loses_nothing(tmp_path: Path, days: str) -> None:
    await Week(tmp_path.resolve(), seed=0).run(days.split(","))
