"""Tests that malformed or malicious requests get a problem response, and cause no 500 and no state change."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import orjson
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from cluster.api.routes import ROUTES
from cluster.http.dispatcher import decode_body
from cluster.service.problems import ProblemError
from state_machine import limits
from testkit.logins import make_login, peer_id, peer_of
from testkit.tls import login_tls
from testkit.trackers.in_memory import PASSWORD, Reply, Trackers, file_body, running
from testkit.waiting import HANG_SECONDS, until
from trimaran import __version__
from trimaran.releases import OLDEST_RELEASE


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    async with running(tmp_path, changes={"requests_max": 50}) as started:
        started.anna = await started.user("anna")
        await started.group("boats", started.anna)
        yield started


GROUPS = "/v1/groups"


@pytest.mark.parametrize(
    ("data", "field"),
    [
        (b"", "body"),
        (b"{", "body"),
        (b'{"name": "boa', "body"),
        (b'{"name": "boats"} x', "body"),
        (b"\xff\xfe", "body"),
        (b'{"name": "\\ud800"}', "body"),
        (b"[" * 16_000 + b"]" * 16_000, "body"),
        (b'{"name": ' + b"[" * 2_000 + b"]" * 2_000 + b"}", "name"),
        (b'{"name": NaN}', "body"),
        (b'{"name": 1e999}', "name"),
        (b'{"name": 123456789012345678901234567890}', "name"),
        (b'{"name": ""}', "name"),
        (b'{"name": "a\\u0000b"}', "name"),
        (b'{"name": "a/b"}', "name"),
        (b'{"name": ".."}', "name"),
        (b'{"name": " boats"}', "name"),
        (b'{"name": "a\\u202eb"}', "name"),
        (orjson.dumps({"name": "x" * 65}), "name"),
    ],
)
async def test_invalid_bodies_are_rejected(trackers: Trackers, data: bytes, field: str) -> None:
    reply = await trackers.call("POST", GROUPS, data=data, login=trackers.anna)
    assert (reply.status, reply.code, reply.json["outcome"]) == (400, "invalid", "definite"), reply.body
    assert reply.json["field"] == field


async def test_length_errors_are_readable(trackers: Trackers) -> None:
    long = await trackers.call("POST", GROUPS, data=orjson.dumps({"name": "x" * 65}), login=trackers.anna)
    assert long.json["detail"] == "name: at most 64 characters."
    none = await trackers.call("POST", GROUPS, data=b'{"name": ""}', login=trackers.anna)
    assert none.json["detail"] == "name: at least 1 character."


async def test_non_json_bodies_are_rejected(trackers: Trackers) -> None:
    for content_type in ("text/plain", "application/x-www-form-urlencoded", "multipart/form-data", ""):
        reply = await trackers.call(
            "POST",
            GROUPS,
            data=b'{"name": "a"}',
            login=trackers.anna,
            headers={"Content-Type": content_type},
        )
        assert (reply.status, reply.code) == (415, "unsupported-media-type"), content_type
    reply = await trackers.call(
        "POST",
        GROUPS,
        data=b"\x1f\x8b bomb",
        login=trackers.anna,
        headers={"Content-Encoding": "gzip"},
    )
    assert (reply.status, reply.code, reply.json["field"]) == (
        415,
        "unsupported-media-type",
        "Content-Encoding",
    )
    charset = {"Content-Type": "application/json; charset=utf-8"}
    reply = await trackers.call("POST", GROUPS, body={"name": "ok"}, login=trackers.anna, headers=charset)
    assert reply.status == 200


async def test_bodies_are_bounded_and_need_a_length(trackers: Trackers) -> None:
    large = b'{"name": "' + b"x" * 300_000 + b'"}'
    reply = await trackers.call("POST", GROUPS, data=large, login=trackers.anna)
    assert (reply.status, reply.code) == (413, "too-large")

    async def parts() -> AsyncIterator[bytes]:
        for _ in range(100):
            yield b"x" * 10_000

    reply = await trackers.call("POST", GROUPS, data=parts(), login=trackers.anna)  # type: ignore[arg-type]
    assert (reply.status, reply.json["field"]) == (400, "Content-Length")
    reply = await trackers.call(
        "POST", f"{GROUPS}/boats/join-requests", data=b"x" * 1_000, login=trackers.anna
    )
    assert (reply.status, reply.code) == (413, "too-large")
    reply = await trackers.call("POST", f"{GROUPS}/boats/join-requests", data=b"[1]", login=trackers.anna)
    assert (reply.status, reply.json["field"]) == (400, "body")


async def test_an_incomplete_body_times_out(tmp_path: Path) -> None:
    async with running(tmp_path, changes={"body_seconds": 0.2}) as trackers:
        reader, writer = await trackers[0].connect()
        writer.write(
            b"POST /v1/cluster/joins HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
            b'Content-Length: 50\r\n\r\n{"user": '
        )
        async with asyncio.timeout(HANG_SECONDS):
            head = await reader.readuntil(b"\r\n\r\n")
        assert b"408" in head.split(b"\r\n")[0]
        writer.close()


async def test_silent_connections_are_closed_and_count_towards_the_limit(tmp_path: Path) -> None:
    changes = {"silent_seconds": 0.2, "connections_max": 20, "heartbeat_seconds": 0.05}
    async with running(tmp_path, changes=changes) as trackers:
        # This connection has sent a request, so it is not silent.
        assert (await trackers.call("GET", "/healthz")).status == 200
        idle = [await trackers[0].connect() for _ in range(30)]
        for _, writer in idle[:5]:
            writer.write(b"GET /healthz HT")
        async with asyncio.timeout(HANG_SECONDS):
            for reader, writer in idle:
                with contextlib.suppress(ConnectionError):
                    assert await reader.read() == b""
                writer.close()
        assert (await trackers.call("GET", "/healthz")).status == 200


@pytest.mark.parametrize(
    "raw",
    [
        b"GARBAGE\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: x\r\nX: " + b"y" * 20_000 + b"\r\n\r\n",
        b"GET /" + b"y" * 20_000 + b" HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET / HTTP/1.1\r\n" + b"".join(b"H%d: x\r\n" % n for n in range(500)) + b"\r\n",
        b"POST /v1/cluster/joins HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n",
        b"POST /v1/cluster/joins HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"POST /v1/cluster/joins HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
        b"Transfer-Encoding: chunked\r\n\r\nzz\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"GET / HTTP/1.1\r\nHost: x\r\nA: \x00\r\n\r\n",
    ],
)
async def test_invalid_http_gets_a_400_without_a_traceback(trackers: Trackers, raw: bytes) -> None:
    reader, writer = await trackers[0].connect()
    writer.write(raw)
    writer.write(b"\r\n\r\n")
    async with asyncio.timeout(HANG_SECONDS):
        response = await reader.read()
    writer.close()
    assert b"Traceback" not in response
    assert response == b"" or response.split(b" ")[1] in (b"400", b"404"), response[:200]
    assert (await trackers.call("GET", "/healthz")).status == 200


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("/", 404),
        ("/v2/groups", 404),
        ("/v1", 404),
        ("/v1/groups/", 404),
        ("/v1/groups//files", 404),
        ("/v1/groups/boats/files/a/b/c", 404),
        ("/v1/groups/%ff/files", 403),
        ("/v1/groups/%00/files", 403),
        ("/v1/groups/..%2f..%2fetc/files", 403),
        ("/v1/groups/" + "x" * 2_000 + "/files", 403),
        ("/v1/groups?min_revision=-1", 400),
        ("/v1/groups?min_revision=x", 400),
        ("/v1/groups?min_revision=" + "9" * 40, 400),
        ("/v1/groups?consistency=whatever", 400),
        ("/v1/groups?min_revision=" + "9" * 17, 503),
        ("/v1/watch?prefix=x", 400),
        ("/v1/watch?since=x", 400),
        ("/v1/watch?" + "&".join(["prefix=/a"] * 300), 400),
    ],
)
async def test_paths_and_parameters(trackers: Trackers, path: str, status: int) -> None:
    from yarl import URL

    url = URL(trackers[0].url + path, encoded=True)
    async with trackers.http.get(url, ssl=login_tls(trackers.anna)) as response:
        body = await response.read()
        assert response.status == status, body
        assert orjson.loads(body)["outcome"] == "definite"


async def test_a_405_lists_the_allowed_methods(trackers: Trackers) -> None:
    reply = await trackers.call("PATCH", GROUPS, login=trackers.anna)
    assert (reply.status, reply.code, reply.headers["Allow"]) == (405, "method-not-allowed", "GET, POST")


async def test_an_unexpected_exception_does_not_leak_details(
    trackers: Trackers, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_error() -> dict[str, Any]:
        raise RuntimeError("the secret is 1234")

    monkeypatch.setattr(trackers[0].service, "barrier", raise_error)
    reply = await trackers.call("GET", GROUPS, login=trackers.anna)
    assert (reply.status, reply.code, reply.json["outcome"]) == (500, "internal", "indefinite")
    assert b"1234" not in reply.body
    assert b"Traceback" not in reply.body


async def test_failed_proposals_report_whether_they_may_have_taken_effect(trackers: Trackers) -> None:
    async def create(name: str, key: str | None = None) -> Any:
        return await trackers.call("POST", GROUPS, body={"name": name}, login=trackers.anna, key=key)

    cluster, consensus = trackers.cluster, trackers[0].consensus
    cluster.disk_full = True
    reply = await create("a")
    assert (reply.status, reply.code, reply.json["outcome"]) == (503, "disk-full", "definite")
    assert (await trackers.call("GET", "/readyz")).body == b"disk full\n"
    cluster.disk_full, cluster.overloaded = False, True
    reply = await create("a")
    assert (reply.status, reply.code) == (503, "overloaded")
    assert "Retry-After" in reply.headers
    cluster.overloaded = False
    cluster.leader = None
    reply = await create("a")
    assert (reply.status, reply.code, reply.json["outcome"]) == (503, "unavailable", "definite")
    cluster.leader = "n1"

    from cluster.client.idempotency import new_idempotency_key

    key = new_idempotency_key()
    consensus.drop_results = True
    reply = await create("b", key)
    assert (reply.status, reply.code, reply.json["outcome"]) == (504, "outcome-unknown", "indefinite")
    assert "same Idempotency-Key" in reply.json["hint"]
    consensus.drop_results = False
    again = await create("b", key)
    assert again.status == 200, again.body
    names = [
        group["name"] for group in (await trackers.call("GET", GROUPS, login=trackers.anna)).json["groups"]
    ]
    assert names == ["b", "boats"]


async def test_too_many_concurrent_requests_are_rejected(trackers: Trackers) -> None:
    trackers[0].consensus.drop_results = True
    calls = [
        asyncio.create_task(trackers.call("POST", GROUPS, body={"name": f"g{n}"}, login=trackers.anna))
        for n in range(70)
    ]
    done, _ = await asyncio.wait(calls)
    codes = sorted({call.result().code for call in done})
    assert codes == ["outcome-unknown", "overloaded"]


async def test_an_announcement_with_thousands_of_facts_is_accepted(trackers: Trackers) -> None:
    peer = peer_of(trackers.anna)
    reply = await trackers.call("PUT", f"{GROUPS}/boats/files/hull", body=file_body(), login=trackers.anna)
    assert reply.status == 200
    fact = {"group": "boats", "name": "hull", "manifest_id": file_body()["manifest_id"], "complete": True}
    unknown = [
        {
            "group": "boats",
            "name": "n" * 200 + str(n),
            "manifest_id": "0" * 64,
            "complete": False,
        }
        for n in range(3_000)
    ]
    for whole in (True, True):
        updates = [fact, *unknown]
        reply = await trackers.announce(peer, trackers.anna, whole=whole, updates=updates)
        assert reply.status == 200, reply.body[:500]
        assert len(reply.json["dropped"]) == 3_000
        assert not reply.json["needs_full_announcement"]
    swarm = await trackers.call("GET", f"{GROUPS}/boats/files/hull/swarm", login=trackers.anna)
    assert [peer["complete"] for peer in swarm.json["peers"]] == [True]
    url = "http://127.0.0.1:1"
    for addresses in (
        [url] * (limits.ADDRESSES_PER_PEER_MAX + 1),
        [url + "0" * limits.ADDRESS_CHARS_MAX],
        [""],
    ):
        assert (await trackers.announce(peer, trackers.anna, addresses=addresses)).status == 400
    too_many = [fact] * (limits.UPDATES_PER_ANNOUNCE_MAX + 1)
    reply = await trackers.announce(peer, trackers.anna, updates=too_many)
    assert (reply.status, reply.json["field"]) == (400, "updates")


async def test_the_longest_announcement_fits_into_a_body(trackers: Trackers) -> None:
    fact = {
        "group": "\N{ROCKET}" * limits.GROUP_NAME_CHARS_MAX,
        "name": '"' * limits.FILE_NAME_BYTES_MAX,
        "manifest_id": "0" * 64,
        "complete": False,
        "gone": False,
        "is_in_replica": False,
    }
    peer = peer_of(trackers.anna)
    reply = await trackers.announce(peer, trackers.anna, updates=[fact] * limits.UPDATES_PER_ANNOUNCE_MAX)
    assert reply.status == 200


async def test_failed_sign_ins_are_limited_by_account_and_address(trackers: Trackers) -> None:
    async def sign_in(user: str, password: str) -> Any:
        return await trackers.call(
            "POST", "/v1/logins", body={"user": user, "password": password}, login=make_login()
        )

    attempts_max = trackers[0].service.settings.attempts_per_account
    for _ in range(attempts_max - 1):
        assert (await sign_in("anna", "wrong")).code == "bad-credentials"
    assert (await sign_in("anna", PASSWORD)).status == 200, "a successful sign-in resets the failures"
    for _ in range(attempts_max):
        assert (await sign_in("anna", "wrong")).code == "bad-credentials"
    reply = await sign_in("anna", PASSWORD)
    assert (reply.status, reply.code) == (429, "rate-limited")
    assert int(reply.headers["Retry-After"]) > 200
    assert (await sign_in("nobody", "wrong")).code == "bad-credentials", "other accounts are not affected"


async def test_an_unchecked_password_does_not_count_as_a_failed_sign_in(
    trackers: Trackers, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = {"user": "anna", "password": PASSWORD}
    change = {"password": PASSWORD, "new_password": PASSWORD}
    service, consensus = trackers[0].service, trackers[0].consensus
    attempts_max = service.settings.attempts_per_account

    consensus.cut_off = True
    for _ in range(attempts_max):
        assert (
            await trackers.call("POST", "/v1/logins", body=body, login=make_login())
        ).code == "unavailable"
    consensus.cut_off = False
    await trackers.login("anna")

    monkeypatch.setattr(service.passwords._queue, "size", 0)
    for _ in range(attempts_max):
        assert (await trackers.call("POST", "/v1/logins", body=body, login=make_login())).code == "overloaded"
        reply = await trackers.call("PUT", "/v1/users/me/password", body=change, login=trackers.anna)
        assert reply.code == "overloaded"
    monkeypatch.undo()
    await trackers.login("anna")


async def test_registrations_cannot_fill_the_hash_queue(tmp_path: Path) -> None:
    async with running(tmp_path, changes={"hash_queue_max": 4}) as trackers:
        await trackers.user("anna")
        passwords, release = trackers[0].service.passwords, threading.Event()

        def register(name: str) -> asyncio.Task[Reply]:
            body = {"user": name, "password": PASSWORD}
            return asyncio.create_task(trackers.call("POST", "/v1/users", body=body))

        passwords._executor.submit(release.wait, 10)  # Block the only hashing thread.
        try:
            taken = [register("ben"), register("carl")]
            await until(lambda: passwords._queue.used == 2)
            assert (await register("dora")).code == "overloaded"
            sign_in = asyncio.create_task(trackers.login("anna"))
            await until(lambda: passwords._queue.used == 3)
        finally:
            release.set()
        assert await sign_in
        assert [reply.status for reply in await asyncio.gather(*taken)] == [200, 200]


def test_peer_ids_in_tests_have_the_real_form() -> None:
    assert len(peer_id("x")) == limits.PEER_ID_CHARS


_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=12), inner, max_size=4),
    max_leaves=12,
)
_BODIES = [route.body for route in ROUTES if route.body is not None]


@settings(max_examples=300, suppress_health_check=[HealthCheck.too_slow], deadline=None)
@given(body=st.sampled_from(_BODIES), raw=_JSON, names=st.data())
def test_any_json_either_decodes_or_names_the_invalid_field(
    body: type, raw: Any, names: st.DataObject
) -> None:
    if names.draw(st.booleans()):
        fields = st.sampled_from(list(body.__struct_fields__))  # type: ignore[attr-defined]
        raw = names.draw(st.dictionaries(fields, _JSON))
    try:
        converted = decode_body(json.dumps(raw).encode(), body)
    except ProblemError as problem:
        assert problem.kind.status == 400
        assert problem.field
    else:
        assert isinstance(converted, body)


async def test_a_trailing_newline_does_not_match_a_pattern(trackers: Trackers) -> None:
    path = f"/v1/peers/{peer_id('laptop')}%0A"
    peer = await trackers.call("PUT", path, body={"csr_pem": ""}, login=trackers.anna)
    page = await trackers.call("GET", f"{GROUPS}?cursor=%0A", login=trackers.anna)
    assert (peer.code, page.code) == ("invalid", "invalid")


def test_no_pattern_of_the_api_has_a_dollar_sign() -> None:
    """In Python, `$` also matches before a trailing newline. `fields.matching` avoids it."""
    types = [
        struct for route in ROUTES for struct in (route.path_type, route.query_type, route.body) if struct
    ]
    patterns = re.findall(r"pattern='([^']*)'", repr(msgspec.inspect.multi_type_info(types)))
    assert patterns
    assert {pattern for pattern in patterns if "$" in pattern} == set()


@pytest.mark.parametrize(("version", "is_later"), [("99.0.0", True), (__version__, False), ("", False)])
async def test_an_unknown_request_of_a_later_release_asks_for_newer_trackers(
    trackers: Trackers, version: str, is_later: bool
) -> None:
    async def code(method: str, path: str, body: object = None) -> str:
        headers = {"Trimaran-Version": version}
        return (await trackers.call(method, path, body=body, login=trackers.anna, headers=headers)).code

    codes = [
        await code("POST", GROUPS, {"name": "ships", "colour": "red"}),
        await code("GET", "/v1/colours"),
        await code("PATCH", GROUPS),
    ]
    assert codes == (["unsupported"] * 3 if is_later else ["invalid", "no-such-route", "method-not-allowed"])
    assert await code("POST", GROUPS, {"name": 5}) == "invalid"
    assert (await trackers.call("GET", f"{GROUPS}?colour=red", login=trackers.anna)).status == 200


@pytest.mark.parametrize(
    ("headers", "is_refused"),
    [
        ({}, False),
        ({"Trimaran-Position": ""}, False),
        ({"Accept": "application/json, application/problem+json"}, False),
        ({"Trimaran-Version": "nightly"}, False),
        ({"Trimaran-Version": OLDEST_RELEASE}, False),
        ({"Trimaran-Version": "1.1.0"}, True),
        ({"Trimaran-Position": "", "Accept": "application/json, application/problem+json"}, True),
    ],
)
async def test_only_a_release_before_the_oldest_is_refused(
    trackers: Trackers, headers: dict[str, str], is_refused: bool
) -> None:
    for method, body in (("GET", None), ("POST", {"name": "ships"})):
        reply = await trackers.call(method, GROUPS, body=body, login=trackers.anna, headers=headers)
        assert reply.status == (400 if is_refused else 200)
    assert ("ships" in trackers[0].machine.state.groups) != is_refused
    assert (await trackers.call("GET", "/v1/status", headers=headers)).status == 200


async def test_forged_removal_proofs_are_ignored_and_their_number_is_limited(trackers: Trackers) -> None:
    async def present(count: int) -> Reply:
        proof = {"user": "anna", "revision": 1, "at_ms": 1, "signature": "forged"}
        body = {"removals": [proof] * count}
        return await trackers.call("POST", f"{GROUPS}/boats/removals", body=body, login=trackers.anna)

    revision = trackers[0].machine.state.revision
    assert (await present(limits.REMOVAL_PROOFS_MAX)).status == 200
    assert trackers[0].machine.state.revision == revision
    assert (await present(limits.REMOVAL_PROOFS_MAX + 1)).code == "invalid"
