from __future__ import annotations

import pytest

from testkit.upgrades.releases import RELEASED_COMMITS, Installation, install_checkout, install_release


@pytest.fixture(scope="session", params=RELEASED_COMMITS)
def released(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Installation:
    return install_release(request.param, tmp_path_factory.mktemp("released"))


@pytest.fixture(scope="session")
def current(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    return install_checkout(tmp_path_factory.mktemp("current"))
