"""Tests that dial-back checks give correct results, and never connect to a third party."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import orjson
import pytest
from aiohttp import web

from cluster.service.peers import dial_back
from testkit.logins import peer_id, peer_key
from testkit.network.ports import free_ports
from testkit.tls import peer_server_tls
from testkit.trackers.in_memory import Trackers, running

ME = peer_id("ada")


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    async with running(tmp_path) as started:
        yield started


async def checked(trackers: Trackers, address: str) -> tuple[str, str]:
    login = await trackers.user("ada")
    reply = await trackers.call(
        "POST", f"/v1/peers/{ME}/check", body={"addresses": [address]}, login=login, key=""
    )
    assert reply.status == 200, reply.body
    assert abs(reply.json["now_ms"] - time.time() * 1000) < 60_000
    (check,) = reply.json["addresses"]
    return check["result"], check["reason"]


@pytest.fixture
async def peer() -> AsyncIterator[str]:
    """The URL of a server that responds as the peer `me`."""

    async def hello(request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(body=orjson.dumps({"peer_id": ME}))

    runner = web.ServerRunner(web.Server(hello))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=peer_server_tls(peer_key("ada"))).start()
    yield f"https://127.0.0.1:{runner.addresses[0][1]}"
    await runner.cleanup()


async def test_a_responding_peer_is_reached(trackers: Trackers, peer: str) -> None:
    assert await checked(trackers, peer) == ("reached", "")


async def test_all_failures_have_the_same_reason_and_duration(
    trackers: Trackers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a member could scan the ports of this host."""
    monkeypatch.setattr(dial_back, "SECONDS", 0.3)
    other_program = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    silent = await asyncio.start_server(lambda _, __: None, "127.0.0.1", 0)
    open_ports = [server.sockets[0].getsockname()[1] for server in (other_program, silent)]
    login = await trackers.user("ada")
    for port in (*open_ports, *free_ports(1)):
        begin = time.monotonic()
        reply = await trackers.call(
            "POST",
            f"/v1/peers/{ME}/check",
            body={"addresses": [f"https://127.0.0.1:{port}"]},
            login=login,
            key="",
        )
        assert reply.json["addresses"][0]["reason"] == dial_back.NO_RESPONSE
        assert time.monotonic() - begin >= 0.3
    for server in (other_program, silent):
        server.close()


@pytest.mark.parametrize(
    "address", ["https://198.51.100.7:80", "https://[2001:db8::7]:80", "https://h/x", "ftp://h"]
)
async def test_other_hosts_are_never_dialled(
    trackers: Trackers, monkeypatch: pytest.MonkeyPatch, address: str
) -> None:
    monkeypatch.setattr(asyncio, "open_connection", None)
    result, reason = await checked(trackers, address)
    assert result == "untried"
    assert reason


async def test_too_many_concurrent_checks_are_rejected(trackers: Trackers) -> None:
    login = await trackers.user("ada")
    body = {"addresses": [f"https://127.0.0.1:{free_ports(1)[0]}"]}
    replies = await asyncio.gather(
        *(
            trackers.call("POST", f"/v1/peers/{ME}/check", body=body, login=login, key="")
            for _ in range(dial_back.RUNNING_PER_NETWORK_MAX + 2)
        )
    )
    assert sorted(reply.status for reply in replies)[-3:] == [200, 503, 503]


async def test_only_the_owner_of_a_peer_can_have_it_dialled(trackers: Trackers) -> None:
    await trackers.user("ada")
    ben = await trackers.user("ben")
    reply = await trackers.call("POST", f"/v1/peers/{ME}/check", body={"addresses": []}, login=ben, key="")
    assert reply.status == 403
