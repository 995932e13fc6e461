"""A running peer stays logged in when the tracker that signed its session is removed, and a thief does not."""

from __future__ import annotations

from pathlib import Path

import jwt
import pytest

from cluster.client.ca_rotation import rotate_ca
from cluster.client.errors import ApiProblem, Unavailable
from peer.home.identity import load_sign_in
from testkit.peers.devices import fast
from testkit.peers.tls_devices import PASSWORD, TlsDevices
from testkit.waiting import until


async def test_another_tracker_signs_the_session(tls_devices: TlsDevices) -> None:
    trackers = tls_devices.trackers
    ada = await tls_devices.add("ada", timings=fast(certify_seconds=0.1))
    await ada.share(Path(__file__))
    client = trackers.client().with_session(tls_devices.sessions["ada"])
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


@pytest.mark.slow
async def test_a_ca_rotation_ends_the_sessions_of_a_removed_tracker(tls_devices: TlsDevices) -> None:
    trackers = tls_devices.trackers
    ada = await tls_devices.add("ada", first="n3", timings=fast(certify_seconds=600.0))
    await ada.share(Path(__file__))
    # The thief of n3 could sign such a session for any user.
    forged = (await trackers.client("n3").login("ada", PASSWORD)).session
    await trackers.terminate("n3")
    operator = trackers.client("n1", "n2", operator=True)
    await operator.remove_node("n3")

    await rotate_ca(operator, lambda note: None)
    with pytest.raises(ApiProblem) as rejection:
        await trackers.client("n1").with_session(forged).whoami()
    assert (rejection.value.code, rejection.value.problem.field) == ("unauthenticated", "kid")
    await tls_devices.token(ada, "n1")  # The running peer has renewed its session in time.

    # The thief has the old CA's key, so only pinned node keys keep the new one from an impostor.
    pinned, nodes = trackers.client("n1"), (await operator.list_nodes()).nodes
    await pinned.pin([node.key_fingerprint for node in nodes if node.id == "n1"])
    assert (await pinned.status()).node == "n1"
    with pytest.raises(Unavailable, match="certificate"):
        await pinned.status(at=trackers.nodes["n2"].url)
