"""Staggered attempts, and the choice of a proxy."""

from __future__ import annotations

import asyncio
import socket

import pytest

from testkit.waiting import until
from trimaran.network.dialing import open_peer_socket, open_socket, race
from trimaran.network.proxy import ProxyFailedError, proxy_for


async def test_a_failure_starts_the_next_attempt_at_once() -> None:
    async def refuse() -> str:
        raise ConnectionRefusedError

    assert await race([refuse, lambda: asyncio.sleep(0, "second")], 3600, print) == "second"


async def test_a_second_success_is_discarded() -> None:
    barrier, discarded = asyncio.Barrier(2), list[int]()
    winner = await race([barrier.wait, barrier.wait], 0, discarded.append)
    await until(lambda: discarded == [1 - winner])


def test_no_proxy_and_loopback_are_exempt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("https_proxy", "proxy.example:3128")
    monkeypatch.setenv("no_proxy", ".office.example, 11.0.0.1")
    assert str(proxy_for("tracker.example")) == "http://proxy.example:3128"
    assert not any(map(proxy_for, ("n1.office.example", "11.0.0.1", "localhost", "::1")))


@pytest.mark.parametrize(
    "proxy", ["http://ana:secret@127.0.0.1:1", "ftp://ana:secret@proxy", "http://", "http://[x"]
)
async def test_a_broken_proxy_is_bypassed_or_named_without_its_password(
    monkeypatch: pytest.MonkeyPatch, proxy: str
) -> None:
    async def resolve(host: str) -> list[str]:
        return ["127.0.0.1"]

    monkeypatch.setenv("https_proxy", proxy)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        (await open_socket("tracker.example", port, resolve)).close()
    with pytest.raises(ProxyFailedError) as raised:
        await open_socket("tracker.example", port, resolve)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("host", ["127.1", "2130706433", "0.0.0.0", "::ffff:127.0.0.1"])
async def test_a_member_cannot_reach_private_hosts_through_the_proxy(
    monkeypatch: pytest.MonkeyPatch, host: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        proxy.setblocking(False)
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{proxy.getsockname()[1]}")
        with pytest.raises(OSError, match="Errno"):
            await open_peer_socket(host, 1)
        with pytest.raises(BlockingIOError):
            proxy.accept()
