"""The scenario of `make campaign NAME=fleet-rollout`, with three servers."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos_tests import fleet_rollout
from testkit.network_namespaces import Unavailable


@pytest.mark.long
@pytest.mark.timeout(900)
def test_three_versions_reach_all_servers_while_one_and_the_leader_are_killed(tmp_path: Path) -> None:
    try:
        fleet_rollout.run(tmp_path, 3)
    except Unavailable as error:
        pytest.skip(str(error))
