"""A request times out at its deadline, not at the next whole second."""

from __future__ import annotations

import asyncio

import pytest
from aiohttp.helpers import TimeoutHandle

from cluster.client.http_exchange import exact_timeout


@pytest.mark.parametrize("seconds", [4.0, 5.0, 5.2, 5.4, 6.0, 6.6, 30.8])
async def test_timeout_is_not_rounded_up(seconds: float) -> None:
    """Inspect aiohttp's own timer. Whatever the current fraction of a second, rounding would delay a case."""
    loop, timeout = asyncio.get_running_loop(), exact_timeout(seconds)
    now = loop.time()
    timer = TimeoutHandle(loop, timeout.total, ceil_threshold=timeout.ceil_threshold).start()
    assert timer is not None
    timer.cancel()
    assert timer.when() - now == pytest.approx(seconds, abs=0.05)
