"""A running peer stays logged in when the tracker that signed its session is removed."""

from __future__ import annotations

from pathlib import Path

import jwt

from peer.home.identity import load_sign_in
from testkit.peers.devices import fast
from testkit.peers.tls_devices import TlsDevices
from testkit.waiting import until


async def test_another_tracker_signs_the_session(tls_devices: TlsDevices) -> None:
    trackers = tls_devices.trackers
    ada = await tls_devices.add("ada", timings=fast(certify_seconds=0.1))
    await ada.share(Path(__file__))
    client = trackers.client().as_session(tls_devices.sessions["ada"])
    nodes = {key.key_id: key.node_id for key in (await client.list_signing_keys()).keys}

    def signer() -> str:
        sign_in = load_sign_in(ada.home)
        assert sign_in is not None
        return nodes[jwt.get_unverified_header(sign_in.session)["kid"]]

    removed = signer()
    others = [node for node in trackers.nodes if node != removed]
    await trackers.terminate(removed)
    await trackers.client(*others, operator=True).remove_node(removed)
    await until(lambda: signer() != removed, 20)
