from __future__ import annotations

from collections.abc import Callable
from functools import cache

import pytest

from testkit.upgrades.releases import (
    OUTDATED_RELEASES,
    RELEASED_COMMITS,
    SUPPORTED_RELEASES,
    Installation,
    install_checkout,
    install_release,
)

type Install = Callable[[str], Installation]


@pytest.fixture(scope="session")
def install(tmp_path_factory: pytest.TempPathFactory) -> Install:
    return cache(lambda release: install_release(release, tmp_path_factory.mktemp("released")))


@pytest.fixture(params=RELEASED_COMMITS)
def released(request: pytest.FixtureRequest, install: Install) -> Installation:
    return install(request.param)


@pytest.fixture(params=SUPPORTED_RELEASES)
def supported(request: pytest.FixtureRequest, install: Install) -> Installation:
    return install(request.param)


@pytest.fixture(params=OUTDATED_RELEASES)
def outdated(request: pytest.FixtureRequest, install: Install) -> Installation:
    return install(request.param)


@pytest.fixture(scope="session")
def current(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    return install_checkout(tmp_path_factory.mktemp("current"))
