from __future__ import annotations

from pathlib import Path

import pytest
from golden_files import GOLDEN_DIRECTORY, RELEASED_DIRECTORIES, SUPPORTED_DIRECTORIES


@pytest.fixture(params=[GOLDEN_DIRECTORY, *RELEASED_DIRECTORIES], ids=lambda directory: directory.name)
def golden(request: pytest.FixtureRequest) -> Path:
    """Each directory of golden files in turn: those of this checkout, and those of every release."""
    return request.param


@pytest.fixture(params=[GOLDEN_DIRECTORY, *SUPPORTED_DIRECTORIES], ids=lambda directory: directory.name)
def golden_protocols(request: pytest.FixtureRequest) -> Path:
    """Like `golden`, but without the releases that may not connect."""
    return request.param
