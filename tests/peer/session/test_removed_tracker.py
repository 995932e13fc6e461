"""A running peer stays signed in when the tracker that signed its session is removed."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

import jwt
import pytest

from peer.home.identity import load_sign_in
from peer.settings import PeerSettings
from testkit.peers.sessions import open_session, share
from testkit.trackers.in_memory import PASSWORD
from testkit.trackers.processes import Trackers
from testkit.waiting import until


async def test_another_tracker_signs_the_session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.tracker.credentials.CERTIFY_SECONDS", 0.1)
    async with AsyncExitStack() as stack:
        trackers = Trackers(tmp_path / "trackers")
        stack.push_async_callback(trackers.close)
        await trackers.start()
        ada = await open_session(
            PeerSettings(home=tmp_path / "ada", trackers=tuple(trackers.urls), ca=trackers.ca)
        )
        stack.push_async_callback(ada.close)
        await ada.register("ada", PASSWORD)
        await ada.login("ada", PASSWORD)
        client = trackers.client().as_session(load_sign_in(tmp_path / "ada").session)
        await client.create_group("boats")
        await share(ada, Path(__file__))
        nodes = {key.key_id: key.node_id for key in (await client.list_signing_keys()).keys}

        def signer() -> str:
            return nodes[jwt.get_unverified_header(load_sign_in(tmp_path / "ada").session)["kid"]]

        removed = signer()
        others = [node for node in trackers.nodes if node != removed]
        await trackers.terminate(removed)
        await trackers.client(*others, operator=True).remove_node(removed)
        await until(lambda: signer() != removed, 20)
