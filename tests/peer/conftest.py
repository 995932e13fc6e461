from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from testkit.peers.tls_devices import TlsDevices, running_tls_devices
from testkit.unsynced import without_fsync


@pytest.fixture(autouse=True)
def no_fsync() -> Iterator[None]:
    with without_fsync():
        yield


@pytest.fixture
async def tls_devices(tmp_path: Path) -> AsyncIterator[TlsDevices]:
    async with running_tls_devices(tmp_path) as started:
        yield started
