"""A short form of the campaign with travelling trackers."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos_tests import travel
from testkit.network_namespaces import Unavailable


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("seed", "event_count"), [(1, 3), pytest.param(2, 15, marks=pytest.mark.long)])
def test_travelling_trackers_are_linearizable_and_keep_syncing(
    tmp_path: Path, seed: int, event_count: int
) -> None:
    try:
        travel.run(tmp_path, seed, event_count)
    except Unavailable as error:
        pytest.skip(str(error))
