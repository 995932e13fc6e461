"""`ps` says whether other peers can reach this one, whether it can send a piece, and how fast it sends."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from cluster.client.errors import Unavailable
from peer.swarm.authorization import AccessRefusedError, Authorizer
from testkit.peers.sessions import Peers, Session, get, share, silently_other_bytes
from testkit.ports import free_ports
from testkit.trackers.in_memory import running
from testkit.waiting import until
from trimaran.reports import PsRow, State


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
        "in the same network can reach this one at http://127.0.0.1"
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
    assert "quarantine" in row.reason
    assert "--lift" in row.reason


async def test_a_trial_fetch_finds_a_damaged_file_before_a_member_does(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sharing.trial_fetch.RETRY_SECONDS", 0.05)
    monkeypatch.setattr("peer.sharing.trial_fetch.AGAIN_SECONDS", 0.05)
    ada = await peers.open("ada")
    (tmp_path / "hull.bin").write_bytes(os.urandom(1000))
    await share(ada, tmp_path / "hull.bin")
    row = await until_row(
        ada, lambda row: "sending one piece of boats/hull.bin succeeded" in row.reachability
    )
    assert row.uploaded_bytes == 0, "no member has got anything"

    silently_other_bytes(tmp_path / "hull.bin")
    await until_row(ada, lambda row: row.state is State.CHANGED and "succeeded" not in row.reachability)


async def test_a_trial_fetch_says_why_the_piece_server_refuses(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sharing.trial_fetch.RETRY_SECONDS", 0.05)
    ada = await peers.open("ada")

    def refuse(*_: object) -> None:
        raise AccessRefusedError(401, "token-expired", "The token has expired.")

    (tmp_path / "hull.bin").write_bytes(b"hull")
    with monkeypatch.context() as patch:
        patch.setattr(Authorizer, "check", refuse)
        await share(ada, tmp_path / "hull.bin")
        await until_row(ada, lambda row: "failed: The token has expired." in row.reachability)
    await until_row(ada, lambda row: "succeeded" in row.reachability)
    await ada.unshare("boats", "hull.bin")
    assert "hull.bin" not in (await ada.status()).reachability


async def test_a_file_that_only_looks_changed_fails_no_trial(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("peer.sharing.trial_fetch.RETRY_SECONDS", 0.5)
    ada = await peers.open("ada")
    (tmp_path / "hull.bin").write_bytes(b"hull")
    await share(ada, tmp_path / "hull.bin")
    os.utime(tmp_path / "hull.bin", (1, 1))
    await until_row(ada, lambda row: "succeeded" in row.reachability)
    assert "hull.bin failed" not in caplog.text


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
