"""Tests that a revoked login can neither write nor use up the quotas of its former user."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from cluster.api.logins import Login
from testkit.logins import peer_of
from testkit.trackers.in_memory import PASSWORD, Trackers, running

LOGIN = "/v1/logins/current"


@pytest.mark.parametrize(("method", "path"), [("DELETE", LOGIN), ("PUT", "/v1/users/me/password")])
async def test_a_revoked_login_does_not_use_the_write_quota_of_its_user(
    tmp_path: Path, method: str, path: str
) -> None:
    async with running(tmp_path, changes={"user_changes_per_second": 1}, monotonic=lambda: 0.0) as trackers:
        stolen = await trackers.user("ana")
        assert (await trackers.call("DELETE", LOGIN, login=stolen)).status == 200
        body = {"password": PASSWORD, "new_password": PASSWORD} if method == "PUT" else None
        flood = [await trackers.call(method, path, body=body, login=stolen, key="") for _ in range(50)]
        assert flood[-1].code == "rate-limited"
        await trackers.group("crew", await trackers.login("ana"))


class Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def get(self, path: str) -> int:
        """Send a request, and return the status of the response."""
        self.writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        head = (await self.reader.readuntil(b"\r\n\r\n")).lower()
        await self.reader.readexactly(int(head.split(b"content-length: ")[1].split(b"\r")[0]))
        return int(head.split()[1])


async def connect(trackers: Trackers, login: Login, cleanup: ExitStack) -> Connection:
    connection = Connection(*await trackers[0].connect(login))
    cleanup.callback(connection.writer.close)
    assert await connection.get(LOGIN) == 200
    return connection


async def test_the_connections_of_a_revoked_login_lose_their_user_slots(tmp_path: Path) -> None:
    """There are 4 unauthenticated slots and 10 user slots.

    A full user pool evicts the user's oldest connection.
    """
    async with running(tmp_path, changes={"connections_max": 16}) as trackers:
        own, stolen = await trackers.user("ana"), await trackers.login("ana")
        with ExitStack() as cleanup:
            oldest = await connect(trackers, own, cleanup)
            thieves = [await connect(trackers, stolen, cleanup) for _ in range(8)]
            assert (await trackers.call("DELETE", LOGIN, login=stolen)).status == 200
            for thief in thieves:
                assert await thief.get("/v1/unknown") == 404
            for _ in range(8):
                await connect(trackers, own, cleanup)
            assert await oldest.get(LOGIN) == 200


async def test_a_stolen_device_cannot_use_up_the_rate_limit_for_its_removal(tmp_path: Path) -> None:
    async with running(tmp_path, changes={"user_changes_per_second": 1}, monotonic=lambda: 0.0) as trackers:
        stolen, own = await trackers.user("ana"), await trackers.login("ana")
        path = f"/v1/peers/{peer_of(stolen)}"
        for target in (path, "/v1/groups/missing"):
            flood = [await trackers.call("DELETE", target, login=stolen) for _ in range(50)]
            assert flood[-1].code == "rate-limited"
        assert (await trackers.call("DELETE", path, login=own)).status == 200


async def test_a_write_that_reaches_the_log_after_its_devices_removal_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as trackers:
        stolen, own = await trackers.user("ana"), await trackers.login("ana")
        consensus = trackers[0].service.consensus
        propose = consensus.propose

        async def remove_first(data: bytes, **options: Any) -> Any:
            monkeypatch.setattr(consensus, "propose", propose)
            assert (await trackers.call("DELETE", f"/v1/peers/{peer_of(stolen)}", login=own)).status == 200
            return await propose(data, **options)

        monkeypatch.setattr(consensus, "propose", remove_first)
        reply = await trackers.call("POST", "/v1/groups", body={"name": "loot"}, login=stolen)
        assert reply.code == "denied"
        assert (await trackers.call("GET", "/v1/groups/loot", login=own)).status == 404
