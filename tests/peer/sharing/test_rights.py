"""Rights to pieces: only members get them, and a right ends the moment it is withdrawn."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

import aiohttp
import jwt
import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from cluster.api.tokens import Claims, sign_token
from peer.chunks import cut
from peer.strategy.events import WaitReason
from peer.swarm.authorization import AccessRefusedError
from peer.swarm.messages import ListsBody, NextBody, PieceBody
from testkit.peers.piece_requester import WHOLE_PIECE, PieceRequester, chunks_in
from testkit.peers.sessions import Peers, Session, get, ignore, share
from testkit.trackers.in_memory import running
from testkit.waiting import until
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import Limits, State


def address(session: Session) -> str:
    return f"http://{session.listen_address}"


def token_of(session: Session, group: str = "boats") -> str:
    assert session.engine is not None
    token = session.engine.agent.credentials.token(group)
    assert token is not None
    return token


def routes(manifest_id: str) -> dict[str, tuple[str, str, bytes]]:
    """Return a request for every route of the server."""
    swarm = f"/v2/swarms/{manifest_id}"
    return {
        r"/v2/swarms/{manifest_id}/manifest": ("GET", f"{swarm}/manifest", b""),
        r"/v2/swarms/{manifest_id}/pieces/{index}": ("POST", f"{swarm}/pieces/0", WHOLE_PIECE),
        r"/v2/swarms/{manifest_id}/next": (
            "POST",
            f"{swarm}/next",
            msgspec.msgpack.encode(NextBody(b"\xf0", b"\0")),
        ),
        r"/v2/swarms/{manifest_id}/lists": ("POST", f"{swarm}/lists", msgspec.msgpack.encode(ListsBody([0]))),
        r"/v2/swarms/{manifest_id}/link": ("GET", f"{swarm}/link", b""),
        r"/{anything}": ("GET", "/v1/anything", b""),
    }


async def test_every_route_refuses_peers_without_a_right(peers: Peers, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(1 << 20))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    shared = await share(ada, source)
    (tmp_path / "other.bin").write_bytes(b"x")
    await share(ben, tmp_path / "other.bin")
    # A member of another group only.
    await peers.trackers.group("rivals", await peers.trackers.login("ben"))
    assert ben.engine is not None
    await ben.engine.agent.ensure_token("rivals")
    good = token_of(ben)
    engine = ada.engine
    assert engine is not None
    key_id = next(iter(engine.authorizer.keys))
    now = time.time_ns() // 1_000_000
    claims = Claims(
        user="ben", peer_id=ben.identity.peer_id, group="boats", epoch=1 << 40, issued_at_ms=now,
        expires_at_ms=now + 60_000,
    )  # fmt: skip
    head, body, signature = good.split(".")
    bad = {
        "none": "",
        "garbage": "Bearer abc",
        "forged": f"Bearer {sign_token(claims, Ed25519PrivateKey.generate(), key_id)}",
        "of an unknown key": f"Bearer {sign_token(claims, Ed25519PrivateKey.generate(), 'n9-x')}",
        "changed": f"Bearer {head}.{body[:-2]}xx.{signature}",
        "unsigned": f"Bearer eyJhbGciOiJub25lIn0.{body}.",
        "another scheme": f"Basic {good}",
    }
    asked = routes(shared.manifest_id)
    served = {
        "/v2/swarms/{manifest_id}/" + what + ("/{index}" if indexed else "")
        for _, what, indexed in engine.server.routes
    }
    assert served | {"/{anything}"} == set(asked), "a route that this test does not know"
    async with aiohttp.ClientSession() as http:
        for method, path, data in asked.values():
            for what, header in bad.items():
                async with http.request(
                    method, address(ada) + path, data=data, headers={"Authorization": header}
                ) as answer:
                    assert answer.status == 401, (what, method, path, answer.status)
            # A member of another group does not even learn that the file exists.
            headers = {"Authorization": f"Bearer {token_of(ben, 'rivals')}"}
            async with http.request(method, address(ada) + path, data=data, headers=headers) as answer:
                seen = await answer.read()
                assert answer.status == 404, (method, path)
            if "swarms" in path:
                nothing = path.replace(shared.manifest_id, "0" * 64)
                async with http.request(method, address(ada) + nothing, data=data, headers=headers) as answer:
                    assert await answer.read() == seen
        headers = {"Authorization": f"Bearer {good}"}
        pieces = f"{address(ada)}/v2/swarms/{shared.manifest_id}/pieces"
        content = b""
        for index in range(4):
            async with http.post(f"{pieces}/{index}", data=WHOLE_PIECE, headers=headers) as answer:
                assert (answer.status, answer.headers["Trimaran-Piece"]) == (200, str(index))
                content += chunks_in(await answer.read())
        assert content == source.read_bytes()
        first_chunk = msgspec.msgpack.encode(PieceBody([(0, 1)]))
        async with http.post(f"{pieces}/0", data=first_chunk, headers=headers) as answer:
            with source.open("rb") as file:
                assert chunks_in(await answer.read()) == content[: cut(file, len(content))[0].length]
        async with http.post(f"{pieces}/99", data=WHOLE_PIECE, headers=headers) as answer:
            assert answer.status == 404


async def test_a_download_of_a_removed_member_ends(peers: Peers, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(24 << 20))
    ada = await peers.open("ada", up_bytes_per_second=8 << 20)
    ben = await peers.open("ben")
    await share(ada, source)
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there"))
    async with asyncio.timeout(10):
        while not (rows := await ben.ps()) or not rows[0].done_bytes:
            await asyncio.sleep(0.01)
    (row,) = await ada.ps()
    token = token_of(ben)
    asker = PieceRequester(ada.listen_address, row.manifest_id, 12, lambda: token, None)
    await until(lambda: asker.bytes > 1 << 20)
    reply = await peers.trackers.call("DELETE", "/v1/groups/boats/members/ben", session=peers.owner)
    assert reply.status == 200
    await until(lambda: asker.last_status == 403)  # `make campaign NAME=revocation` measures how soon
    await asker.stop()
    with pytest.raises(TrimaranError) as refused:
        await getting
    assert refused.value.exit_code in (Exit.DENIED, Exit.UNFINISHED)
    with pytest.raises(TrimaranError) as again:
        await get(ben, "hull.bin", tmp_path / "there")
    assert again.value.exit_code is Exit.DENIED


async def test_old_tokens_end_with_a_session_and_the_users_other_peers_go_on(
    peers: Peers, tmp_path: Path
) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(24 << 20))
    ada, ben = await peers.open("ada", up_bytes_per_second=8 << 20), await peers.open("ben")
    await share(ada, source)
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there"))
    await until(lambda: ben.engine is not None and bool(ben.engine.agent.credentials.token("boats")))
    (row,) = await ada.ps()
    stolen = token_of(ben)
    asker = PieceRequester(ada.listen_address, row.manifest_id, 12, lambda: stolen, None)
    await until(lambda: asker.bytes > 1 << 20)
    another = await peers.trackers.login("ben")
    assert (await peers.trackers.call("DELETE", "/v1/sessions/current", session=another)).status == 200
    acknowledged = time.monotonic()
    await until(lambda: asker.last_status == 403)
    await asker.stop()
    assert asker.last_byte_at - acknowledged < 1.0, "a byte was served a second after the session ended"
    async with asyncio.timeout(20):
        await getting
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_downloads_continue_without_trackers(peers: Peers, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(8 << 20))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there", down=1 << 20))
    async with asyncio.timeout(10):
        while not (rows := await ben.ps()) or not rows[0].done_bytes:
            await asyncio.sleep(0.01)
    await asyncio.gather(*(node.service.stop() for node in peers.trackers.nodes))
    await asyncio.gather(*(node.runner.cleanup() for node in peers.trackers.nodes))
    assert not getting.done()
    await getting
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_an_expired_token_is_refused(peers: Peers, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(1 << 20))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    shared = await share(ada, source)
    (tmp_path / "other.bin").write_bytes(b"x")
    await share(ben, tmp_path / "other.bin")
    engine = ada.engine
    assert engine is not None
    later = time.time_ns() // 1_000_000 + 3_600_000
    engine.authorizer._wall_ms = lambda: later
    headers = {"Authorization": f"Bearer {token_of(ben)}"}
    async with (
        aiohttp.ClientSession() as http,
        http.post(
            f"{address(ada)}/v2/swarms/{shared.manifest_id}/pieces/0", data=WHOLE_PIECE, headers=headers
        ) as answer,
    ):
        assert answer.status == 401


@pytest.mark.parametrize("running", [True, False])
async def test_a_new_group_with_the_name_of_a_deleted_one_gets_none_of_its_files(
    peers: Peers, tmp_path: Path, running: bool
) -> None:
    """mal takes the name of ada's deleted group, publishes her file's manifest id there, and accepts her as a member."""
    source = tmp_path / "salaries.xlsx"
    source.write_bytes(os.urandom(1 << 20))
    ada = await peers.open("ada")
    manifest_id = (await share(ada, source)).manifest_id
    if not running:
        await peers.close(ada)
    assert (await peers.trackers.call("DELETE", "/v1/groups/boats", session=peers.owner)).status == 200
    if running:
        await until(lambda: not any(ada.engine.swarms))  # type: ignore[union-attr]
    mals = await peers.trackers.user("mal")
    await peers.trackers.group("boats", mals, {"ada": peers.owner})
    body = {
        "kind": "file", "size_bytes": 1 << 20, "pieces": 4, "piece_bytes": 1 << 18,
        "manifest_id": manifest_id,
    }  # fmt: skip
    path = "/v1/groups/boats/files/salaries.xlsx"
    assert (await peers.trackers.call("PUT", path, body=body, session=mals)).status == 200
    if not running:
        ada = await peers.add("ada")
    engine = await ada.start_engine()
    mal = await peers.add("mal")
    await (await mal.start_engine()).agent.ensure_token("boats")
    await until(lambda: engine.agent.credentials.group_id("boats"))
    requester = PieceRequester(ada.listen_address, manifest_id, 4, lambda: token_of(mal), None)
    await until(lambda: requester.refused >= 50)
    await requester.stop()
    assert requester.bytes == 0

    async def waits() -> bool:
        (row,) = await ada.ps()
        return row.state is State.WAITING and "another group has its name" in row.reason

    if not running:  # a running peer has removed the row
        await until(waits)
    await share(ada, source, replace=True)
    await get(mal, "salaries.xlsx", tmp_path / "mals")


async def test_a_user_who_joined_again_can_download_at_once(peers: Peers, tmp_path: Path) -> None:
    """The home may still have a token of the first membership, which no seeder accepts. It must be renewed first."""
    ada, ben = await peers.open("ada"), await peers.open("ben")
    for name in ("first.bin", "next.bin"):
        (tmp_path / name).write_bytes(os.urandom(1000))
        await share(ada, tmp_path / name)
    await get(ben, "first.bin", tmp_path / "there")
    await peers.close(ben)
    left = await peers.trackers.call("DELETE", "/v1/groups/boats/members/ben", session=peers.owner)
    assert left.status == 200
    bens = await peers.trackers.login("ben")
    assert (await peers.trackers.call("POST", "/v1/groups/boats/join-requests", session=bens)).status == 200
    await peers.trackers.member("boats", "ben", "accept", peers.owner)
    ben = await peers.open("ben")
    async with asyncio.timeout(10):
        await get(ben, "next.bin", tmp_path / "there")


async def seeders(peers: Peers, count: int) -> None:
    """Wait until the trackers list this number of seeders."""
    async with asyncio.timeout(10):
        while True:
            reply = await peers.trackers.call("GET", "/v1/groups/boats/files", session=peers.owner)
            if [file["seeders"] for file in reply.json["files"]] == [count]:
                return
            await asyncio.sleep(0.05)


async def test_a_user_who_joined_again_shares_again(peers: Peers, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(1 << 20))
    ada, ben, cleo = await peers.open("ada"), await peers.open("ben"), await peers.open("cleo")
    await share(ada, source)
    await get(ben, "hull.bin", tmp_path / "there")
    bens = await peers.trackers.login("ben")
    # ben joins again after a while; the second time, before his peer knows that he was removed.
    for pause in (True, False):
        await seeders(peers, 2)
        reply = await peers.trackers.call("DELETE", "/v1/groups/boats/members/ben", session=peers.owner)
        assert reply.status == 200
        if pause:
            await until_state(ben, State.WAITING)
        reply = await peers.trackers.call("POST", "/v1/groups/boats/join-requests", session=bens)
        assert reply.status == 200
        await peers.trackers.member("boats", "ben", "accept", peers.owner)
    await seeders(peers, 2)
    await until_state(ben, State.COMPLETE)
    assert (await ben.ps())[0].reason == ""
    await peers.close(ada)
    await get(cleo, "hull.bin", tmp_path / "cleos")


async def test_a_file_that_is_shared_again_is_offered_by_all_peers_that_have_it(
    peers: Peers, tmp_path: Path
) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(1 << 20))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await get(ben, "hull.bin", tmp_path / "there")
    reply = await peers.trackers.call("DELETE", "/v1/groups/boats/files/hull.bin", session=peers.owner)
    assert reply.status == 200
    await until_state(ben, State.WAITING)
    await share(ada, source)
    await seeders(peers, 2)
    await until_state(ben, State.COMPLETE)


async def until_state(session: Session, state: State) -> None:
    """Wait until all rows of the peer have this state."""
    async with asyncio.timeout(10):
        while {row.state for row in await session.ps()} != {state}:
            await asyncio.sleep(0.02)


@pytest.mark.slow
async def test_downloads_continue_while_signing_keys_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In this test, signing keys live for a second and a half, and tokens for ten seconds. So each new token has
    another key."""
    monkeypatch.setattr("cluster.service.service._KEY_SECONDS", 0.1)
    # With this pause between two requests for keys, a key would sign before the peer knows it.
    monkeypatch.setattr("peer.tracker.group_watch.KEYS_SECONDS_MIN", 0.0)
    changes = {"token_seconds": 10.0, "signing_key_seconds": 1.5, "session_seconds": 600.0}
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(16 << 20))
    async with running(tmp_path / "trackers", 2, changes=changes) as trackers:
        peers = Peers(trackers, tmp_path)
        try:
            ada, ben = await peers.open("ada", up_bytes_per_second=512 << 10), await peers.open("ben")
            await share(ada, source)
            engine = ada.engine
            assert engine is not None
            refused: list[str] = []
            check = engine.authorizer.check

            def counted(token: str | None, peer_id: str | None, group: str | None = None) -> Claims:
                try:
                    return check(token, peer_id, group)
                except AccessRefusedError as error:
                    refused.append(error.code)
                    raise

            monkeypatch.setattr(engine.authorizer, "check", counted)
            getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there"))
            await until(lambda: ben.engine and ben.engine.agent.credentials.token("boats"))
            keys_used: set[str] = set()
            reasons: set[str] = set()
            async with asyncio.timeout(60):
                while not getting.done():
                    keys_used |= {jwt.get_unverified_header(token_of(ben))["kid"]}
                    if len(keys_used) >= 3:
                        engine.set_limits(Limits())
                    # At its start a download may wait for peers, but never for a token.
                    reasons |= {row.reason for row in await ben.ps() if row.state is State.WAITING}
                    await asyncio.sleep(0.05)
            await getting
            assert not reasons & {WaitReason.TOKEN_EXPIRED.value, WaitReason.REFUSED.value}
            assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
            assert len(keys_used) >= 3, "the keys did not rotate"
            assert not refused
        finally:
            await peers.close_all()


async def test_groups_with_the_same_content_do_not_learn_of_each_others_members(
    peers: Peers, tmp_path: Path
) -> None:
    """ada shares one file with boats and with ships. ben and cleo fetch it from her at the same time."""
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(8 << 20))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await peers.trackers.group("ships", peers.owner, {"cleo": await peers.trackers.user("cleo")})
    cleo = await peers.add("cleo")
    await share(ada, source)
    await ada.share(source, "ships", None, replace=False, on_progress=ignore)
    assert ada.engine is not None
    fetching = [
        asyncio.create_task(
            each.get(
                group,
                "hull.bin",
                tmp_path / group,
                down_bytes_per_second=2 << 20,
                checksum=False,
                on_progress=ignore,
            )
        )
        for each, group in ((ben, "boats"), (cleo, "ships"))
    ]
    together = 0
    async with asyncio.timeout(30):
        while not all(task.done() for task in fetching):
            together += {swarm.group.name for swarm in ada.engine.swarms if swarm.connections} == {
                "boats",
                "ships",
            }
            for each in (ben, cleo):
                for driver in each.engine.drivers if each.engine else ():
                    assert set(driver.scheduler.peers.sources) <= {ada.identity.peer_id}
            await asyncio.sleep(0.02)
        await asyncio.gather(*fetching)
    assert together, "they were never connected to her together"


async def quarantine(peers: Peers, session: Session, name: str, manifest_id: str) -> None:
    """Put a peer in quarantine: three members report it."""
    for witness in ("wim", "wanda", "wes"):
        await peers.account(witness)
        body = {
            "name": name,
            "manifest_id": manifest_id,
            "peer_id": session.identity.peer_id,
            "fault": "bad_piece",
        }
        reply = await peers.trackers.call(
            "POST", "/v1/groups/boats/reports", body=body, session=await peers.trackers.login(witness)
        )
        assert reply.status == 200, reply.body


async def test_a_download_in_quarantine_reports_it_and_continues_when_it_is_lifted(
    peers: Peers, tmp_path: Path
) -> None:
    source, other, bens = tmp_path / "hull.bin", tmp_path / "other.bin", tmp_path / "bens.bin"
    source.write_bytes(os.urandom(8 << 20))
    other.write_bytes(os.urandom(1 << 20))
    bens.write_bytes(os.urandom(1000))
    ada, ben = await peers.open("ada", up_bytes_per_second=1 << 20), await peers.open("ben")
    await share(ada, source)
    await share(ada, other)
    mine = await share(ben, bens)
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there"))
    async with asyncio.timeout(10):
        while not any(row.done_bytes for row in await ben.ps() if row.name == "hull.bin"):
            await asyncio.sleep(0.01)
    await quarantine(peers, ben, "bens.bin", mine.manifest_id)
    async with asyncio.timeout(10):  # both the running download and a new one end
        for getting_one in (getting, get(ben, "other.bin", tmp_path / "there")):
            with pytest.raises(TrimaranError) as refused:
                await getting_one
            assert (refused.value.exit_code, refused.value.code) == (Exit.DENIED, "quarantined")
            assert f"--lift {ben.identity.peer_id}" in refused.value.hint
    (row,) = [row for row in await ben.ps() if row.name == "hull.bin"]
    assert (row.state, "quarantine" in row.reason) == (State.FAILED, True)
    path = f"/v1/groups/boats/quarantine/{ben.identity.peer_id}"
    assert (await peers.trackers.call("DELETE", path, session=peers.owner)).status == 200
    engine = ben.engine
    assert engine is not None
    await until(lambda: not engine.authorizer.is_quarantined("boats", ben.identity.peer_id))
    assert ada.engine is not None
    ada.engine.set_limits(Limits())
    async with asyncio.timeout(30):
        await get(ben, "hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_a_user_signs_in_and_out(peers: Peers) -> None:
    ada = await peers.open("ada")
    assert (await ada.whoami()).user == "ada"
    await ada.change_password("correct horse battery", "another good one")
    assert (await ada.whoami()).user == "ada"
    with pytest.raises(TrimaranError) as wrong:
        await ada.login("ada", "not the password")
    assert wrong.value.exit_code is Exit.DENIED
    await ada.logout()
    for verb in (ada.whoami(), ada.logout(), ada.unshare("boats", "x")):
        with pytest.raises(TrimaranError) as refused:
            await verb
        assert refused.value.exit_code is Exit.DENIED
