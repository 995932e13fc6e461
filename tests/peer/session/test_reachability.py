"""`ps` says whether other peers can reach this one, and how fast it sends."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from cluster.client.errors import Unavailable
from testkit.peers.sessions import Peers, Session, get, share
from testkit.ports import free_ports
from testkit.trackers.in_memory import running
from testkit.waiting import until
from trimaran.reports import PsRow


@pytest.fixture
async def peers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Peers]:
    monkeypatch.setattr("peer.tracker.reachability.LOOK_SECONDS", 0.05)
    monkeypatch.setattr("cluster.service.peers.dial_back.SECONDS", 0.3)
    async with running(tmp_path / "trackers") as trackers:
        started = Peers(trackers, tmp_path)
        yield started
        await started.close_all()


@pytest.mark.parametrize("is_open", [True, False])
async def test_ps_says_whether_other_peers_can_reach_this_one(
    peers: Peers, tmp_path: Path, is_open: bool
) -> None:
    blocked = f"http://127.0.0.1:{free_ports(1)[0]}"  # as if a firewall stopped all connections
    ada = await peers.open("ada", advertise=() if is_open else (blocked,))
    (tmp_path / "hull.bin").write_bytes(b"hull")
    await share(ada, tmp_path / "hull.bin")

    async def report() -> str:
        (row,) = await ada.ps()
        return row.reachability

    await until(report)
    expected = (
        "Only peers on this device can reach this one at http://127.0.0.1"
        if is_open
        else f"cannot download from it ({blocked}"
    )
    assert expected in await report()


async def test_the_sentence_of_a_tracker_keeps_one_full_stop(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object) -> None:
        raise Unavailable("The session has expired.")

    monkeypatch.setattr("cluster.client.client.TrackerClient.check_peer", refuse)
    ada = await peers.open("ada")
    (tmp_path / "hull.bin").write_bytes(b"hull")
    await share(ada, tmp_path / "hull.bin")
    row = await until_row(ada, lambda row: "has expired." in row.reachability)
    assert ".." not in row.reachability


async def test_ps_says_that_this_peer_is_in_quarantine(peers: Peers, tmp_path: Path) -> None:
    ada = await peers.open("ada")
    (tmp_path / "hull.bin").write_bytes(b"hull")
    await share(ada, tmp_path / "hull.bin")
    assert ada.engine is not None
    ada.engine.authorizer.quarantined["boats"] = frozenset({ada.engine.peer_id})
    (row,) = await ada.ps()
    assert "banned" in row.reason
    assert "--lift" in row.reason


async def test_ps_shows_the_rate_of_uploads(peers: Peers, tmp_path: Path) -> None:
    ada, ben = await peers.open("ada", up_bytes_per_second=500_000), await peers.open("ben")
    (tmp_path / "hull.bin").write_bytes(os.urandom(1_000_000))
    await share(ada, tmp_path / "hull.bin")
    await asyncio.gather(
        get(ben, "hull.bin", tmp_path / "there"),
        until_row(ada, lambda row: 100_000 < row.upload_bytes_per_second < 1_000_000),
    )


async def until_row(session: Session, is_expected: Callable[[PsRow], bool]) -> PsRow:
    """Wait until the only row of `ps` is as expected, and return it."""

    async def is_so() -> bool:
        return any(map(is_expected, await session.ps()))

    await until(is_so)
    return (await session.ps())[0]
