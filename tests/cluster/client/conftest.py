from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
from fake_trackers import Behaviour, MakeClient, SmallTracker, StartTracker

from cluster.client.client import TrackerClient
from testkit.network.ports import free_ports, release_port
from testkit.tls import ca_file
from testkit.trackers.steady_clock import steady_event_loop


@pytest.fixture
async def exits() -> AsyncIterator[AsyncExitStack]:
    """Also steadies the clock, because these tests give their clients deadlines of less than a second."""
    async with AsyncExitStack() as stack:
        stack.enter_context(steady_event_loop())
        yield stack


@pytest.fixture
def tracker(exits: AsyncExitStack) -> StartTracker:
    async def start(behave: Behaviour) -> SmallTracker:
        (port,) = free_ports(1)
        exits.callback(release_port, port)
        started = await SmallTracker(behave, port).start()
        exits.push_async_callback(started.stop)
        return started

    return start


@pytest.fixture
def client(exits: AsyncExitStack) -> MakeClient:
    def make(*trackers: SmallTracker | str, **options: object) -> TrackerClient:
        urls = [one if isinstance(one, str) else one.url for one in trackers]
        options.setdefault("ca", ca_file())
        options.setdefault("clock", asyncio.get_running_loop().time)
        options.setdefault("jitter", random.Random(1))
        made = TrackerClient(urls, **options)  # type: ignore[arg-type]
        exits.push_async_callback(made.close)
        return made

    return make
