"""A device replaces connections that have died silently, without waiting for a timeout on each."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from testkit.files import random_file
from testkit.network.forgetful_proxy import ForgetfulProxy, forgetful_proxy
from testkit.network.ports import free_ports
from testkit.peers.devices import Device, Devices, fast, running_devices
from testkit.waiting import until

# Without periodic requests, a connection is used only because of what the test does.
QUIET = fast(tracker_check_seconds=0.01)


@pytest.fixture
async def devices(tmp_path: Path) -> AsyncIterator[Devices]:
    async with running_devices(tmp_path, nodes=1, announce_seconds=3600, lease_seconds=7200) as started:
        yield started


@pytest.fixture
async def proxy() -> AsyncIterator[ForgetfulProxy]:
    async with forgetful_proxy() as started:
        yield started


def sleep_for_an_hour(monkeypatch: pytest.MonkeyPatch) -> None:
    """Advance the wall clock but not the monotonic clock, which is how a process sees a suspend."""
    real_time = time.time
    monkeypatch.setattr(time, "time", lambda: real_time() + 3600)


async def download_through(
    proxy: ForgetfulProxy, devices: Devices, tmp_path: Path, *addresses: str
) -> tuple[Device, Device]:
    """Let Ben download a file from Ada through the proxy, which leaves idle connections. Return both."""
    ada = await devices.add("ada", advertise=(*addresses, proxy.url), timings=QUIET)
    ben = await devices.add("ben", timings=QUIET)
    proxy.target = f"https://{ada.address}"
    for name in ("first", "second"):
        await ada.share(random_file(tmp_path / name, 2 << 20))
    await ben.get("boats/first", tmp_path / "there")
    await until(lambda: len(proxy.open) >= 2, what="a control connection and a piece connection")
    return ada, ben


async def test_no_old_connection_to_a_peer_is_used_after_sleep(
    proxy: ForgetfulProxy, devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.swarm.connections.PING_SECONDS", 3600)
    _, ben = await download_through(proxy, devices, tmp_path)
    proxy.drop_connections()
    sleep_for_an_hour(monkeypatch)
    await until(lambda: not proxy.dropped, what="Ben closes the dead connections")
    await ben.get("boats/second", tmp_path / "there")


async def test_no_old_connection_to_a_peer_is_used_after_it_has_moved_behind_its_relay(
    proxy: ForgetfulProxy, devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The proxy stands for the relay, whose address stays the same."""
    monkeypatch.setattr("peer.swarm.connections.PING_SECONDS", 3600)
    at_home, at_cafe = (f"https://127.0.0.1:{port}" for port in free_ports(2))
    ada, ben = await download_through(proxy, devices, tmp_path, at_home)
    proxy.drop_connections()
    announcer = ada.internals.engine.agent.announcer
    monkeypatch.setattr(announcer._local_addresses, "_advertised", [at_cafe, proxy.url])
    announcer.own_addresses = [at_cafe, proxy.url]
    await announcer.flush()
    await until(lambda: not proxy.dropped, what="Ben closes the dead connections")
    await ben.get("boats/second", tmp_path / "there")


async def test_no_old_connection_to_a_tracker_is_used_after_sleep(
    proxy: ForgetfulProxy, devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy.target = devices.trackers[0].url
    ada = await devices.add("ada", trackers=(proxy.url,), timings=QUIET)
    agent = ada.internals.engine.agent
    while len(proxy.open) < 8:  # A request may reuse the connection of one that has finished.
        await asyncio.gather(*(agent.client.list_signing_keys() for _ in range(8)))
    announcements: list[object] = []
    agent.announcer.on_announced = announcements.append
    proxy.drop_connections()
    assert len(proxy.dropped) >= 8
    sleep_for_an_hour(monkeypatch)
    await until(lambda: announcements and not proxy.dropped, what="Ada reconnects and announces herself")
    # A request of the daemon's startup may still have been on its way through the proxy.
    assert len(proxy.tried) <= 2
