"""A short form of `make campaign NAME=disasters`, and proof that its checks detect injected bugs."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos_tests.replication.disasters import SHORT, Run, Violation, run

pytestmark = pytest.mark.slow


async def test_replicated_versions_survive_all_disasters(tmp_path: Path) -> None:
    await run(tmp_path.resolve(), 1, SHORT)


@pytest.mark.long
async def test_the_checks_detect_replicas_that_delete_old_versions(tmp_path: Path) -> None:
    with pytest.raises(Violation, match="the last copy is gone"):
        await run(tmp_path.resolve(), 1, [Run.share_two_versions], "deletes-history")


@pytest.mark.long
async def test_the_checks_detect_replicas_that_delete_orphaned_versions(tmp_path: Path) -> None:
    steps = [Run.share_two_versions, Run.save_a_snapshot, Run.restore_the_snapshot]
    with pytest.raises(Violation, match="the last copy is gone"):
        await run(tmp_path.resolve(), 1, steps, "deletes-what-is-forgotten")
