"""The scenario of `make campaign NAME=hostile`, with smaller attacks."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos_tests.hostile import scenario


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "size",
    [
        pytest.param(scenario.SMOKE, id="smoke"),
        pytest.param(scenario.SHORT, id="short", marks=pytest.mark.long),
    ],
)
async def test_honest_users_keep_working_under_attack_while_the_leader_is_killed(
    tmp_path: Path, size: scenario.Size
) -> None:
    await scenario.run(tmp_path, size)
