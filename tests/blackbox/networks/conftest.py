from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.network.internet import Internet
from testkit.network_namespaces import Unavailable


@pytest.fixture
def internet(tmp_path: Path) -> Iterator[Internet]:
    try:
        created = Internet(tmp_path)
    except Unavailable as reason:
        pytest.skip(str(reason))
    with created:
        yield created
