"""Checks the authorization of every route of the piece server over mutual TLS, and what its errors reveal.

A route that is missing from `REQUESTS` fails the tests. Unauthorized clients are rejected before any lookup, so they
get byte-identical responses for an existing manifest and an unknown one.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import gzip
import json
import os
import ssl
import time
from asyncio.sslproto import SSLProtocol
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from one_seeder import PIECE, piece_server

from cluster.api import certificates
from cluster.api.certificate_authority import PeerAuthority
from cluster.api.tokens import Claims, VerifyingKey, sign_token
from cluster.node.certificates.authority import ClusterAuthority
from peer.sharing.server import MANIFESTS_PER_USER_MAX, PieceServer
from peer.swarm.authorization import Authorizer
from peer.swarm.messages import ListsBody, NextBody, PagesBody, VerifyBody
from peer.swarm.swarm import Swarm
from testkit.peers.piece_requester import WHOLE_PIECE, chunks_in
from testkit.waiting import until
from trimaran.system.durable_files import write_durably

NOWHERE = "0" * 64
EPOCH = 100


def now_ms() -> int:
    return time.time_ns() // 1_000_000


@dataclass(frozen=True)
class Asked:
    method: str
    path: str
    body: bytes = b""
    headers: str = ""


def requests(manifest_id: str) -> dict[str, Asked]:
    """Return a valid request of a member for each route, by the route's canonical path."""
    swarm = f"/v2/swarms/{manifest_id}"
    upgrade = (
        "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
        "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
    )
    return {
        "/v2/swarms/{manifest_id}/manifest": Asked("GET", f"{swarm}/manifest"),
        "/v2/swarms/{manifest_id}/pieces/{index}": Asked("POST", f"{swarm}/pieces/0", WHOLE_PIECE),
        "/v2/swarms/{manifest_id}/next": Asked(
            "POST", f"{swarm}/next", msgspec.msgpack.encode(NextBody(b"\xe0", b"\0"))
        ),
        "/v2/swarms/{manifest_id}/pages": Asked(
            "POST", f"{swarm}/pages", msgspec.msgpack.encode(PagesBody([0]))
        ),
        "/v2/swarms/{manifest_id}/lists": Asked(
            "POST", f"{swarm}/lists", msgspec.msgpack.encode(ListsBody([0]))
        ),
        "/v2/swarms/{manifest_id}/verify": Asked(
            "POST", f"{swarm}/verify", msgspec.msgpack.encode(VerifyBody([(bytes(32), 1)]))
        ),
        "/v2/swarms/{manifest_id}/link": Asked("GET", f"{swarm}/link", headers=upgrade),
        "/{anything}": Asked("GET", f"{swarm}/anything"),
    }


class Party:
    """A client with a key, and optionally a certificate for it."""

    def __init__(self, name: str, folder: Path, ca: Path, peers: PeerAuthority | None) -> None:
        self.key_file, self.certificate_file = folder / f"{name}.key", folder / f"{name}.pem"
        key = certificates.load_or_make_key(self.key_file)
        self.peer_id = certificates.peer_id_from_key(key.public_key())
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.check_hostname = False
        self.tls.load_verify_locations(ca)
        if peers is not None:
            issued = peers.certify(certificates.make_peer_csr(key), self.peer_id)
            write_durably(self.certificate_file, issued.encode())
            certificates.load_chain(self.tls, self.certificate_file, self.key_file)


@dataclass
class Here:
    server: PieceServer
    access: Authorizer
    port: int
    manifest_id: str
    first_piece: bytes
    parties: dict[str, Party]
    keys: dict[str, Ed25519PrivateKey]
    connected: list[str]

    def token(self, name: str, *, key: str = "n1-now", group: str = "boats", **changes: int) -> str:
        claims = Claims(
            user=name, peer_id=self.parties[name].peer_id, group=group, epoch=changes.get("epoch", EPOCH),
            issued_at_ms=changes.get("issued_at_ms", now_ms() - 60_000),
            expires_at_ms=changes.get("expires_at_ms", now_ms() + 600_000),
        )  # fmt: skip
        return sign_token(claims, self.keys[key], key.removesuffix(" forged"))

    async def ask(self, asked: Asked, tls: ssl.SSLContext, token: str | None) -> tuple[int, str, bytes]:
        """Return the status, the head without its date, and the body. Raises OSError if the TLS handshake fails."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, ssl=tls)
        try:
            authorization = "" if token is None else f"Authorization: Bearer {token}\r\n"
            connection = "" if asked.headers else "Connection: close\r\n"
            writer.write(
                f"{asked.method} {asked.path} HTTP/1.1\r\nHost: peer\r\n{authorization}{asked.headers}{connection}"
                f"Content-Length: {len(asked.body)}\r\n\r\n".encode()
                + asked.body
            )
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            lines = [line for line in head.split("\r\n") if line and not line.startswith("Date:")]
            length = next((int(line[15:]) for line in lines if line.lower().startswith("content-length:")), 0)
            body = await reader.readexactly(length)
            return int(lines[0].split()[1]), "\n".join(lines), body
        finally:
            writer.transport.abort()


@pytest.fixture
async def here(tmp_path: Path) -> AsyncIterator[Here]:
    """Ada shares a file with `boats`. Ben and Eve are members, Carl was removed, and Dora is only in `ships`."""
    root, other_root = ClusterAuthority.make("ours"), ClusterAuthority.make("theirs")
    ca = tmp_path / "ca.pem"
    ca.write_text(root.pem)

    def peer_authority(authority: ClusterAuthority) -> PeerAuthority:
        key = certificates.new_key()
        pem = authority.issue_peer_authority(certificates.make_csr(key, "n1"), "n1")
        return PeerAuthority(certificates.parse_certificate(pem), key)

    peers = peer_authority(root)
    parties = {name: Party(name, tmp_path, ca, peers) for name in ("ada", "ben", "carl", "dora", "eve")}
    parties["nobody"] = Party("nobody", tmp_path, ca, None)
    parties["outsider"] = Party("outsider", tmp_path, ca, peer_authority(other_root))
    access, connected = Authorizer(), list[str]()
    keys = {
        name: Ed25519PrivateKey.generate() for name in ("n1-now", "n1-old", "n9-unknown", "n1-now forged")
    }
    access.set_keys(
        [
            VerifyingKey("n1-now", keys["n1-now"].public_key().public_bytes_raw()),
            VerifyingKey("n1-old", keys["n1-old"].public_key().public_bytes_raw(), now_ms() - 1),
        ]
    )

    async def connection(request: web.BaseRequest, claims: Claims, swarm: Swarm) -> web.StreamResponse:
        connected.append(claims.user)
        return web.Response(text="connected")

    ada, data = parties["ada"], os.urandom(3 * PIECE)
    tls = certificates.peer_server_context(ca, ada.certificate_file, ada.key_file)
    async with piece_server(tmp_path, data, ada.peer_id, access, connection) as (server, swarm):
        _, port = await server.start("127.0.0.1", 0, tls)
        yield Here(server, access, port, swarm.manifest_id, data[:PIECE], parties, keys, connected)


def piece_request(here: Here, token: str) -> bytes:
    return (
        f"POST /v2/swarms/{here.manifest_id}/pieces/0 HTTP/1.1\r\nHost: peer\r\n"
        f"Authorization: Bearer {token}\r\nContent-Length: 1\r\n\r\n"
    ).encode() + WHOLE_PIECE


def test_every_route_has_a_request_in_this_module(here: Here) -> None:
    served = {
        "/v2/swarms/{manifest_id}/" + what + ("/{index}" if indexed else "")
        for _, what, indexed in here.server.routes
    }
    assert served | {"/{anything}"} == set(requests(NOWHERE)), "a route that this walk does not know"


async def test_a_compressed_body_is_not_decompressed(here: Here) -> None:
    """A megabyte could become a gigabyte."""
    body = gzip.compress(msgspec.msgpack.encode(NextBody(b"\xe0", b"\0")))
    asked = Asked("POST", f"/v2/swarms/{here.manifest_id}/next", body, headers="Content-Encoding: gzip\r\n")
    status, _, _ = await here.ask(asked, here.parties["ben"].tls, here.token("ben"))
    assert status == 400


async def test_a_member_is_served(here: Here) -> None:
    """Without this test, the rejections below would prove nothing."""
    tls, token = here.parties["ben"].tls, here.token("ben")
    seen = {path: await here.ask(asked, tls, token) for path, asked in requests(here.manifest_id).items()}
    assert {path: status for path, (status, _, _) in seen.items()} == {
        "/v2/swarms/{manifest_id}/manifest": 200,
        "/v2/swarms/{manifest_id}/pieces/{index}": 200,
        "/v2/swarms/{manifest_id}/next": 200,
        "/v2/swarms/{manifest_id}/pages": 200,
        "/v2/swarms/{manifest_id}/lists": 200,
        "/v2/swarms/{manifest_id}/verify": 200,
        "/v2/swarms/{manifest_id}/link": 200,
        "/{anything}": 404,
    }
    assert chunks_in(seen["/v2/swarms/{manifest_id}/pieces/{index}"][2]) == here.first_piece
    assert here.connected == ["ben"]


async def test_an_unauthorized_peer_learns_nothing(here: Here) -> None:
    parties = here.parties
    here.access.revocations.add("boats", EPOCH + 1, user="carl")
    later, past = now_ms() + 600_000, now_ms() - 1000
    good = here.token("ben")
    head, body, signature = good.split(".")
    # Each case is the peer, the token that it sends, and the allowed status codes.
    cases: dict[str, tuple[str, str | None, set[int]]] = {
        "a member of no group": ("dora", None, {401}),
        "a member of another group": ("dora", here.token("dora", group="ships"), {404}),
        "a kicked member": ("carl", here.token("carl"), {403}),
        "a stolen token": ("dora", good, {403}),
        "a kicked member with another's token": ("carl", good, {403}),
        "an expired token": ("ben", here.token("ben", expires_at_ms=past), {401}),
        "a token from the future": (
            "ben", here.token("ben", issued_at_ms=later, expires_at_ms=later + 60_000), {401},
        ),
        "a forged token": ("ben", here.token("ben", key="n1-now forged"), {401}),
        "a token from an unknown key": ("ben", here.token("ben", key="n9-unknown"), {401}),
        "a token from a retired key": ("ben", here.token("ben", key="n1-old"), {401}),
        "a changed token": ("ben", f"{head}.{body[:-2]}xx.{signature}", {401}),
        "an unsigned token": ("ben", f"eyJhbGciOiJub25lIn0.{body}.", {401}),
        "noise": ("ben", "x" * 3000, {401}),
    }  # fmt: skip
    theirs, nowhere = requests(here.manifest_id), requests(NOWHERE)
    for what, (who, token, expected) in cases.items():
        for path, asked in theirs.items():
            status, told, said = await here.ask(asked, parties[who].tls, token)
            assert status in expected, (what, path, status, said)
            assert here.first_piece[:64] not in said
            assert here.manifest_id.encode() not in said
            assert (status, told, said) == await here.ask(nowhere[path], parties[who].tls, token), (
                what,
                path,
            )
    assert not here.connected
    assert not len(here.server.uploads)


async def test_the_peer_client_gets_the_same_responses_as_another_http_client(here: Here) -> None:
    here.access.revocations.add("boats", EPOCH + 1, user="carl")
    good = here.token("ben")
    cases = {
        "a member": ("ben", good, 200),
        "a kicked member": ("carl", here.token("carl"), 403),
        "a stolen token": ("dora", good, 403),
        "another group": ("dora", here.token("dora", group="ships"), 404),
        "a forged token": ("ben", here.token("ben", key="n1-now forged"), 401),
        "an expired token": ("ben", here.token("ben", expires_at_ms=now_ms() - 1000), 401),
        "a token from a retired key": ("ben", here.token("ben", key="n1-old"), 401),
        "a token from an unknown key": ("ben", here.token("ben", key="n9-unknown"), 401),
    }
    for what, (who, token, expected) in cases.items():
        for asked in (requests(here.manifest_id)[f"/v2/swarms/{{manifest_id}}/{path}"] for path in PIECES):
            status, _, body = await here.ask(asked, here.parties[who].tls, token)
            assert status == expected, what
            seen = await ask_with_peer_client(here, asked, who, token)
            assert seen[0] == status, what
            assert seen[1] == body or asked.path.endswith("next"), what


PIECES = ("pieces/{index}", "next")


async def ask_with_peer_client(here: Here, asked: Asked, who: str, token: str) -> tuple[int, bytes]:
    reader, writer = await asyncio.open_connection("127.0.0.1", here.port, ssl=here.parties[who].tls)
    length = f"Content-Length: {len(asked.body)}\r\n" if asked.method == "POST" else ""
    # The server does not pick a piece again that it has just sent.
    body = msgspec.msgpack.encode(NextBody(b"\x60", b"\0")) if asked.path.endswith("next") else asked.body
    try:
        writer.write(
            f"{asked.method} {asked.path} HTTP/1.1\r\nHost: peer\r\nAuthorization: Bearer {token}\r\n{length}\r\n".encode()
            + body
        )
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        return int(head.split()[1]), await reader.readexactly(
            int(head.partition("content-length: ")[2].split("\r\n")[0])
        )
    finally:
        writer.transport.abort()


@pytest.mark.parametrize("who", ["nobody", "outsider"])
async def test_a_connection_without_a_certificate_of_this_cluster_gets_no_response(
    here: Here, who: str
) -> None:
    """This covers both no certificate and a certificate of another cluster."""
    for asked in [*requests(here.manifest_id).values(), Asked("GET", "/v1/hello")]:
        with pytest.raises((OSError, asyncio.IncompleteReadError)):
            await here.ask(asked, here.parties[who].tls, here.token("ben"))


async def test_a_revocation_applies_to_open_connections(here: Here) -> None:
    """It also applies to a token that was verified before."""
    tls, token = here.parties["ben"].tls, here.token("ben")
    asked = requests(here.manifest_id)["/v2/swarms/{manifest_id}/pieces/{index}"]
    assert (await here.ask(asked, tls, token))[0] == 200
    here.access.revocations.add("boats", EPOCH + 1, user="ben")
    assert (await here.ask(asked, tls, token))[0] == 403
    again = here.token("ben", epoch=EPOCH + 2)
    assert (await here.ask(asked, tls, again))[0] == 200
    # After a key is retired, its tokens are rejected, even if they were accepted before.
    here.access.set_keys([VerifyingKey("n1-old", here.keys["n1-old"].public_key().public_bytes_raw())])
    assert (await here.ask(asked, tls, again))[0] == 401


async def test_an_upload_over_tls_ends_when_its_token_expires(here: Here) -> None:
    """It ends at that moment, and not at the next regular check."""
    here.server.uploads.limiter.set_rate(64 * 1024, 0.0)
    ends = (now_ms() // 1000 + 2) * 1000
    token = here.token("ben", expires_at_ms=ends)
    reader, writer = await asyncio.open_connection("127.0.0.1", here.port, ssl=here.parties["ben"].tls)
    got = last = 0
    try:
        writer.write(piece_request(here, token))
        async with asyncio.timeout(20):
            while data := await reader.read(16 * 1024):
                got, last = got + len(data), now_ms()
    except ConnectionError:
        pass
    finally:
        writer.transport.abort()
    assert 0 < got < len(here.first_piece)
    assert last < ends + 250


async def test_a_peer_with_too_many_requests_gets_busy_and_a_retry_delay(here: Here) -> None:
    """Its earlier requests keep their slots."""
    here.server.uploads.limiter.set_rate(256 * 1024, 0.0)
    tls, token = here.parties["ben"].tls, here.token("ben")
    asked = requests(here.manifest_id)["/v2/swarms/{manifest_id}/pieces/{index}"]
    asking = {asyncio.create_task(here.ask(asked, tls, token)) for _ in range(56)}
    busy: list[tuple[int, str, bytes]] = []
    try:
        async with asyncio.timeout(30):
            while not busy:
                done, asking = await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED)
                busy += [answer for task in done if (answer := task.result())[0] == 429]
        _, head, body = busy[0]
        told = json.loads(body)
        assert told["code"] == "busy"
        assert 0 < told["retry_after_seconds"] <= 10.0
        assert "retry-after: " in head.lower()
        await until(lambda: len(here.server.uploads))  # Their pieces may still be being read from the disk.
    finally:
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)


async def test_a_request_whose_token_is_revoked_while_it_waits_is_rejected(here: Here) -> None:
    """Authorization is checked again when the request gets a slot."""
    queue, tls, token = here.server.slots, here.parties["ben"].tls, here.token("ben")
    now = asyncio.get_running_loop().time()
    taken = 0
    while queue.request(f"another {taken}", taken - 1, now) is True:
        taken -= 1
    waiting = taken - 1  # This is the request that got no slot.
    here.server.release_slot(waiting)
    asked = requests(here.manifest_id)
    asking = [
        asyncio.create_task(here.ask(asked[f"/v2/swarms/{{manifest_id}}/{path}"], tls, token))
        for path in ("pieces/{index}", "next")
    ]
    async with asyncio.timeout(10):
        while queue.queued < len(asking):
            await asyncio.sleep(0.01)
        here.access.revocations.add("boats", EPOCH + 1, user="ben")
        here.server.recheck()
        for ticket in range(taken, 0):
            here.server.release_slot(ticket)
        assert [(await task)[0] for task in asking] == [403, 403]


async def test_a_peer_that_does_not_read_a_manifest_is_disconnected(
    here: Here, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sharing.uploads.WRITE_SECONDS_MAX", 0.2)
    (tmp_path / here.manifest_id).write_bytes(bytes(32 << 20))
    reader, writer = await asyncio.open_connection("127.0.0.1", here.port, ssl=here.parties["ben"].tls)
    try:
        writer.write(
            f"GET /v2/swarms/{here.manifest_id}/manifest HTTP/1.1\r\nHost: peer\r\n"
            f"Authorization: Bearer {here.token('ben')}\r\n\r\n".encode()
        )
        await reader.readuntil(b"\r\n\r\n")  # The client stops reading, so that the buffers fill up.
        await no_connection_is_left(here)
    finally:
        writer.transport.abort()


async def asking_for_the_manifest(
    here: Here, name: str
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, int]:
    """Request the manifest, and read only the head of the response. Return the connection and the status."""
    reader, writer = await asyncio.open_connection("127.0.0.1", here.port, ssl=here.parties[name].tls)
    writer.write(
        f"GET /v2/swarms/{here.manifest_id}/manifest HTTP/1.1\r\nHost: peer\r\n"
        f"Authorization: Bearer {here.token(name)}\r\n\r\n".encode()
    )
    head = await reader.readuntil(b"\r\n\r\n")
    return reader, writer, int(head.split()[1])


async def test_a_revocation_aborts_the_upload_of_a_manifest(here: Here, tmp_path: Path) -> None:
    here.server.uploads.limiter.set_rate(1 << 20, 0.0)
    (tmp_path / here.manifest_id).write_bytes(bytes(32 << 20))
    reader, writer, status = await asking_for_the_manifest(here, "ben")
    try:
        assert status == 200
        assert await reader.readexactly(1 << 16)
        here.access.revocations.add("boats", EPOCH + 1, user="ben")
        here.server.recheck()
        withdrawn = now_ms()
        with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
            async with asyncio.timeout(10):
                await reader.readexactly(32 << 20)
        assert now_ms() - withdrawn < 1000
    finally:
        writer.transport.abort()


async def test_each_user_gets_only_a_few_manifests_at_once(
    here: Here, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Manifests need no upload slot, so without this limit one user could use up memory and bandwidth."""
    monkeypatch.setattr("peer.sharing.server.MANIFESTS_MAX", MANIFESTS_PER_USER_MAX)
    here.server.uploads.limiter.set_rate(1 << 20, 0.0)
    (tmp_path / here.manifest_id).write_bytes(bytes(32 << 20))
    writers = []
    try:
        for _ in range(MANIFESTS_PER_USER_MAX):
            _, writer, status = await asking_for_the_manifest(here, "ben")
            writers.append(writer)
            assert status == 200
        _, writer, status = await asking_for_the_manifest(here, "ben")
        writers.append(writer)
        assert status == 429
        (tmp_path / here.manifest_id).write_bytes(b"small")
        asked = requests(here.manifest_id)["/v2/swarms/{manifest_id}/manifest"]
        eve = here.token("eve")
        assert (await here.ask(asked, here.parties["eve"].tls, eve))[0] == 200, "others need not wait for it"
    finally:
        for writer in writers:
            writer.transport.abort()


async def test_connections_without_a_complete_request_are_closed(
    here: Here, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The number of connections is limited, so idle ones must not use it up."""
    monkeypatch.setattr(here.server.http, "_deadline_seconds", 0.2)
    monkeypatch.setattr("peer.sharing.server.BODY_SECONDS_MAX", 0.2)
    half = [
        b"",
        b"GET /v1/hello HTTP/1.1\r\nHost: pe",
        f"POST /v2/swarms/{here.manifest_id}/next HTTP/1.1\r\nHost: peer\r\nContent-Length: 4\r\n"
        f"Authorization: Bearer {here.token('ben')}\r\n\r\n\x81".encode("latin-1"),
    ]
    writers = []
    try:
        for said in half:
            _, writer = await asyncio.open_connection("127.0.0.1", here.port, ssl=here.parties["ben"].tls)
            writers.append(writer)
            writer.write(said)
        await no_connection_is_left(here)
    finally:
        for writer in writers:
            writer.transport.abort()


async def served(here: Here, name: str, address: str = "127.0.0.1") -> asyncio.StreamWriter:
    """Return an open connection on which a member has got a piece."""
    async with asyncio.timeout(10):
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", here.port, ssl=here.parties[name].tls, local_addr=(address, 0)
        )
        writer.write(piece_request(here, here.token(name)))
        assert b" 200 " in await reader.readline()
    return writer


@pytest.fixture
def few_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow 10 handshakes, 10 unauthenticated connections and 60 authenticated ones."""
    monkeypatch.setattr("peer.sharing.listener.CONNECTIONS_MAX", 80)


@pytest.mark.usefixtures("few_slots")
async def test_members_are_served_during_a_flood_of_unauthenticated_connections(here: Here) -> None:
    """Each of the attacker's addresses opens connections as fast as the peer closes them.

    Some never start the TLS handshake, and some have a certificate but no token.
    """
    tls = [None, here.parties["dora"].tls]

    async def hold(number: int) -> None:
        address = f"127.0.0.{number % 4 + 10}"
        while True:
            with contextlib.suppress(OSError):
                reader, writer = await asyncio.open_connection(
                    "127.0.0.1", here.port, ssl=tls[number % 2], local_addr=(address, 0)
                )
                try:
                    await reader.read()
                finally:
                    writer.transport.abort()
            await asyncio.sleep(0.01)

    # The unauthenticated slots are filled first, because few handshakes complete during the flood.
    early = range(1, 20, 2)
    outsiders = [asyncio.create_task(hold(number)) for number in early]
    try:
        await until(lambda: len(here.server.http.connections) >= 10)
        outsiders += [asyncio.create_task(hold(number)) for number in range(40) if number not in early]
        first = await served(here, "ben")
        for _ in range(10):
            (await served(here, "eve")).transport.abort()
        assert not first.transport.is_closing()
        assert len(here.server.http.connections) <= 80
        first.transport.abort()
    finally:
        for outsider in outsiders:
            outsider.cancel()
        await asyncio.gather(*outsiders, return_exceptions=True)


@pytest.mark.usefixtures("few_slots")
async def test_a_user_with_many_connections_evicts_none_of_other_users(here: Here) -> None:
    own = await served(here, "ben")
    many = [await served(here, "eve") for _ in range(64)]
    await until(lambda: len(here.server.http.connections) <= 60)
    assert not own.transport.is_closing()
    (await served(here, "ben")).transport.abort()
    for writer in (own, *many):
        writer.transport.abort()


async def no_connection_is_left(here: Here) -> None:
    async with asyncio.timeout(10):
        while here.server.http.connections:
            await asyncio.sleep(0.02)


async def test_connections_that_failed_leave_no_tls_buffers_behind(here: Here) -> None:
    """Each has a buffer of 256 KiB. The garbage collector of a busy peer runs rarely."""

    def tls_protocols() -> set[SSLProtocol]:
        return {live for live in gc.get_objects() if isinstance(live, SSLProtocol)}

    gc.collect()
    of_earlier_tests = tls_protocols()
    gc.disable()
    try:
        for data in (b"", b"\x16\x03\x01\x02\x00", b"GET / HTTP/1.1\r\n\r\n"):
            for _ in range(10):
                _, writer = await asyncio.open_connection("127.0.0.1", here.port)
                writer.write(data)
                await asyncio.sleep(0.01)
                writer.transport.abort()
        await until(lambda: tls_protocols() <= of_earlier_tests, 10)
    finally:
        gc.enable()
