"""A repeated request gets the same answer as the first one, although the clock has moved on."""

from __future__ import annotations

import time
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from cluster.client.idempotency import new_key
from cluster.http.operating import operators
from testkit.trackers.in_memory import peer_id, running


@pytest.mark.parametrize(
    "path",
    [
        "/v1/groups/boats/links",
        f"/v1/peers/{peer_id('laptop')}/links",
        "/v1/cluster/users/ana/links",
        "/v1/cluster/links",
    ],
    ids=["group link", "device link", "recovery link", "tracker link"],
)
async def test_a_repeated_request_reports_the_stored_expiry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    ahead_ms = 0
    async with running(tmp_path, wall_ms=lambda: time.time_ns() // 1_000_000 + ahead_ms) as trackers:
        ana = await trackers.user("ana")
        await trackers.group("boats", ana)
        await trackers.peer("laptop", ana)
        # A tracker link needs a CA, and with one the operator would need a certificate.
        authority = Mock(signing_pin=AsyncMock(return_value="pin"), published_new_ca=lambda: None)
        monkeypatch.setattr(trackers[0].service, "authority", authority)
        monkeypatch.setattr(operators, "check_operator", AsyncMock(return_value=operators.LOCAL_PROGRAM))
        body, key = {"secret_hash": "0" * 64, "valid_seconds": 3600}, new_key()
        first = await trackers.call("POST", path, body=body, session=ana, key=key)
        assert first.status == 200, first.body
        ahead_ms = 30_000
        second = await trackers.call("POST", path, body=body, session=ana, key=key)
        assert second.json == first.json
