"""A route that stalls is demoted, but neither for ever, nor if nothing else works."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest

from peer.swarm.dialer import DEMOTION_SECONDS, STALL_SECONDS, Dialer, Endpoint, Route
from testkit.logins import peer_id


class TwoAddresses:
    """A dialer on a clock that can jump, and a peer with two addresses. Both work unless `is_down` is set."""

    def __init__(self, urls: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
        self.first, self.second = urls
        self.is_down = False
        self.skipped_seconds = 0.0
        loop = asyncio.get_running_loop()
        real_time = loop.time
        monkeypatch.setattr(loop, "time", lambda: real_time() + self.skipped_seconds)
        self._dialer = Dialer(ssl.create_default_context)

    async def dial(self, *urls: str, stalls: bool = False) -> str:
        """Connect to the peer while it announces `urls`, and return the one that was used."""

        async def handshake(opened: Any) -> Any:
            opened.close()
            if self.is_down:
                raise ConnectionResetError
            return Mock()

        with self._dialer.calling(Endpoint(peer_id("ada"), urls), "") as call:
            await self._dialer.dial(Mock(), handshake)
        assert isinstance(call.route, Route)
        if stalls:
            self._dialer.report_silence(call, asyncio.get_running_loop().time() - STALL_SECONDS)
        return call.route.url

    async def prefers_first(self) -> bool:
        """Return whether the first address wins against one that the dialer has never used."""
        self._dialer._peer(peer_id("ada")).route = None
        return await self.dial(self.first, self.second) == self.first


@pytest.fixture
async def peer(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[TwoAddresses]:
    servers = [await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1") for _ in range(2)]
    yield TwoAddresses(
        [f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in servers], monkeypatch
    )
    for server in servers:
        server.close()


async def test_a_daily_stall_does_not_lengthen_the_demotion(peer: TwoAddresses) -> None:
    for _ in range(5):
        await peer.dial(peer.first, stalls=True)
        assert not await peer.prefers_first()
        peer.skipped_seconds += 2 * DEMOTION_SECONDS + 1
        assert await peer.prefers_first()
        peer.skipped_seconds += 86_400


async def test_a_demotion_ends_if_no_route_works(peer: TwoAddresses) -> None:
    await peer.dial(peer.first, stalls=True)
    peer.is_down = True
    with pytest.raises(ConnectionError):
        await peer.dial(peer.first, peer.second)
    peer.is_down = False
    assert await peer.prefers_first()
