"""Peers that nobody can connect to are reached by relay: a tracker passes the connections on."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from peer.settings import PeerSettings
from testkit.peers.sessions import Session, get, open_session, share
from testkit.ports import free_ports
from testkit.trackers.in_memory import PASSWORD
from testkit.trackers.processes import Trackers
from testkit.waiting import until


@pytest.fixture
async def trackers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Trackers]:
    monkeypatch.setattr("peer.tracker.reachability.LOOK_SECONDS", 0.05)
    monkeypatch.setattr("peer.tracker.reachability.RETRY_SECONDS", 0.5)
    started = Trackers(tmp_path / "trackers")
    try:
        await started.start()
        yield started
    finally:
        await started.close()


async def opened(trackers: Trackers, folder: Path, user: str, owner: str = "") -> Session:
    """A signed-in member of `boats` whose announced address does not answer, as behind a router."""
    settings = PeerSettings(
        home=folder / user, trackers=tuple(trackers.urls), ca=trackers.ca, listen="127.0.0.1:0",
        advertise=(f"https://127.0.0.1:{free_ports(1)[0]}",),
    )  # fmt: skip
    session = await open_session(settings)
    assert isinstance(session, Session)
    await session.register(user, PASSWORD)
    await session.login(user, PASSWORD)
    assert session.identity.sign_in is not None
    client = trackers.client().as_session(session.identity.sign_in.session)
    if not owner:
        await client.create_group("boats")
    else:
        await client.request_join("boats")
        await trackers.client().as_session(owner).accept_request("boats", user)
    return session


async def test_a_file_travels_by_relay_until_there_is_a_direct_way(
    trackers: Trackers, tmp_path: Path
) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(24 << 20))
    ada = await opened(trackers, tmp_path, "ada")
    assert ada.identity.sign_in is not None
    ben = await opened(trackers, tmp_path, "ben", ada.identity.sign_in.session)
    try:
        await share(ada, source)
        assert ada.engine is not None
        announcer = ada.engine.agent.announcer
        await until(lambda: announcer.relayed_addresses)
        (row,) = await ada.ps()
        assert f"by relay: {announcer.relayed_addresses[0]} passes" in row.reachability

        # The relay dies in the middle of the download, and another tracker takes its place.
        first = announcer.relayed_addresses[0]
        (relay,) = (node for node in trackers.nodes.values() if node.url == first)
        getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there", down=8 << 20))
        server, swarms = ada.engine.server, ada.engine.swarms
        await until(lambda: any(swarm.uploaded_bytes for swarm in swarms))
        relay.kill()
        await getting
        assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
        assert announcer.relayed_addresses[0] != first

        # A way in is open now: the relay is given up.
        announcer.own_addresses = [f"https://{ada.listen_address}"]
        await until(lambda: not announcer.relayed_addresses)
        (row,) = await ada.ps()
        assert "can reach this one at" in row.reachability
        await until(lambda: not [each for each in server.connections if _is_relayed(each.transport, first)])
    finally:
        await ada.close()
        await ben.close()


def _is_relayed(transport: asyncio.Transport | None, relay: str) -> bool:
    return transport is not None and transport.get_extra_info("peername")[1] == urlsplit(relay).port
