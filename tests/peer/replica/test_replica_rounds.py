"""A replica's periodic check: when the next one is due, and what the replica reports when one fails."""

from __future__ import annotations

from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from cluster.api import types as t
from cluster.api.tokens import SessionClaims, sign_session
from cluster.client.client import TrackerClient
from cluster.client.errors import Unavailable
from peer.home.home import Home
from peer.home.identity import Identity, SignIn, load_sign_in
from peer.home.saved_credentials import SavedCredentials, save_credentials
from testkit.peers.devices import fast, running_devices
from testkit.peers.replicas import Crew
from testkit.trackers.in_memory import PASSWORD
from testkit.waiting import eventually


async def test_the_replica_of_an_empty_group_learns_how_often_it_must_check(tmp_path: Path) -> None:
    async with running_devices(tmp_path, nodes=1, silence_seconds=1.0) as devices:
        ana = await devices.add("ana")
        await ana.replicas.add("boats", tmp_path / "replica")
        patience_seconds = devices.trackers[0].service.copy_counter("boats").claim_timeout_ms / 1000
        assert await ana.internals.engine.replicas.by_group["boats"].run_round() < patience_seconds


async def test_a_replica_whose_session_has_ended_says_how_to_log_in(crew: Crew) -> None:
    ana = crew["ana"]
    await crew.add_replica("ana")
    save_credentials(ana.home, SavedCredentials("ana", PASSWORD))
    sign_in = load_sign_in(ana.home)
    assert sign_in is not None
    async with TrackerClient([crew.trackers[0].url], insecure=True, session=sign_in.session) as trackers:
        await trackers.logout()
    assert "trimaran login ana" in (await crew.until_reason("ana", "session-ended")).reason
    # The saved password must not undo a deliberate end of the session.
    assert not await ana.internals.host.sign_in_again(ana.internals.engine.agent.credentials.session_error)


async def test_a_replica_logs_in_automatically_if_the_trackers_have_lost_its_session_key(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = crew["ana"]
    await crew.add_replica("ana")
    await ana.stop()
    save_credentials(ana.home, SavedCredentials("ana", PASSWORD))
    claims = SessionClaims(user="ana", session_id="s", epoch=0, issued_at_ms=0, expires_at_ms=0)
    unknown = sign_session(claims, Ed25519PrivateKey.generate(), "of a later tracker")
    Identity(Home(ana.home), None, insecure=True).set_sign_in(SignIn("ana", unknown, "", 0.0))
    login = TrackerClient.login

    async def fail_once(*_: object) -> t.SessionResponse:
        monkeypatch.setattr(TrackerClient, "login", login)
        raise Unavailable("The trackers have no leader yet.")

    monkeypatch.setattr(TrackerClient, "login", fail_once)
    await ana.start(timings=fast(sign_in_retry_seconds=0.1))
    await eventually(lambda: crew.report("ana"), lambda report: not report.reason)
