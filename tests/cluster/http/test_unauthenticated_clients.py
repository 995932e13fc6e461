"""Tests that floods of unauthenticated connections and requests cannot lock users out."""

from __future__ import annotations

import asyncio
import resource
import socket
import ssl
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from cluster.http.server import connections_max
from state_machine.commands import PublishVersion
from testkit.logins import make_login, peer_id, peer_of
from testkit.tls import login_tls, tracker_tls
from testkit.trackers.in_memory import PASSWORD, Trackers, running
from testkit.waiting import until
from trimaran.network.acceptor import HandshakeRateLimiter
from trimaran.network.handshakes import WORKERS
from trimaran.tasks import cancel_and_wait


@contextmanager
def few_descriptors(free: int) -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (free, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


async def silent_connections(port: int, count: int, hosts: int = 10) -> list[socket.socket]:
    """Open connections from several loopback addresses, and send nothing."""
    loop, opened = asyncio.get_running_loop(), []
    for number in range(count):
        connection = socket.socket()
        connection.setblocking(False)
        connection.bind((f"127.0.0.{2 + number % hosts}", 0))
        await loop.sock_connect(connection, ("127.0.0.1", port))
        opened.append(connection)
    return opened


async def limited_site(trackers: Trackers) -> int:
    """Serve the first node on another port, with the limits of a real node on handshakes. Return the port."""
    node = trackers[0]
    listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
    node.runner.server.tls = tracker_tls()
    node.runner.server.accept_from(listener)
    return listener.getsockname()[1]


async def unauthenticated_connections(
    trackers: Trackers, count: int, request_start: bytes
) -> list[asyncio.StreamWriter]:
    """Complete handshakes from several loopback addresses, and send only the start of a request."""
    writers = []
    for number in range(count):
        _, writer = await trackers[0].connect(local_addr=(f"127.0.0.{2 + number % 10}", 0))
        writer.write(request_start)
        writers.append(writer)
    return writers


async def test_new_accounts_from_one_address_are_limited(tmp_path: Path) -> None:
    async with running(tmp_path, changes={"registrations_per_address": 3}) as trackers:
        sessions = [await trackers.user(name) for name in ("ann", "bob", "cia")]
        body = {"user": "dan", "password": PASSWORD}
        rejected = await trackers.call("POST", "/v1/users", body=body)
        assert (rejected.status, rejected.code) == (429, "rate-limited")
        assert 0 < rejected.json["retry_after_seconds"] <= 100
        assert (await trackers.call("GET", "/v1/groups", login=sessions[0])).status == 200
        await trackers.login("ann")


async def test_large_requests_of_one_user_are_limited_and_small_ones_are_not(tmp_path: Path) -> None:
    async with running(tmp_path, changes={"user_rows_per_second": 1}) as trackers:
        ann = await trackers.user("ann")
        await trackers.group("boats", ann)
        for number in range(300):
            await trackers[0].service.write_idempotent(
                PublishVersion("boats", f"f{number}", "file", 1, 1, 16384, "a" * 64, True, "ann", 0, 0)
            )
        for expected in (200, 503):
            assert (await trackers.call("GET", "/v1/groups/boats/files", login=ann)).status == expected
        fact = {"group": "boats", "name": "f0", "manifest_id": "a" * 64, "complete": True}
        for count, expected in ((300, 503), (3, 200)):
            body = {"addresses": [], "updates": [fact] * count}
            announced = await trackers.call(
                "POST", f"/v1/peers/{peer_id('ann')}/announce", body=body, login=ann
            )
            assert announced.status == expected


async def test_a_write_flood_by_one_user_is_rejected_without_affecting_others(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, changes={"user_changes_per_second": 1}) as trackers:
        ann, bob = await trackers.user("ann"), await trackers.user("bob")
        replies = [
            await trackers.call("POST", "/v1/groups", body={"name": f"g{number}"}, login=ann)
            for number in range(60)
        ]
        assert [reply.status for reply in replies[:40]] == [200] * 40
        # The limit refills meanwhile, so any single later request may succeed.
        assert {reply.status for reply in replies[40:]} - {200} == {429}
        assert (await trackers.call("POST", "/v1/groups", body={"name": "bobs"}, login=bob)).status == 200


async def test_silent_connections_do_not_block_users(tmp_path: Path) -> None:
    async with running(tmp_path) as trackers:
        port, tls = await limited_site(trackers), login_tls()
        opened = await silent_connections(port, 600)
        try:
            async with trackers.http.get(f"https://127.0.0.1:{port}/readyz", ssl=tls) as response:
                assert response.status == 200
            # The user did not have to wait until the silent connections timed out.
            opened[-1].setblocking(False)
            with pytest.raises(BlockingIOError):
                opened[-1].recv(1)
        finally:
            for connection in opened:
                connection.close()


async def test_a_slow_handshake_delays_neither_the_event_loop_nor_other_networks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A crafted certificate keeps OpenSSL busy for seconds. Here, one handshake lasts until the test ends it."""
    is_stuck, may_continue = threading.Event(), threading.Event()
    do_handshake = ssl.SSLObject.do_handshake

    def stall_the_first(session: ssl.SSLObject) -> None:
        if session.server_side and not is_stuck.is_set():
            is_stuck.set()
            assert threading.current_thread() is not threading.main_thread()
            may_continue.wait()
        do_handshake(session)

    async def is_ready(source: str) -> bool:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls, local_addr=(source, 0))
        with closing(writer):
            writer.write(b"GET /readyz HTTP/1.1\r\nHost: x\r\n\r\n")
            return (await reader.readline()).startswith(b"HTTP/1.1 200")

    monkeypatch.setattr(ssl.SSLObject, "do_handshake", stall_the_first)
    monkeypatch.setattr("cluster.http.server._HANDSHAKE_SECONDS", 600)
    attacker, *others = (f"127.0.0.{number}" for number in range(2, 250))
    user = next(other for other in others if (hash(other) - hash(attacker)) % WORKERS)
    async with running(tmp_path) as trackers:
        port, tls = await limited_site(trackers), login_tls()
        slow = asyncio.create_task(is_ready(attacker))
        try:
            await until(is_stuck.is_set)
            assert await is_ready(user)
            assert not slow.done()
        finally:
            may_continue.set()
        assert await slow


@pytest.mark.skipif(
    sys.platform != "linux", reason="optional: only Linux reports that a client has disconnected"
)
async def test_disconnected_clients_do_not_use_a_handshake_turn() -> None:
    """After a tracker fails, thousands of peers connect to the others, and many give up while queued."""
    pace = HandshakeRateLimiter(200)

    async def gets_turn(*, leaves: bool) -> bool:
        opened, caller = socket.socketpair()
        with opened, caller:
            caller.send(b"the greeting of TLS")
            if leaves:
                caller.close()
            try:
                await pace.wait_for_turn(opened, "one network")
            except ConnectionResetError:
                return False
            return True

    turns = await asyncio.gather(*(gets_turn(leaves=n % 3 > 0) for n in range(90)))
    assert turns == [True, False, False] * 30


@pytest.mark.parametrize(("networks", "newcomer_waits"), [(20, False), (500, True)])
async def test_handshakes_are_limited_however_many_networks_connect(
    monkeypatch: pytest.MonkeyPatch, networks: int, newcomer_waits: bool
) -> None:
    """One IPv6 site has 65,536 networks."""
    limiter = HandshakeRateLimiter(200)
    monkeypatch.setattr("trimaran.network.acceptor._ROUND_SECONDS", 3600)  # The window never ends.
    opened, caller = socket.socketpair()
    with opened, caller:
        flood = [f"network {number}" for number in range(networks) for _ in range(1000 // networks)]
        turns = [asyncio.create_task(limiter.wait_for_turn(opened, name)) for name in (*flood, "newcomer")]
        await asyncio.sleep(0)
        has_started = [turn.done() for turn in turns]
        await cancel_and_wait(*turns)
    assert sum(has_started) <= 100
    assert has_started[-1] is not newcomer_waits


@pytest.mark.parametrize(
    "request_start", [b"", b"POST /v1/cluster/joins HTTP/1.1\r\nHost: x\r\nContent-Length: 50\r\n\r\n{"]
)
async def test_unauthenticated_clients_cannot_take_user_connection_slots(
    tmp_path: Path, request_start: bytes
) -> None:
    async with running(tmp_path, changes={"connections_max": 80}) as trackers:
        ana = await trackers.user("ana")
        assert trackers[0].runner.server is not None
        users_connections = len(trackers[0].runner.server.connections)
        opened = await unauthenticated_connections(trackers, 100, request_start)
        try:
            await until(lambda: len(trackers[0].runner.server.connections) <= 20 + users_connections)  # type: ignore[union-attr]
            assert (await trackers.call("GET", "/v1/logins/current", login=ana)).status == 200
            await trackers.login("ana")  # A new device can still connect.
        finally:
            for connection in opened:
                connection.close()


async def test_the_connection_limit_stays_below_the_file_descriptor_limit(tmp_path: Path) -> None:
    async with running(tmp_path) as trackers:
        with few_descriptors(1024):
            assert connections_max(trackers[0].service.settings) == 768


@pytest.mark.parametrize(
    "address", ["\x01" * 256, "https://127.0.0.1:80/reset?x=", "http://127.0.0.1:80", "ftp://a:1"]
)
async def test_only_valid_peer_addresses_can_be_announced(tmp_path: Path, address: str) -> None:
    async with running(tmp_path) as trackers:
        ana = await trackers.user("ana")
        reply = await trackers.announce(peer_of(ana), ana, addresses=[address])
        assert (reply.status, reply.json["field"]) == (400, "addresses")


async def test_one_user_cannot_take_all_watches(tmp_path: Path) -> None:
    async with running(tmp_path, changes={"user_watchers_max": 2}) as trackers:
        ana, ben = await trackers.user("ana"), await trackers.user("ben")
        hub = trackers[0].service.hub
        async with (
            trackers.http.get(f"{trackers[0].url}/v1/watch", ssl=login_tls(ana)),
            trackers.http.get(f"{trackers[0].url}/v1/watch", ssl=login_tls(ana)),
        ):
            await until(lambda: len(hub) == 2)
            assert (await trackers.call("GET", "/v1/watch", login=ana)).code == "overloaded"
            async with trackers.http.get(f"{trackers[0].url}/v1/watch", ssl=login_tls(ben)) as bens:
                assert bens.status == 200


async def test_failures_of_others_at_the_same_address_do_not_block_a_sign_in(tmp_path: Path) -> None:
    async with running(tmp_path, changes={"attempts_per_address": 5}) as trackers:
        await trackers.user("ana")
        for number in range(5):
            body = {"user": f"invented{number}", "password": "wrong"}
            await trackers.call("POST", "/v1/logins", body=body, login=make_login())
        reply = await trackers.call(
            "POST", "/v1/logins", body={"user": "invented", "password": "wrong"}, login=make_login()
        )
        assert reply.code == "rate-limited"
        await trackers.login("ana")


async def test_incomplete_requests_do_not_take_request_slots(tmp_path: Path) -> None:
    async with running(tmp_path, changes={"requests_max": 5}) as trackers:
        request_start = (
            b"POST /v1/cluster/joins HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
            b"Content-Length: 50\r\n\r\n{"
        )
        opened = await unauthenticated_connections(trackers, 20, request_start)
        try:
            await trackers.user("ana")
        finally:
            for connection in opened:
                connection.close()
