"""The short form of the campaign that breaks the daemon's services, and a check of its health checker."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos_tests import stalls


async def test_a_daemon_recovers_from_an_exception_or_a_hang_in_every_service(tmp_path: Path) -> None:
    assert await stalls.run(tmp_path, is_short=True) >= 25


@pytest.mark.long
async def test_the_health_check_fails_without_the_supervisor(tmp_path: Path) -> None:
    with pytest.raises(stalls.FalseHealthError):
        await stalls.run(tmp_path, is_short=True, is_supervised=False)
