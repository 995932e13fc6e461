"""The rounds of a keeper: when the next is due, and what it says when one fails."""

from __future__ import annotations

from pathlib import Path

from cluster.client.client import TrackerClient
from peer.verbs.perform import perform
from testkit.peers.sessions import Peers, host_of
from testkit.trackers.in_memory import running
from testkit.waiting import until


async def test_the_keeper_of_an_empty_group_learns_how_often_it_must_look(tmp_path: Path) -> None:
    async with running(tmp_path / "trackers", 1, changes={"silence_seconds": 1.0}) as trackers:
        peers = Peers(trackers, tmp_path)
        try:
            session = await peers.open("ana")
            engine = await session.start_engine(resume=True)
            arguments = {"group": "boats", "folder": str(tmp_path / "kept")}
            await perform(host_of(session), "client.keep", arguments, lambda *_: None)
            patience_seconds = trackers[0].service.census("boats").patience_ms / 1000
            assert await engine.keepers.by_group["boats"].try_round() < patience_seconds
        finally:
            await peers.close_all()


async def test_a_keeper_whose_session_has_ended_says_how_to_sign_in(peers: Peers, tmp_path: Path) -> None:
    session = await peers.open("ana")
    engine = await session.start_engine(resume=True)
    arguments = {"group": "boats", "folder": str(tmp_path / "kept")}
    await perform(host_of(session), "client.keep", arguments, lambda *_: None)
    assert isinstance(engine.client, TrackerClient)
    await engine.client.logout()
    keeper = engine.keepers.by_group["boats"]
    await until(lambda: engine.agent.credentials.session_error is not None)
    await keeper.try_round(looks_at_all=True)
    assert "trimaran login ana" in (await keeper.report()).reason
