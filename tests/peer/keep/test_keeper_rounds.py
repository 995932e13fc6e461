"""The rounds of a keeper: when the next is due, and what it says when one fails."""

from __future__ import annotations

from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from cluster.api.tokens import SessionClaims, sign_session
from cluster.client.client import TrackerClient
from peer.home.identity import SignIn
from peer.home.kept_account import KeptAccount, keep_account
from peer.verbs.perform import perform
from testkit.peers.sessions import Peers, host_of
from testkit.trackers.in_memory import PASSWORD, running
from testkit.waiting import until
from trimaran.errors import UnavailableError


async def test_the_keeper_of_an_empty_group_learns_how_often_it_must_look(tmp_path: Path) -> None:
    async with running(tmp_path / "trackers", 1, changes={"silence_seconds": 1.0}) as trackers:
        peers = Peers(trackers, tmp_path)
        try:
            session = await peers.open("ana")
            engine = await session.start_engine(resume=True)
            arguments = {"group": "boats", "folder": str(tmp_path / "kept")}
            await perform(host_of(session), "replicas.add", arguments, lambda *_: None)
            patience_seconds = trackers[0].service.census("boats").patience_ms / 1000
            assert await engine.keepers.by_group["boats"].try_round() < patience_seconds
        finally:
            await peers.close_all()


async def test_a_keeper_whose_session_has_ended_says_how_to_sign_in(peers: Peers, tmp_path: Path) -> None:
    session = await peers.open("ana")
    engine = await session.start_engine(resume=True)
    arguments = {"group": "boats", "folder": str(tmp_path / "kept")}
    await perform(host_of(session), "replicas.add", arguments, lambda *_: None)
    assert isinstance(engine.client, TrackerClient)
    keep_account(tmp_path / "ana", KeptAccount("ana", PASSWORD))
    await engine.client.logout()
    keeper = engine.keepers.by_group["boats"]
    await until(lambda: engine.agent.credentials.session_error is not None)
    await keeper.try_round(looks_at_all=True)
    assert "trimaran login ana" in (await keeper.report()).reason
    assert not await host_of(session).sign_in_again(engine.agent.credentials.session_error)


async def test_a_keeper_signs_in_by_itself_if_the_trackers_have_forgotten_the_key_of_its_session(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.process.serving.SIGN_IN_SECONDS", 0.1)
    session = await peers.open("ana")
    arguments = {"group": "boats", "folder": str(tmp_path / "kept")}
    await perform(host_of(session), "replicas.add", arguments, lambda *_: None)
    keep_account(tmp_path / "ana", KeptAccount("ana", PASSWORD))
    await peers.close(session)
    session = await peers.open("ana")
    claims = SessionClaims(user="ana", session_id="s", epoch=0, issued_at_ms=0, expires_at_ms=0)
    unknown = sign_session(claims, Ed25519PrivateKey.generate(), "of a later tracker")
    session.identity.set_sign_in(SignIn("ana", unknown, "", 0.0))
    login = session.login

    async def fail_once(user: str, password: str) -> None:
        monkeypatch.setattr(session, "login", login)
        raise UnavailableError("The trackers have no leader yet.", code="unavailable")

    monkeypatch.setattr(session, "login", fail_once)
    await session.start_engine(resume=True)

    async def works() -> bool:
        engine = session.engine
        return engine is not None and not (await engine.keepers.reports())[0].reason

    await until(works)
