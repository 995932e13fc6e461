"""A short form of `make campaign NAME=disasters`, and whether its checks can fail."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos_tests.copies.disasters import SHORT, Run, Violation, run

pytestmark = pytest.mark.slow


async def test_no_disaster_costs_a_version_whose_wait_has_ended(tmp_path: Path) -> None:
    await run(tmp_path.resolve(), 1, SHORT)


async def test_the_checks_find_keepers_that_delete_their_history(tmp_path: Path) -> None:
    with pytest.raises(Violation, match="the last copy is gone"):
        await run(tmp_path.resolve(), 1, [Run.share_two_versions], "deletes-history")


@pytest.mark.long
async def test_the_checks_find_keepers_that_believe_an_old_snapshot(tmp_path: Path) -> None:
    steps = [Run.share_two_versions, Run.save_a_snapshot, Run.restore_the_snapshot]
    with pytest.raises(Violation, match="the last copy is gone"):
        await run(tmp_path.resolve(), 1, steps, "deletes-what-is-forgotten")
