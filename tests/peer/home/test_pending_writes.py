"""Idempotency keys: the trackers apply a write only once if a command is killed before the response and repeated."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock

import orjson
import pytest
from aiohttp import web

from cluster.api.types import Problem
from cluster.client.client import TrackerClient
from cluster.client.errors import ApiProblem, TrackerError, Unavailable, UnknownOutcome
from cluster.client.idempotency import new_idempotency_key
from cluster.http import dispatcher
from cluster.service.request import Request
from peer.home.pending_writes import KEY_SECONDS_MAX, PendingWrites
from peer.home.state_db import StateDatabase
from state_machine import limits
from testkit.forked_cli import fork_or_spawn
from testkit.peers.devices import Devices
from testkit.tls import ca_file
from testkit.trackers.in_memory import PASSWORD
from testkit.waiting import until
from trimaran.errors import Exit


def command(home: Path, trackers: str, *argv: str) -> subprocess.Popen[bytes]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
    options = ["--json", "--ca", str(ca_file()), "--home", str(home), "--trackers", trackers]
    return fork_or_spawn(
        [sys.executable, "-m", "trimaran", *argv, *options],
        env=kept | {"TRIMARAN_PASSWORD": PASSWORD, "TRIMARAN_NEW_PASSWORD": PASSWORD + "!"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )


async def _nothing(devices: Devices) -> None:
    """A client whose home is fully set up."""


async def _asks(devices: Devices) -> None:
    login = await devices.trackers.user("zoe")
    reply = await devices.trackers.call("POST", "/v1/groups/boats/join-requests", login=login)
    assert reply.status == 200


async def _is_member(devices: Devices) -> None:
    await _asks(devices)
    await devices.trackers.member("boats", "zoe", "accept", devices.owner_login)


@pytest.mark.parametrize(
    ("argv", "before"),
    [
        pytest.param(("group", "create", "hulls"), _nothing, marks=pytest.mark.long),
        pytest.param(("member", "accept", "boats", "zoe"), _asks, marks=pytest.mark.long),
        (("member", "remove", "boats", "zoe"), _is_member),
        pytest.param(("member", "role", "boats", "zoe", "admin"), _is_member, marks=pytest.mark.long),
        pytest.param(("group", "delete", "boats"), _nothing, marks=pytest.mark.long),
        (("group", "leave", "boats"), _nothing),
        (("register", "yan"), _nothing),
        (("passwd", "--yes"), _nothing),
    ],
    ids=lambda value: "-".join(value[:2]) if isinstance(value, tuple) else "",
)
async def test_a_repeated_command_gets_the_original_response(
    devices: Devices,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    argv: tuple[str, ...],
    before: Callable[[Devices], Awaitable[None]],
) -> None:
    ada = await devices.add("ada")
    await before(devices)
    await ada.stop()
    home = tmp_path / ("yan" if argv == ("register", "yan") else "ada")  # A home belongs to one user.
    is_applied, is_abandoned = asyncio.Event(), asyncio.Event()
    send = dispatcher._send_small

    async def withhold_response(request: Request, body: bytes, headers: dict[str, str]) -> web.StreamResponse:
        if request.request_id and not is_abandoned.is_set():
            is_applied.set()
            # The daemon outlives the command, and closes this connection when it notices that the command is gone.
            await until(lambda: request.http_request.transport is None)
            is_abandoned.set()
        return await send(request, body, headers)

    monkeypatch.setattr(dispatcher, "_send_small", withhold_response)
    first = command(home, devices.trackers[0].url, *argv)
    try:
        async with asyncio.timeout(60):
            await is_applied.wait()
    finally:
        first.send_signal(signal.SIGKILL)
        await asyncio.to_thread(first.wait)
    await until(is_abandoned.is_set)
    again = command(home, devices.trackers[1].url, *argv)
    printed, errors = await asyncio.to_thread(again.communicate)
    assert again.returncode == Exit.DONE, errors
    assert orjson.loads(printed)


async def test_a_key_is_used_until_the_outcome_is_known(tmp_path: Path) -> None:
    database = StateDatabase(tmp_path / "state.db")
    seen: list[str] = []

    async def unknown(key: str) -> None:
        seen.append(key)
        raise UnknownOutcome("lost", idempotency_key=key)

    async def rejected(key: str) -> None:
        seen.append(key)
        raise ApiProblem(
            Problem(
                type="/problems/conflict",
                title="",
                status=409,
                detail="",
                outcome="definite",
                code="conflict",
            )
        )

    async def done(key: str) -> str:
        seen.append(key)
        return key

    writes = PendingWrites(database)
    for write in (unknown, unknown):
        with pytest.raises(UnknownOutcome):
            await writes.run_once("join/ana/crew", write)
    assert seen[0] == seen[1]
    with pytest.raises(UnknownOutcome):
        await writes.run_once("join/ana/boats", unknown)
    assert seen[2] != seen[1], "another intent is another request"
    database.close()

    database = StateDatabase(tmp_path / "state.db")
    writes = PendingWrites(database)
    with pytest.raises(ApiProblem):
        await writes.run_once("join/ana/boats", rejected)
    assert seen[3] == seen[2], "it survives a restart"
    assert await writes.run_once("join/ana/boats", done) not in seen[:4], "a rejection is an end"
    assert await writes.run_once("join/ana/boats", done) != seen[4], "and so is an answer"
    database.close()


@pytest.mark.parametrize("code", ["request-too-old", "request-mismatch"])
async def test_a_saved_key_that_the_trackers_reject_is_replaced(tmp_path: Path, code: str) -> None:
    database = StateDatabase(tmp_path / "state.db")
    database.put_pending("join/ana/crew", kept := new_idempotency_key())
    seen: list[str] = []

    async def write(key: str) -> str:
        seen.append(key)
        if key == kept:
            indefinite = code == "request-too-old"
            raise ApiProblem(
                Problem(
                    type=f"/problems/{code}",
                    title="",
                    status=409,
                    detail="",
                    code=code,
                    outcome="indefinite" if indefinite else "definite",
                )
            )
        return key

    assert await PendingWrites(database).run_once("join/ana/crew", write) == seen[1]
    assert seen[0] == kept
    assert database.pending("join/ana/crew") is None
    database.close()


async def test_a_write_whose_key_the_trackers_have_forgotten_is_sent_with_a_new_key(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CACHED_REQUESTS_MAX", 2)
    database = StateDatabase(tmp_path / "state.db")
    database.put_pending("ada/create/hulls", new_idempotency_key())
    login = await devices.trackers.user("ada")
    urls = [node.url for node in devices.trackers.nodes]
    async with TrackerClient(urls, ca=ca_file(), login=login, write_deadline_seconds=5) as client:
        for number in range(4):
            await client.create_group(f"g{number}")
        done = await PendingWrites(database).run_once(
            "ada/create/hulls", lambda key: client.with_idempotency_key(key).create_group("hulls")
        )
        assert done.revision
    assert database.pending("ada/create/hulls") is None
    database.close()


async def test_a_key_outlasts_a_retry_that_reaches_no_tracker(tmp_path: Path) -> None:
    database = StateDatabase(tmp_path / "state.db")
    write = AsyncMock(side_effect=[UnknownOutcome("No response."), Unavailable("No connection."), None])
    for _ in range(3):
        with suppress(TrackerError):
            await PendingWrites(database).run_once("join/ana/crew", write)
    assert len({call.args for call in write.await_args_list}) == 1
    database.close()


async def test_an_old_key_is_not_used_again(tmp_path: Path) -> None:
    """A user who joined, was removed and asks to join again must not get the response to the first request."""
    database = StateDatabase(tmp_path / "state.db")
    long_ago = time.time_ns() // 1_000_000 - round(KEY_SECONDS_MAX * 1000) - 1000
    database.put_pending("join/ana/crew", kept := new_idempotency_key(wall_milliseconds=lambda: long_ago))

    async def write(key: str) -> str:
        return key

    assert await PendingWrites(database).run_once("join/ana/crew", write) != kept
    database.close()


async def test_a_write_is_sent_although_its_key_cannot_be_saved(tmp_path: Path) -> None:
    """This happens on a full disk."""
    StateDatabase(tmp_path / "state.db").close()
    database = StateDatabase(tmp_path / "state.db")
    database.connection.execute("PRAGMA query_only=ON")

    async def write(key: str) -> str:
        return key

    assert await PendingWrites(database).run_once("join/ana/crew", write)
    assert database.pending("join/ana/crew") is None
    database.close()
