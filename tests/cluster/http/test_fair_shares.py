"""Tests that one account, with all its access keys, gets a bounded share of a node's CPU, memory and pools."""

from __future__ import annotations

import asyncio
import threading
import tracemalloc
from contextlib import AsyncExitStack
from pathlib import Path

import orjson
import pytest

from cluster.api.logins import Login
from cluster.client.idempotency import new_idempotency_key
from testkit.logins import peer_id, peer_of
from testkit.trackers.in_memory import PASSWORD, Trackers, running
from testkit.waiting import until

MIB = 1 << 20


async def key_sessions(trackers: Trackers, creator: str, count: int) -> list[str]:
    """Create a group with `count` access keys. Return a login for each key, whose peer is `peer_id(f"pod{number}")`."""
    await trackers.group("fleet", creator)
    sessions = []
    for number in range(count):
        await trackers.access_key("fleet", creator, f"secret{number}", name=f"key{number}")
        sessions.append(await trackers.login_with_key("fleet", f"secret{number}", f"pod{number}"))
    return sessions


async def connect(
    trackers: Trackers, stack: AsyncExitStack, line: str, login: Login, *headers: str
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a new connection, and send the request line and headers."""
    reader, writer = await trackers[0].connect(login)
    stack.callback(writer.close)
    head = [f"{line} HTTP/1.1", "Host: x", *headers]
    writer.write("\r\n".join([*head, "", ""]).encode())
    return reader, writer


async def status_of(reader: asyncio.StreamReader) -> int:
    return int((await reader.readuntil(b"\r\n\r\n")).split()[1])


async def test_a_body_of_the_wrong_shape_is_rejected_without_building_it(tmp_path: Path) -> None:
    nested = b'{"updates":[' + b"[[[[[[[[]]]]]]]]," * (MIB // 17) + b"[]]}"
    async with running(tmp_path) as trackers:
        ana = await trackers.user("ana")
        path = f"/v1/peers/{peer_of(ana)}/announce"
        tracemalloc.start()
        try:
            reply = await trackers.call("POST", path, data=nested, login=ana)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert (reply.status, reply.json["field"]) == (400, "updates[0]")
        assert peak_bytes < 8 * len(nested)


@pytest.mark.parametrize("caller", ["user", "key", "anonymous"])
async def test_invalid_bodies_use_up_the_quota_of_their_sender(tmp_path: Path, caller: str) -> None:
    changes = {"user_rows_per_second": 100, "key_rows_per_second": 100}
    async with running(tmp_path, changes=changes, monotonic=lambda: 0.0) as trackers:
        ana, ben = await trackers.user("ana"), await trackers.user("ben")
        (key,) = await key_sessions(trackers, ana, 1)
        announce = f"/v1/peers/{peer_id('pod0')}/announce"
        path, login = {
            "user": (announce, ana),
            "key": (announce, key),
            "anonymous": ("/v1/logins", None),
        }[caller]
        garbage = b"[" + b" " * 32_000 + b"]"
        codes = [(await trackers.call("POST", path, data=garbage, login=login)).code for _ in range(6)]
        assert codes == ["invalid"] * 4 + ["overloaded"] * 2
        assert (await trackers.call("POST", announce, data=garbage, login=ben)).code == "invalid"
        await trackers.login("ana")  # Small requests are not affected.


async def test_the_keys_of_one_creator_cannot_exhaust_the_body_memory(tmp_path: Path) -> None:
    async with running(tmp_path, changes={"bodies_bytes_max": MIB}) as trackers, AsyncExitStack() as stack:
        ana = await trackers.user("ana")
        for number, login in enumerate(await key_sessions(trackers, ana, 8)):
            line = f"POST /v1/peers/{peer_id(f'pod{number}')}/announce"
            headers = "Content-Type: application/json", f"Content-Length: {MIB // 4}"
            _, writer = await connect(trackers, stack, line, login, *headers)
            writer.write(b" " * (MIB // 4 - 1))
            await writer.drain()
        path = f"/v1/peers/{peer_of(ana)}/announce"
        padded = orjson.dumps({"addresses": [], "updates": []}) + b" " * (MIB // 5)
        assert (await trackers.call("POST", path, data=padded, login=ana)).status == 200


async def test_the_keys_of_one_creator_cannot_evict_user_connections(tmp_path: Path) -> None:
    async with running(tmp_path, changes={"connections_max": 32}) as trackers, AsyncExitStack() as stack:
        ana = await trackers.user("ana")
        sessions = await key_sessions(trackers, ana, 30)
        for login in [ana, ana, ana, *sessions]:
            reader, _ = await connect(trackers, stack, "GET /v1/watch", login)
            assert await status_of(reader) == 200
        await until(lambda: len(trackers[0].service.hub) <= 20)  # This is the number of user slots.
        assert len(trackers[0].service.hub._by_user.get("ana", ())) == 3


async def test_a_few_accounts_cannot_take_the_last_watches(tmp_path: Path) -> None:
    changes = {"watchers_max": 16, "user_watchers_max": 8}
    async with running(tmp_path, changes=changes) as trackers, AsyncExitStack() as stack:
        for login in [await trackers.user("eve"), await trackers.user("mal")] * 8:
            reader, _ = await connect(trackers, stack, "GET /v1/watch", login)
            await status_of(reader)
        reader, _ = await connect(trackers, stack, "GET /v1/watch", await trackers.user("ana"))
        assert await status_of(reader) == 200


async def test_one_user_cannot_fill_the_queue_for_password_checks(tmp_path: Path) -> None:
    async with running(tmp_path, changes={"hash_queue_max": 4}) as trackers, AsyncExitStack() as stack:
        eve, _ = await trackers.user("eve"), await trackers.user("ana")
        passwords, may_hash = trackers[0].service.passwords, threading.Event()
        passwords._executor.submit(may_hash.wait)
        stack.callback(may_hash.set)
        body = {"password": "a guess", "new_password": PASSWORD}
        changes = [
            asyncio.create_task(
                trackers.call("PUT", "/v1/users/me/password", body=body, login=eve, key=new_idempotency_key())
            )
            for _ in range(5)
        ]
        # Eve may take three of the four slots, so her other two requests are rejected.
        await until(lambda: sum(change.done() for change in changes) == 2)
        assert [change.result().code for change in changes if change.done()] == ["overloaded"] * 2
        sign_in = asyncio.create_task(trackers.login("ana"))
        await until(lambda: sign_in.done() or passwords._queue.used == 4)
        may_hash.set()
        await asyncio.gather(sign_in, *changes)


async def test_the_keys_of_one_creator_share_one_relay_quota(tmp_path: Path) -> None:
    async with (
        running(tmp_path, changes={"relay_connections_max": 10}) as trackers,
        AsyncExitStack() as stack,
    ):
        sessions = await key_sessions(trackers, await trackers.user("ana"), 2)
        for number, login in enumerate(sessions):
            line = f"POST /v1/peers/{peer_id(f'pod{number}')}/relay"
            reader, _ = await connect(trackers, stack, line, login)
            assert await status_of(reader) == 200
        assert len(trackers[0].service.relay._users) == 1
