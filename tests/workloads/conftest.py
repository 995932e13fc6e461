from __future__ import annotations

from collections.abc import Iterator

import pytest
from deployment import Deployment


@pytest.fixture
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    made = Deployment(tmp_path_factory.mktemp("workload"))
    try:
        made.start()
        yield made
    finally:
        made.stop()
