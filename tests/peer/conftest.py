from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from testkit.peers.sessions import Peers
from testkit.peers.tls_devices import TlsDevices, running_tls_devices
from testkit.trackers.in_memory import running


@pytest.fixture
async def tls_devices(tmp_path: Path) -> AsyncIterator[TlsDevices]:
    async with running_tls_devices(tmp_path) as started:
        yield started


@pytest.fixture
async def peers(tmp_path: Path) -> AsyncIterator[Peers]:
    async with running(tmp_path / "trackers", 3) as trackers:
        made = Peers(trackers, tmp_path)
        try:
            yield made
        finally:
            closing = asyncio.create_task(made.close_all())
            await asyncio.wait({closing}, timeout=20)
            if not closing.done():
                for task in asyncio.all_tasks():
                    task.print_stack(limit=8, file=sys.stdout)
                pytest.fail("a peer did not stop; the tasks that still ran are printed")
            closing.result()
