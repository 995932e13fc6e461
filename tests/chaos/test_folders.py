"""Short forms of `make campaign NAME=folders` and `make campaign NAME=week`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from chaos_tests.folders.campaign import can_run, play
from chaos_tests.folders.week import Week

pytestmark = pytest.mark.slow


def test_seeded_users_break_no_check(tmp_path: Path) -> None:
    if not can_run():
        pytest.skip("needs user namespaces")
    result = play(0, tmp_path.resolve(), rounds=4, has_newcomer=False)  # The next test has one.
    assert result.has_passed, result.output
    assert "up-to-date" in result.summary


def test_private_and_purged_files_reach_no_other_device(tmp_path: Path) -> None:
    if not can_run():
        pytest.skip("needs user namespaces")
    result = play(1, tmp_path.resolve(), rounds=1, themes=["secret-names", "ignore-rules", "purges"])
    assert result.has_passed, result.output
    assert re.search(r"\d private, \d withdrawn; dan downloaded [1-9]", result.summary)


@pytest.mark.parametrize(
    "days", ["sender-sleeps", pytest.param("sender-sleeps,reorganize", marks=pytest.mark.long)]
)
async def test_a_team_loses_nothing(tmp_path: Path, days: str) -> None:
    await Week(tmp_path.resolve(), seed=0).run(days.split(","))
