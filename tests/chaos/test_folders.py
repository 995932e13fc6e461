"""Short forms of `make campaign NAME=folders` and `make campaign NAME=two-way`."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos_tests.folders import two_way
from chaos_tests.folders.campaign import run

pytestmark = pytest.mark.slow


def test_real_peers_lose_nothing_and_reach_the_newest_version(tmp_path: Path) -> None:
    run(tmp_path.resolve(), runs=3, steps=12, derandomize=True)


async def test_two_way_sync_converges_and_loses_nothing_while_leaders_are_killed(tmp_path: Path) -> None:
    await two_way.Run(tmp_path.resolve(), seed=0).run(rounds=2)
