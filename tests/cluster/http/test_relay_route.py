"""Tests that a relayed connection is closed when its peer loses relay permission or exhausts its quota."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import orjson
import pytest

from state_machine import commands as c
from testkit.invites import group_invite
from testkit.logins import peer_id, peer_of
from testkit.tls import login_tls
from testkit.trackers.in_memory import Trackers, running
from testkit.waiting import HANG_SECONDS
from trimaran.network.dialing import client_hello

PEER = peer_id("ben")
RELAY = f"/v1/peers/{PEER}/relay"
LATER_MS = 1 << 60


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    changes = {"relay_connections_max": 10, "relay_user_bytes_per_day": 1000}
    async with running(tmp_path, changes=changes) as started:
        started.ben = await started.user("ben")
        await started.group("crew", await started.user("ana"), {"ben": started.ben})
        yield started


@asynccontextmanager
async def relayed(trackers: Trackers) -> AsyncIterator[tuple[asyncio.StreamWriter, asyncio.StreamReader]]:
    """Yield both ends of a relayed connection to ben's peer, after the peer's control request has closed."""

    async def connect(first: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            reader, writer = await asyncio.open_connection(*listener.getsockname())
            accepted, _ = listener.accept()
        accepted.setblocking(False)
        writer.write(first)
        assert await trackers[0].service.relay.receive(accepted, "127.0.0.1")
        return reader, writer

    greeting = b"\x16\3\1\0\x3d\0\0\0\x39\0\x37\0\0\x34" + PEER.encode()
    async with trackers.http.post(trackers[0].url + RELAY, ssl=login_tls(trackers.ben)) as waiting:
        _, caller = await connect(greeting)
        while not (ticket := orjson.loads(await waiting.content.readline()).get("ticket")):
            pass
        reader, called = await connect(client_hello(ticket))
    try:
        async with asyncio.timeout(HANG_SECONDS):
            assert await reader.readexactly(len(greeting)) == greeting
            with suppress(ConnectionResetError):
                yield caller, reader
    finally:
        caller.close()
        called.close()


@pytest.mark.parametrize(
    "command",
    [
        c.DisableUser("ben", 1, LATER_MS),
        c.DeleteUser("ben", 1, LATER_MS),
        c.ChangePassword("ben", "h", 1),
        c.RemovePeer(PEER, "ben", 1, LATER_MS),
        c.RemoveMember("crew", "ben", "ana", 1, LATER_MS),
    ],
    ids=lambda command: type(command).__name__,
)
async def test_a_connection_is_closed_when_the_permission_is_revoked(
    trackers: Trackers, command: c.AnyCommand
) -> None:
    async with relayed(trackers) as (_, reader):
        await trackers[0].service.write_idempotent(command)
        assert await reader.read() == b""
        assert (await trackers.call("POST", RELAY, login=trackers.ben)).status >= 400


async def test_a_connection_is_closed_at_the_quota(trackers: Trackers) -> None:
    async with relayed(trackers) as (caller, reader):
        caller.write(bytes(1 << 20))
        # The read that crosses the quota is still relayed.
        assert len(await reader.read()) <= 1000 + (128 << 10)


async def test_an_outsider_with_an_old_account_cannot_use_the_relay_or_see_groups(trackers: Trackers) -> None:
    mal = await trackers.user("mal")
    await trackers.group("own", mal)
    peer = peer_of(mal)
    await trackers[0].service.write_idempotent(c.ClaimTracker("n1", "ana", True, None))
    rejected = await trackers.call("POST", f"/v1/peers/{peer}/relay", login=mal)
    assert rejected.status == 403 and "owner for a group invite" in rejected.json["hint"]
    for method, path in (("GET", "/v1/groups/{}"), ("POST", "/v1/groups/{}/join-requests")):
        real, none = [await trackers.call(method, path.format(name), login=mal) for name in ("crew", "none")]
        assert (real.status, real.json["detail"]) == (404, none.json["detail"].replace("none", "crew"))
    listed = await trackers.call("GET", "/v1/groups", login=mal)
    assert [group["name"] for group in listed.json["groups"]] == ["own"]

    for command in (
        group_invite("crew", "a" * 64, 1, LATER_MS, False, "ana", 1),
        c.EnterGroup("crew", "a" * 64, "mal", 1),
    ):
        await trackers[0].service.write_idempotent(command)
    async with trackers.http.post(f"{trackers[0].url}/v1/peers/{peer}/relay", ssl=login_tls(mal)) as waiting:
        assert waiting.status == 200, "following the hint grants access"
