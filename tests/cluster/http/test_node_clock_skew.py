"""Tests that a node with a skewed clock rejects requests, so that clients fail over to another node."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.client.client import TrackerClient
from testkit.logins import log_in, peer_of
from testkit.tls import ca_file
from testkit.trackers.in_memory import PASSWORD, running


@pytest.mark.parametrize("minutes", [-50, 5, 600_000])
async def test_a_node_with_a_wrong_clock_serves_no_users(tmp_path: Path, minutes: int) -> None:
    async with running(tmp_path, 3) as trackers:
        login = await trackers.user("ada")
        wrong = trackers[1]
        wrong.consensus.ahead_ms = minutes * 60_000
        wrong.service.wall_ms = lambda: trackers[0].service.wall_ms() + minutes * 60_000
        reply = await trackers.call("GET", "/v1/groups", login=login, node=1)
        assert (reply.status, reply.code) == (503, "unavailable")
        assert f"{abs(minutes)} minutes" in reply.json["detail"]
        assert f"{abs(minutes)} minutes" in (await trackers.call("GET", "/v1/status", node=1)).json["reason"]

        async with TrackerClient([wrong.url, trackers[0].url], ca=ca_file()) as client:
            await (await log_in(client, "ada", PASSWORD)).create_group("boats")


async def test_a_node_that_detects_clock_skew_during_a_request_signs_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as trackers:
        ada = await trackers.user("ada")
        await trackers.group("boats", ada)

        async def hear_other_nodes() -> None:
            trackers[0].consensus.ahead_ms = 300_000

        monkeypatch.setattr(trackers[0].service, "barrier", hear_other_nodes)
        reply = await trackers.call(
            "POST", "/v1/groups/boats/tokens", body={"peer_id": peer_of(ada)}, login=ada
        )
        assert reply.status == 503
