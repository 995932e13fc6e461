"""An outage of all trackers: running downloads continue, and new downloads start from the cache, while the tokens are
valid."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from peer.sharing.choices import Given
from peer.sharing.waiting_shares import ShareRequest
from peer.strategy.events import WaitReason
from peer.verbs import files
from peer.verbs.perform import perform
from testkit.peers.sessions import Peers, Session, get, host_of, ignore, share
from testkit.trackers.in_memory import Trackers, reachable, unreachable
from testkit.waiting import until
from trimaran.errors import TrimaranError
from trimaran.reports import Limits, Progress, PsRow, ShareReport, State


async def all_gone(trackers: Trackers) -> None:
    for node in trackers.nodes:
        await node.service.stop()
        await node.runner.cleanup()


def known(session: Session, name: str, seeder: Session) -> bool:
    """Return whether a peer has the file in its cache, with this seeder."""
    engine = session.engine
    assert engine is not None
    file = engine.agent.cache.file("boats", name)
    if file is None:
        return False
    peers = engine.agent.cache.peers("boats", file.manifest_id)
    return any(peer.peer_id == seeder.identity.peer_id and peer.complete for peer in peers)


async def test_a_new_download_starts_from_the_cache(peers: Peers, tmp_path: Path) -> None:
    before, after, small = tmp_path / "before.bin", tmp_path / "after.bin", tmp_path / "small.bin"
    for path, size in ((before, 3 << 20), (after, 3 << 20), (small, 1000)):
        path.write_bytes(os.urandom(size))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, before)
    await share(ben, small)  # ben's peer watches the group, but has not downloaded the other files
    await share(ada, after)  # ben's peer learns of this file from an event
    await until(lambda: known(ben, "before.bin", ada) and known(ben, "after.bin", ada))
    await all_gone(peers.trackers)
    engine = ben.engine
    assert engine is not None
    await until(lambda: engine.agent.trackers_unreachable)
    for path in (before, after):
        report = await get(ben, path.name, tmp_path / "there")
        assert (tmp_path / "there" / path.name).read_bytes() == path.read_bytes()
        assert report.received_bytes == 3 << 20
    # The cache has only files that exist in the group.
    assert engine.agent.cache.file("boats", "never.bin") is None


async def test_whoami_answers_soon_without_trackers(peers: Peers) -> None:
    ada = await peers.open("ada")
    await all_gone(peers.trackers)
    async with asyncio.timeout(6):  # `peer run` asks it before it serves
        assert (await ada.whoami()).user == "ada"


async def test_the_cache_survives_a_restart_of_the_peer(peers: Peers, tmp_path: Path) -> None:
    source, small = tmp_path / "hull.bin", tmp_path / "small.bin"
    source.write_bytes(os.urandom(3 << 20))
    small.write_bytes(b"x")
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await share(ben, small)
    await until(lambda: known(ben, "hull.bin", ada))
    await peers.close(ben)
    await all_gone(peers.trackers)
    ben = await peers.open("ben")
    await get(ben, "hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_a_dead_seeder_is_replaced_by_one_from_peer_exchange(peers: Peers, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(12 << 20))
    ada, ben, cho = await peers.open("ada"), await peers.open("ben"), await peers.open("cho")
    await share(ada, source)
    await get(ben, "hull.bin", tmp_path / "bens")
    getting = asyncio.create_task(get(cho, "hull.bin", tmp_path / "chos", down=3 << 20))
    engine = cho.engine
    while engine is None or not list(engine.drivers):
        await asyncio.sleep(0.01)
        engine = cho.engine
    driver = next(iter(engine.drivers))
    await until(lambda: driver.received_bytes)
    await all_gone(peers.trackers)
    await peers.close(ada)
    await getting
    assert (tmp_path / "chos/hull.bin").read_bytes() == source.read_bytes()


async def test_a_file_removed_from_its_group_is_removed_from_the_cache(peers: Peers, tmp_path: Path) -> None:
    source, small = tmp_path / "hull.bin", tmp_path / "small.bin"
    source.write_bytes(b"hull")
    small.write_bytes(b"x")
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await share(ben, small)
    await until(lambda: known(ben, "hull.bin", ada))
    reply = await peers.trackers.call("DELETE", "/v1/groups/boats/files/hull.bin", session=peers.owner)
    assert reply.status == 200
    engine = ben.engine
    assert engine is not None
    await until(lambda: engine.agent.cache.file("boats", "hull.bin") is None)


@asynccontextmanager
async def download_without_trackers(peers: Peers, folder: Path) -> AsyncIterator[tuple[Session, Session]]:
    """Yield a seeder and a peer that downloads slowly from it, while no tracker can be reached.

    Afterwards the trackers return, and the download must come to its end by itself.
    """
    source = folder / "hull.bin"
    source.write_bytes(os.urandom(40 << 20))
    ada, ben = await peers.open("ada", up_bytes_per_second=1 << 20), await peers.open("ben")
    await share(ada, source)
    getting = asyncio.create_task(get(ben, "hull.bin", folder / "there"))
    try:
        await row_when(ben, lambda row: row.done_bytes > 0)
        await unreachable(peers.trackers)
        yield ada, ben
        assert not getting.done()
        await reachable(peers.trackers)
        (await ada.start_engine()).set_limits(Limits())
        await asyncio.wait_for(getting, 60)
        assert (folder / "there/hull.bin").read_bytes() == source.read_bytes()
    finally:
        getting.cancel()
        await asyncio.gather(getting, return_exceptions=True)


async def row_when(session: Session, holds: Callable[[PsRow], bool]) -> PsRow:
    async with asyncio.timeout(30):
        while not (rows := await session.ps()) or not holds(rows[0]):
            await asyncio.sleep(0.02)
    return rows[0]


async def test_a_download_continues_while_the_tokens_are_valid(peers: Peers, tmp_path: Path) -> None:
    async with download_without_trackers(peers, tmp_path) as (_, ben):
        agent = (await ben.start_engine()).agent
        await until(lambda: agent.trackers_unreachable)
        (before,) = await ben.ps()
        await row_when(ben, lambda row: row.state is State.DOWNLOADING and row.done_bytes > before.done_bytes)


async def test_a_download_waits_while_its_token_cannot_be_renewed(peers: Peers, tmp_path: Path) -> None:
    async with download_without_trackers(peers, tmp_path) as (ada, ben):
        for session in (ada, ben):  # an hour passes
            (await session.start_engine()).agent.clock.ahead_ms = -3_600_000
        waiting = await row_when(ben, lambda row: WaitReason.TOKEN_EXPIRED.value in row.reason)
        # A new `get` can follow the existing download without a tracker and without a token.
        told: list[Progress] = []
        follower = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there", on_progress=told.append))
        await until(lambda: any(progress.state is State.WAITING for progress in told))
        said = {progress.message for progress in told if progress.state is State.WAITING}
        assert said == {WaitReason.TOKEN_EXPIRED.value}
        assert told[-1].done_bytes == waiting.done_bytes, "it got pieces without a token"
    await follower


async def test_a_download_says_so_when_the_token_of_its_seeder_ends_first(
    peers: Peers, tmp_path: Path
) -> None:
    async with download_without_trackers(peers, tmp_path) as (ada, ben):
        seeder = await ada.start_engine()
        # As at the end of a token: the seeder has none, and its connections close.
        seeder.agent.credentials.forget_group("boats")
        for swarm in seeder.swarms:
            seeder.connections.reopen(swarm)
        waiting = await row_when(ben, lambda row: ada.listen_address in row.reason)
        assert "it needs a new token from a tracker" in waiting.reason


async def share_verb(session: Session, path: Path, **options: object) -> ShareReport:
    arguments = {"path": str(path), "group": "boats", **options}
    report: ShareReport = await perform(host_of(session), "client.share", arguments, lambda *_: None)
    return report


async def test_waiting_shares_are_published_unless_the_user_could_not_have_meant_it(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers.set_timings(tracker_probe_seconds=0.1)
    for name in ("plan", "new", "withdrawn", "gone", "ada/plan", "keys/.env"):
        (tmp_path / "files" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "files" / name).write_text(name)
    folder = tmp_path / "files"
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ben, folder / "plan")
    await until(lambda: known(ben, "plan", ben))
    await unreachable(peers.trackers)
    agent = (await ben.start_engine()).agent
    await until(lambda: agent.trackers_unreachable)

    with pytest.raises(TrimaranError, match="secret"):
        await share_verb(ben, folder / "keys")
    (folder / "plan").write_text("ben's second plan")
    for name in ("plan", "new", "withdrawn", "gone"):
        assert (await share_verb(ben, folder / name, replace=True)).is_waiting
    await ben.unshare("boats", "withdrawn")
    (folder / "gone").unlink()
    (folder / "new").write_text("changed meanwhile")
    await peers.close(ben)
    await reachable(peers.trackers)
    adas = await share(ada, folder / "ada/plan", replace=True)

    ben = await peers.open("ben")
    engine = await ben.start_engine()
    await until(lambda: not engine.waiting_shares.tasks, 30)
    listed = {file.name: file for file in await files.list_files(host_of(ada), "boats")}
    assert listed.keys() == {"plan", "new"}
    assert (listed["plan"].manifest_id, listed["new"].size_bytes) == (
        adas.manifest_id,
        len("changed meanwhile"),
    )
    assert {row.name for row in await ben.ps() if row.reason.startswith("not shared (")} == {"plan", "gone"}
    await share_verb(ben, folder / "plan", force=True)
    assert {row.name for row in await ben.ps() if row.reason.startswith("not shared (")} == {"gone"}


async def test_a_waiting_share_does_not_go_to_another_group_of_the_same_name(
    peers: Peers, tmp_path: Path
) -> None:
    (source := tmp_path / "plan").write_text("for the old group")
    ada = await peers.open("ada")
    engine = await ada.start_engine()
    await engine.agent.ensure_token("boats")
    await unreachable(peers.trackers)
    request = ShareRequest(str(source), "boats", None, False, False, "", Given())
    assert (await engine.waiting_shares.share(request, ignore, is_offline=True)).is_waiting
    await peers.close(ada)
    await reachable(peers.trackers)
    assert (await peers.trackers.call("DELETE", "/v1/groups/boats", session=peers.owner)).status == 200
    await peers.trackers.group("boats", peers.owner)
    ada = await peers.open("ada")
    await ada.start_engine()
    await row_when(ada, lambda row: "another group has its name" in row.reason)
    assert not await files.list_files(host_of(ada), "boats")
