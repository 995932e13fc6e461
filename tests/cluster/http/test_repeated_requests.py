"""Tests that a retried request gets the original response, even after time has passed."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from cluster.api.routes import BY_NAME
from cluster.client.idempotency import new_idempotency_key
from state_machine import limits
from testkit.logins import make_login
from testkit.trackers.in_memory import PASSWORD, running


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        ("/v1/invites", {"grant": {"type": "group", "group": "boats"}}),
        ("/v1/invites", {"grant": {"type": "key", "group": "boats", "name": "ci"}}),
        ("/v1/invites", {"grant": {"type": "device"}}),
        ("/v1/cluster/users/ana/recovery", {}),
        ("/v1/cluster/invites", {"grant": {"type": "account"}}),
        ("/v1/cluster/invites", {"grant": {"type": "tracker"}}),
    ],
    ids=["group", "key", "device", "recovery", "account", "tracker"],
)
async def test_a_repeated_request_reports_the_stored_expiry(
    tmp_path: Path, path: str, fields: dict[str, object]
) -> None:
    ahead_ms = 0
    async with running(tmp_path, wall_ms=lambda: time.time_ns() // 1_000_000 + ahead_ms) as trackers:
        ana = await trackers.user("ana")
        await trackers.group("boats", ana)
        login = None if path.startswith("/v1/cluster/") else ana
        body, key = {"secret_hash": "0" * 64, "valid_seconds": 3600} | fields, new_idempotency_key()
        first = await trackers.call("POST", path, body=body, login=login, key=key)
        assert first.status == 200, first.body
        ahead_ms = 30_000
        second = await trackers.call("POST", path, body=body, login=login, key=key)
        assert second.json == first.json


@pytest.mark.parametrize("kind", ["account", "group", "device"])
async def test_an_attacker_without_the_secret_cannot_make_a_redemption_too_old(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """The attacker's request names the same user, has a future timestamp, and is then evicted from the cache."""
    monkeypatch.setattr(limits, "CACHED_REQUESTS_MAX", 1)
    async with running(tmp_path) as trackers:

        async def redeem(secret: str, ahead_ms: int) -> str:
            account = {"user": "ana", "password": PASSWORD}
            route, body = {
                "account": ("register", account | {"invite": secret}),
                "group": ("register_with_invite", {"user": "ana", "secret": secret}),
                "device": ("redeem_device_invite", {"user": "ana", "secret": secret}),
            }[kind]
            minted = f"{time.time_ns() // 1_000_000 + ahead_ms:012x}"
            key = f"{minted[:8]}-{minted[8:]}{new_idempotency_key()[13:]}"
            path = BY_NAME[route].path.format(group="boats")
            return (await trackers.call("POST", path, body=body, key=key, login=make_login())).code

        assert await redeem("a guess", ahead_ms=500_000) != "invalid"
        await trackers.user("mal")
        assert await redeem("a guess", ahead_ms=0) == "request-too-old"
        assert await redeem("the secret", ahead_ms=0) != "request-too-old"
