"""Peers that run for a long time: credentials are renewed, and unneeded data is deleted."""

from __future__ import annotations

import asyncio
import gc
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from peer.home.home import Home
from peer.home.identity import Identity, SignIn
from peer.sharing.inspection import Inspection, inspect
from testkit.peers.sessions import Peers, get, share
from testkit.trackers.in_memory import running
from testkit.waiting import until
from trimaran.reports import State


async def test_a_peer_stays_signed_in_for_longer_than_a_session_lasts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.tracker.credentials.CERTIFY_SECONDS", 0.0)
    monkeypatch.setattr("peer.home.identity.RENEW_AT_SHARE", 0.1)  # so that a slow machine has enough time
    async with running(tmp_path / "trackers", changes={"session_seconds": 6.0}) as trackers:
        peers = Peers(trackers, tmp_path)
        peers.set_timings(tracker_check_seconds=0.05)
        ada = await peers.open("ada")
        signed_in = ada.identity.sign_in
        assert signed_in is not None
        (tmp_path / "hull.bin").write_bytes(b"hull")
        await share(ada, tmp_path / "hull.bin")
        async with asyncio.timeout(30):
            while (
                await trackers.call("GET", "/v1/sessions/current", session=signed_in.session)
            ).status == 200:
                await asyncio.sleep(0.1)
        await share(ada, tmp_path / "hull.bin", "again.bin")
        await peers.close_all()
        ada = await peers.add("ada")  # a session for the user that the home belongs to
        assert (await ada.whoami()).user == "ada"
        await peers.close_all()


def test_the_session_of_a_user_who_signed_out_is_not_renewed(tmp_path: Path) -> None:
    identity = Identity(Home(tmp_path), None, insecure=True)
    signed_in = SignIn("ada", "first", "2026-01-01T00:00:00Z")
    identity.set_sign_in(signed_in)
    assert identity.renewal_in_seconds() == 0
    assert identity.renew_session(signed_in, "second", "2126-01-01T00:00:00Z")
    assert identity.renewal_in_seconds() > 0
    before = identity.sign_in
    identity.set_sign_in(None)
    assert not identity.renew_session(before, "third", "2126-01-01T00:00:00Z")
    assert Identity(Home(tmp_path), None, insecure=True).sign_in is None


async def test_unneeded_manifests_are_deleted(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers.set_timings(rescan_seconds=0.1)
    ada = await peers.open("ada")
    source = tmp_path / "log.txt"
    versions = []
    for day in range(5):
        source.write_text(f"day {day}")
        if day == 1:  # this peer notices the change before it is shared
            await ada.verify("boats", "log.txt")
        versions.append((await share(ada, source, replace=True)).manifest_id)
    manifests = tmp_path / "ada" / "manifests"
    assert {each.name for each in manifests.iterdir()} == set(versions)  # manifests are deleted after a day
    for each in manifests.iterdir():
        os.utime(each, (0, 0))
    await peers.close(ada)
    ada = await peers.open("ada")
    await share(ada, source, "again.txt")  # starts the engine
    await until(lambda: [each.name for each in manifests.iterdir()] == versions[-1:])
    assert [row.state.value for row in await ada.ps()] == ["complete", "complete"]


async def test_the_manifest_of_an_unfinished_download_is_not_deleted(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without its manifest, the download would start from the beginning."""
    peers.set_timings(rescan_seconds=0.1)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    (tmp_path / "hull.bin").write_bytes(os.urandom(3_000_000))
    needed = (await share(ada, tmp_path / "hull.bin")).manifest_id
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "got", down=1_000_000))
    async with asyncio.timeout(10):
        while not any(row.done_bytes for row in await ben.ps()):
            await asyncio.sleep(0.01)
    await ben.pause("boats", "hull.bin")
    await asyncio.gather(getting, return_exceptions=True)
    await peers.close(ben)
    manifests = tmp_path / "ben" / "manifests"
    (manifests / "unneeded").write_bytes(b"")
    for each in manifests.iterdir():
        os.utime(each, (0, 0))
    ben = await peers.open("ben")
    (tmp_path / "other.bin").write_bytes(b"other")
    await share(ben, tmp_path / "other.bin")  # starts the engine
    await until(lambda: not (manifests / "unneeded").exists())
    assert (manifests / needed).exists()
    await peers.close(ben)
    ben = await peers.open("ben")
    assert (await get(ben, "hull.bin", tmp_path / "got")).received_bytes < 3_000_000


def test_a_new_manifest_is_not_deleted(tmp_path: Path) -> None:
    """A share or download that is being prepared has no record yet."""
    home = Home(tmp_path)
    home.manifest_file("needed").write_bytes(b"")
    home.manifest_file("fresh").write_bytes(b"")
    home.manifest_file("old").write_bytes(b"")
    for name in ("needed", "old"):
        os.utime(home.manifest_file(name), (0, 0))
    home.delete_unused_manifests({"needed"})
    assert {each.name for each in home.manifests.iterdir()} == {"needed", "fresh"}


async def test_a_share_is_offered_again_when_its_disk_is_back(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers.set_timings(rescan_seconds=0.1)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    disk = tmp_path / "disk"
    disk.mkdir()
    (disk / "hull.bin").write_bytes(b"hull")
    await share(ada, disk / "hull.bin")

    async def state_is(state: State) -> None:
        async with asyncio.timeout(10):
            while [row.state for row in await ada.ps()] != [state]:
                await asyncio.sleep(0.01)

    disk.rename(tmp_path / "elsewhere")
    await state_is(State.MISSING)
    (tmp_path / "elsewhere").rename(disk)
    await state_is(State.COMPLETE)
    await get(ben, "hull.bin", tmp_path / "got")
    assert (tmp_path / "got" / "hull.bin").read_bytes() == b"hull"


async def test_a_slow_look_at_the_files_is_followed_by_a_longer_pause(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sleep = Mock(wraps=asyncio.sleep)

    def slowly(*given: Any) -> Inspection:
        time.sleep(0.1)  # like a disk that was in standby
        return inspect(*given)

    peers.set_timings(rescan_seconds=0.02)
    monkeypatch.setattr("peer.sharing.source_watch.inspect", slowly)
    monkeypatch.setattr("peer.sharing.source_watch.asyncio", Mock(wraps=asyncio, sleep=sleep))
    ada = await peers.open("ada")
    (tmp_path / "hull.bin").write_bytes(b"hull")
    await share(ada, tmp_path / "hull.bin")
    await until(lambda: any(call.args[0] >= 1.0 for call in sleep.call_args_list))


async def test_a_start_with_many_shares_uses_few_calls_to_threads(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada = await peers.open("ada")
    (tmp_path / "hull.bin").write_bytes(b"hull")
    for number in range(40):
        await share(ada, tmp_path / "hull.bin", f"{number}.bin")
    await peers.close(ada)
    ada = await peers.open("ada")
    submit, jobs = ThreadPoolExecutor.submit, 0

    def counted(*given: Any, **named: Any) -> Any:
        nonlocal jobs
        jobs += 1
        return submit(*given, **named)

    monkeypatch.setattr(ThreadPoolExecutor, "submit", counted)
    await share(ada, tmp_path / "hull.bin", "new.bin")
    assert jobs < 40
    assert [row.state for row in await ada.ps()] == [State.COMPLETE] * 41


async def test_ps_reports_that_nothing_is_offered_after_the_session_has_ended(
    peers: Peers, tmp_path: Path
) -> None:
    ada = await peers.open("ada")
    (tmp_path / "hull.bin").write_bytes(b"hull")
    await share(ada, tmp_path / "hull.bin")
    signed_in = ada.identity.sign_in
    assert signed_in is not None
    # A new password would also end the session.
    await peers.trackers.call("DELETE", "/v1/sessions/current", session=signed_in.session)
    async with asyncio.timeout(20):
        while (row := (await ada.ps())[0]).state is State.COMPLETE:
            await asyncio.sleep(0.05)
    assert (row.state, row.reason) == (
        State.WAITING,
        "not offered: the session has ended; sign in again",
    )


async def test_the_lock_of_a_started_download_is_freed(peers: Peers, tmp_path: Path) -> None:
    ada, ben = await peers.open("ada"), await peers.open("ben")
    (tmp_path / "hull.bin").write_bytes(b"hull")
    await share(ada, tmp_path / "hull.bin")
    await get(ben, "hull.bin", tmp_path / "got")
    assert ben.engine is not None
    gc.collect()
    assert not ben.engine.catalog._locks


async def test_seeders_close_surplus_connections_to_each_other(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.swarm.connections.MAINTENANCE_SECONDS", 0.1)
    monkeypatch.setattr("peer.swarm.connections.SEEDER_CONNECTIONS_MAX", 2)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    for number in range(6):
        source = tmp_path / f"{number}.bin"
        source.write_bytes(os.urandom(1000))
        await share(ada, source)
        await get(ben, source.name, tmp_path / "got")

    async with asyncio.timeout(10):
        while sum(row.peers for row in await ada.ps()) > 2:
            await asyncio.sleep(0.05)
    cara = await peers.open("cara")
    await get(cara, "0.bin", tmp_path / "caras")
