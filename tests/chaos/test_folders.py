"""A short form of `make campaign NAME=folders`."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos_tests.folders.campaign import run

pytestmark = pytest.mark.slow


def test_real_peers_lose_nothing_and_reach_the_newest_version(tmp_path: Path) -> None:
    run(tmp_path.resolve(), runs=3, steps=12, derandomize=True)
