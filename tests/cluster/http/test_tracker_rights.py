"""Rights given and taken back: tokens, revocations, keys, quarantine, invitations, operators."""

from __future__ import annotations

import asyncio
from base64 import urlsafe_b64decode
from collections.abc import AsyncIterator
from datetime import datetime
from pathlib import Path
from typing import Any

import orjson
import pytest

from cluster.api.invite_links import hash_of, new_secret
from cluster.api.tokens import (
    Claims,
    Revocations,
    SessionClaims,
    TokenError,
    TokenFault,
    VerifyingKey,
    verify_token,
)
from cluster.client.idempotency import new_key
from cluster.consensus import MembershipError, MembershipUnknownError
from state_machine import limits
from testkit.trackers.in_memory import PASSWORD, Trackers, file_body, manifest_id, peer_id, running
from testkit.waiting import until

BENS = peer_id("ben's")


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    async with running(tmp_path, 2) as started:
        for user in ("anna", "ben", "carl", "dora", "emil"):
            setattr(started, user, await started.user(user))
        members = {user: getattr(started, user) for user in ("ben", "carl", "dora", "emil")}
        await started.group("boats", started.anna, members)
        await started.call("PUT", "/v1/groups/boats/files/hull", body=file_body(), session=started.anna)
        await started.peer("ben's", started.ben)
        yield started


async def keys(trackers: Trackers, node: int = 0) -> dict[str, VerifyingKey]:
    """What a peer knows: fetched, not taken from the inside."""
    reply = await trackers.call("GET", "/v1/keys", session=trackers.ben, node=node)
    return {
        key["key_id"]: VerifyingKey.from_raw(
            key["key_id"], urlsafe_b64decode(key["public_key"] + "="), key["valid_until_ms"]
        )
        for key in reply.json["keys"]
    }


async def token(trackers: Trackers, user: str = "ben", node: int = 0) -> tuple[int, dict[str, Any]]:
    reply = await trackers.call(
        "POST",
        "/v1/groups/boats/tokens",
        body={"peer_id": BENS},
        session=getattr(trackers, user),
        key="",
        node=node,
    )
    return reply.status, reply.json


async def revocations(trackers: Trackers, group: str = "boats") -> Revocations:
    reply = await trackers.call("GET", f"/v1/groups/{group}/revocations", session=trackers.anna)
    known = Revocations()
    known.replace(group, [(r["user"], r["manifest_id"], r["epoch"]) for r in reply.json["revocations"]])
    return known


def now_ms(trackers: Trackers) -> int:
    return trackers[0].service.wall_ms()


async def claims_of(trackers: Trackers, node: int = 0) -> Claims:
    status, answer = await token(trackers, node=node)
    assert status == 200, answer
    claims = verify_token(answer["token"], await keys(trackers, 1 - node), now_ms(trackers))
    assert (claims.peer_id, claims.group) == (BENS, "boats")
    return claims


async def test_a_token_of_any_node_is_verified_with_what_any_other_tells(trackers: Trackers) -> None:
    for node in (0, 1):
        claims = await claims_of(trackers, node)
        assert (claims.user, claims.peer_id, claims.group) == ("ben", BENS, "boats")
        assert claims.expires_at_ms - claims.issued_at_ms == 30 * 60 * 1000
        assert not (await revocations(trackers)).covers(claims, manifest_id("a"))


@pytest.mark.parametrize("way", ["passwd", "logout", "reset", "disable"])
async def test_the_end_of_a_session_voids_the_tokens_of_the_users_peers(trackers: Trackers, way: str) -> None:
    before = await claims_of(trackers)
    new = "another good one"
    match way:
        case "passwd":
            body = {"password": PASSWORD, "new_password": new}
            reply = await trackers.call("PUT", "/v1/users/me/password", body=body, session=trackers.ben)
        case "logout":
            new = PASSWORD
            reply = await trackers.call("DELETE", "/v1/sessions/current", session=trackers.ben)
        case "reset":
            path = "/v1/cluster/users/ben/password"
            reply = await trackers.call("PUT", path, body={"new_password": new})
        case _:
            new, path = PASSWORD, "/v1/cluster/users/ben/disabled"
            reply = await trackers.call("PUT", path)
    assert reply.status == 200, reply.body
    assert (await revocations(trackers)).covers(before)
    assert (await token(trackers))[0] == 401, "the session has ended"
    if way == "disable":
        sign_in = {"user": "ben", "password": PASSWORD}
        assert (await trackers.call("POST", "/v1/sessions", body=sign_in)).status == 403
        shown = await trackers.call("GET", "/v1/cluster/users/ben/export")
        assert b'"disabled":true' in shown.body and b'"boats":' in shown.body, "the user stays in the group"
        assert (await trackers.call("DELETE", path)).status == 200
    trackers.ben = await trackers.login("ben", new)  # type: ignore[attr-defined]
    assert not (await revocations(trackers)).covers(await claims_of(trackers)), "new tokens are valid"


async def test_a_user_removes_a_stolen_peer_and_goes_on_with_another(trackers: Trackers) -> None:
    before = await claims_of(trackers)
    laptop = await trackers.login("ben")
    laptops = await trackers.peer("ben's laptop", laptop)
    await trackers.announce(BENS, trackers.ben, whole=True)
    listed = (await trackers.call("GET", "/v1/peers", session=laptop)).json["peers"]
    assert {each["peer_id"]: (each["running"], each["current"]) for each in listed} == {
        BENS: (True, False),
        laptops: (False, True),
    }
    own = await trackers.call("DELETE", f"/v1/peers/{laptops}", session=laptop)
    assert (own.status, own.code) == (409, "conflict"), "that would be a logout"
    other = await trackers.call("DELETE", f"/v1/peers/{BENS}", session=trackers.carl)
    assert other.status == 404, "another user's peer"

    assert (await trackers.call("DELETE", f"/v1/peers/{BENS}", session=laptop)).status == 200
    assert (await revocations(trackers)).covers(before)
    assert (await token(trackers))[0] == 401, "the stolen peer's session has ended"
    (left,) = (await trackers.call("GET", "/v1/peers", session=laptop)).json["peers"]
    assert left["peer_id"] == laptops


async def test_no_token_for_anothers_peer(trackers: Trackers) -> None:
    status, answer = await token(trackers, "carl")
    assert (status, answer["code"], answer["field"]) == (403, "denied", "peer_id")


@pytest.mark.parametrize("way", ["kicked", "left", "deleted"])
async def test_what_ends_a_membership_voids_its_tokens_and_a_new_one_begins_anew(
    trackers: Trackers, way: str
) -> None:
    before = await claims_of(trackers)
    match way:
        case "kicked":
            reply = await trackers.call("DELETE", "/v1/groups/boats/members/ben", session=trackers.anna)
        case "left":
            reply = await trackers.call("DELETE", "/v1/groups/boats/own-membership", session=trackers.ben)
        case _:
            reply = await trackers.call("DELETE", "/v1/groups/boats", session=trackers.anna)
            assert reply.status == 200
            await trackers.group("boats", trackers.anna)
            await trackers.call("PUT", "/v1/groups/boats/files/hull", body=file_body(), session=trackers.anna)
    assert reply.status == 200, reply.body
    for node in (0, 1):
        status, answer = await token(trackers, node=node)
        assert (status, answer["code"]) == (403, "denied")
    assert (await revocations(trackers)).covers(before)

    await trackers.call("POST", "/v1/groups/boats/join-requests", session=trackers.ben)
    await trackers.member("boats", "ben", "accept", trackers.anna)
    after = await claims_of(trackers)
    known = await revocations(trackers)
    assert not known.covers(after, manifest_id("a"))
    assert known.covers(before), "the old right does not revive"


async def test_who_has_asked_to_join_is_told_to_wait(trackers: Trackers) -> None:
    zoe = await trackers.user("zoe")
    path = "/v1/groups/boats/files"
    stranger = await trackers.call("GET", path, session=zoe)
    assert stranger.json["hint"].endswith("ask to join: trimaran group join boats")
    await trackers.call("POST", "/v1/groups/boats/join-requests", session=zoe)
    asked = await trackers.call("GET", path, session=zoe)
    assert (asked.status, asked.json["detail"]) == (403, stranger.json["detail"])
    assert asked.json["hint"] == "You have asked to join; an admin of the group must accept."
    assert (await trackers.call("GET", path, session=await trackers.user("yan"))).json[
        "hint"
    ] == stranger.json["hint"]


async def test_a_removed_file_voids_tokens_for_it_alone(trackers: Trackers) -> None:
    before = await claims_of(trackers)
    reply = await trackers.call("DELETE", "/v1/groups/boats/files/hull", session=trackers.anna)
    assert reply.status == 200
    known = await revocations(trackers)
    assert known.covers(before, manifest_id("a"))
    assert not known.covers(before, manifest_id("other"))


async def test_a_replaced_key_outlives_long_tokens_but_that_of_a_removed_node_does_not(
    tmp_path: Path,
) -> None:
    clock, days_ms = [1_800_000_000_000], 3 * 86_400_000
    changes = {"signing_key_seconds": 10.0, "session_seconds": 100.0}
    async with running(tmp_path, changes=changes, wall_ms=lambda: clock[0]) as trackers:
        trackers.ben = await trackers.user("ben")
        await trackers.group("boats", trackers.ben)
        body = {"token_lifetime_seconds": days_ms // 1000}
        assert (
            await trackers.call("PATCH", "/v1/groups/boats/settings", body=body, session=trackers.ben)
        ).status == 200
        service = trackers[0].service
        first = service.keys.key_id
        for step_ms in (10_001, 0, 5_001):
            clock[0] += step_ms
            await service.keys.update()
        assert ((await keys(trackers))[first].valid_until_ms or 0) >= clock[0] + days_ms
        assert {each.valid_until_ms - clock[0] for each in service.retirements("n1")} == {31 * 60_000}


async def test_keys_rotate_with_an_overlap_and_nothing_fails(tmp_path: Path) -> None:
    """Time is given: a key lives 10 s here, the new one is announced and used half of that later."""
    clock = [1_800_000_000_000]
    changes = {"signing_key_seconds": 10.0, "session_seconds": 100.0}
    async with running(tmp_path, changes=changes, wall_ms=lambda: clock[0]) as trackers:
        trackers.ben = await trackers.user("ben")
        service = trackers[0].service
        first = service.keys.key_id
        private = list((tmp_path / "n1" / "signing").glob("*.key"))
        assert [path.stem for path in private] == [first]
        assert private[0].stat().st_mode & 0o777 == 0o600

        clock[0] += 10_001
        await service.keys.update()  # makes a new one
        await service.keys.update()  # announces it
        assert service.keys.key_id == first, "nobody is asked to believe a key he has not heard of"
        assert len(await keys(trackers)) == 2
        session = await trackers.login("ben")
        clock[0] += 5_001
        await service.keys.update()
        second = service.keys.key_id
        assert second != first
        retired = (await keys(trackers))[first]
        assert retired.valid_until_ms is not None
        assert retired.valid_until_ms >= clock[0] + 100_000, "until its last session has ended"
        assert not (tmp_path / "n1" / "signing" / f"{first}.key").exists()
        assert (await trackers.call("GET", "/v1/groups", session=session)).status == 200
        renewed = await trackers.login("ben")
        assert (await trackers.call("GET", "/v1/groups", session=renewed)).status == 200
        clock[0] += 110_000
        expired = await trackers.call("GET", "/v1/groups", session=renewed)
        assert (expired.status, expired.code) == (401, "unauthenticated")


async def test_a_restarted_node_signs_with_the_key_it_had(tmp_path: Path) -> None:
    from cluster.service.signing_keys import NodeKeys

    async with running(tmp_path) as trackers:
        service = trackers[0].service

        async def propose(command: object) -> bool:
            raise AssertionError(f"nothing is to be announced again: {command}")

        again = NodeKeys(trackers[0].machine, service.settings, "n1", propose, service.wall_ms)
        again.load()
        await again.update()
        assert again.key_id == service.keys.key_id


async def test_a_lost_key_folder_means_a_new_key_and_the_old_one_retired(tmp_path: Path) -> None:
    from cluster.service.signing_keys import NodeKeys

    clock = [1_800_000_000_000]
    async with running(tmp_path, wall_ms=lambda: clock[0]) as trackers:
        service, machine = trackers[0].service, trackers[0].machine
        old = service.keys.key_id
        for path in (tmp_path / "n1" / "signing").iterdir():
            path.unlink()

        async def propose(command: Any) -> bool:
            await service.write_idempotent(command)
            return True

        again = NodeKeys(machine, service.settings, "n1", propose, service.wall_ms)
        again.load()
        await again.update()
        assert again.ready and again.key_id != old
        clock[0] += 120_000
        await again.update()
        row = machine.state.signing_keys.get(old)
        assert row is not None and row.valid_until_ms is not None


async def test_removing_a_node_retires_its_keys_within_a_tokens_life(trackers: Trackers) -> None:
    key_id = trackers[1].service.keys.key_id
    reply = await trackers.call("DELETE", "/v1/cluster/nodes/n2", key="")
    assert reply.status == 200, reply.body
    assert trackers[0].consensus.changes == [("remove", "n2")]
    until_ms = (await keys(trackers))[key_id].valid_until_ms
    assert until_ms is not None
    assert now_ms(trackers) + 29 * 60_000 < until_ms < now_ms(trackers) + 32 * 60_000
    assert (await trackers.call("DELETE", "/v1/cluster/nodes/n7", key="")).status == 404


async def remove_all_but_the_keys(trackers: Trackers, monkeypatch: pytest.MonkeyPatch) -> str:
    """n2 leaves the membership, and what should be written next is refused; the id of its key."""
    cluster = trackers.cluster

    async def remove(node_id: str, *, deadline_seconds: float) -> None:
        del cluster.nodes[node_id]
        cluster.overloaded = True

    monkeypatch.setattr(trackers[0].consensus, "remove_node", remove)
    reply = await trackers.call("DELETE", "/v1/cluster/nodes/n2", key="")
    assert (reply.status, reply.code) == (503, "overloaded")
    cluster.overloaded = False
    key_id = trackers[1].service.keys.key_id
    assert (await keys(trackers))[key_id].valid_until_ms is None
    return key_id


async def test_removing_a_node_again_retires_the_keys_that_were_left(
    trackers: Trackers, monkeypatch: pytest.MonkeyPatch
) -> None:
    key_id = await remove_all_but_the_keys(trackers, monkeypatch)
    assert (await trackers.call("DELETE", "/v1/cluster/nodes/n2", key="")).status == 200
    assert (await keys(trackers))[key_id].valid_until_ms is not None
    assert (await trackers.call("DELETE", "/v1/cluster/nodes/n2", key="")).status == 404, "nothing is left"


async def test_the_leader_retires_the_keys_that_removed_nodes_left(tmp_path: Path) -> None:
    async with running(tmp_path, 2, changes={"prune_seconds": 0.05}) as trackers:
        left, own = trackers[1].service.keys.key_id, trackers[0].service.keys.key_id
        del trackers.cluster.nodes["n2"]
        signing_keys = trackers[0].machine.state.signing_keys
        await until(lambda: signing_keys.get(left).valid_until_ms is not None)
        assert signing_keys.get(own).valid_until_ms is None


async def test_membership_changes_say_whether_they_may_have_happened(trackers: Trackers) -> None:
    trackers[0].consensus.membership_error = MembershipError("another change is under way")
    reply = await trackers.call("DELETE", "/v1/cluster/nodes/n2", key="")
    assert (reply.status, reply.json["outcome"], reply.json["detail"]) == (
        409,
        "definite",
        "another change is under way",
    )
    assert "cluster status" in reply.json["hint"], "files and members of groups have nothing to do with it"
    trackers[0].consensus.membership_error = MembershipUnknownError("not confirmed in time")
    reply = await trackers.call("DELETE", "/v1/cluster/nodes/n2", key="")
    assert (reply.status, reply.json["outcome"]) == (504, "indefinite")


async def report(trackers: Trackers, user: str, fault: str = "bad_piece") -> None:
    body = {"name": "hull", "manifest_id": manifest_id("a"), "peer_id": BENS, "fault": fault}
    session = getattr(trackers, user)
    reply = await trackers.call("POST", "/v1/groups/boats/reports", body=body, session=session)
    assert reply.status == 200, reply.body


async def swarm(trackers: Trackers, user: str = "carl") -> list[dict[str, Any]]:
    reply = await trackers.call(
        "GET", "/v1/groups/boats/files/hull/swarm", session=getattr(trackers, user), node=1
    )
    peers: list[dict[str, Any]] = reply.json["peers"]
    return peers


async def test_several_witnesses_quarantine_a_peer_one_liar_does_not_and_an_admin_lifts_it(
    trackers: Trackers,
) -> None:
    fact = {"group": "boats", "name": "hull", "manifest_id": manifest_id("a"), "complete": True}
    assert (await trackers.announce(BENS, trackers.ben, whole=True, facts=[fact])).status == 200
    for _ in range(5):
        await report(trackers, "carl")
    await report(trackers, "ben")
    await report(trackers, "dora")
    assert [peer["quarantined"] for peer in await swarm(trackers)] == [False]
    await report(trackers, "emil")
    assert [peer["quarantined"] for peer in await swarm(trackers)] == [True]
    path = f"/v1/groups/boats/quarantine/{BENS}"
    listed = await trackers.call("GET", "/v1/groups/boats/quarantine", session=trackers.ben)
    assert [peer["peer_id"] for peer in listed.json["peers"]] == [BENS]
    assert (await trackers.call("DELETE", path, session=trackers.ben)).status == 403
    assert (await trackers.call("DELETE", path, session=trackers.anna)).status == 200
    assert (await trackers.call("DELETE", path, session=trackers.anna)).status == 404
    assert [peer["quarantined"] for peer in await swarm(trackers)] == [False]


async def test_an_unreachable_peer_is_hidden_until_it_announces(trackers: Trackers) -> None:
    fact = {"group": "boats", "name": "hull", "manifest_id": manifest_id("a"), "complete": True}
    peer = BENS
    await trackers.announce(peer, trackers.ben, whole=True, facts=[fact])
    await report(trackers, "carl", "unreachable")
    assert len(await swarm(trackers)) == 1
    await report(trackers, "dora", "stalled")
    assert await swarm(trackers) == []
    assert (await trackers.announce(peer, trackers.ben, node=1)).status == 200
    assert len(await swarm(trackers)) == 1


class Issuing:
    """An authority that would issue a certificate to anyone."""

    def __init__(self) -> None:
        self.issued: list[str] = []

    async def certify_peer(self, peer_id: str, csr_pem: str) -> tuple[str, int]:
        self.issued.append(peer_id)
        return "a certificate", 0


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "/v1/groups", {"name": "ships"}),
        ("PUT", f"/v1/peers/{peer_id('new')}", {"csr_pem": "x"}),
        ("PUT", f"/v1/peers/{BENS}", {"csr_pem": "x"}),
        ("POST", f"/v1/peers/{BENS}/announce", {"addresses": ["http://127.0.0.1:1"], "facts": []}),
    ],
)
async def test_a_session_that_ends_while_the_body_comes_changes_nothing(
    trackers: Trackers, monkeypatch: pytest.MonkeyPatch, method: str, path: str, body: dict[str, Any]
) -> None:
    service, authority = trackers[0].service, Issuing()
    monkeypatch.setattr(service, "authority", authority)
    check, admitted, go_on = service.sessions.check, asyncio.Event(), asyncio.Event()

    def checked(authorization: str | None) -> SessionClaims:
        claims = check(authorization)
        admitted.set()
        return claims

    async def slowly() -> AsyncIterator[bytes]:
        data = orjson.dumps(body)
        yield data[:5]
        await go_on.wait()
        yield data[5:]

    monkeypatch.setattr(service.sessions, "check", checked)
    length = {"Content-Length": str(len(orjson.dumps(body)))}
    late = asyncio.create_task(
        trackers.call(method, path, data=slowly(), session=trackers.ben, headers=length)
    )  # type: ignore[arg-type]
    async with asyncio.timeout(5):
        await admitted.wait()
    assert (await trackers.call("DELETE", "/v1/sessions/current", session=trackers.ben)).status == 200
    revision = trackers[0].machine.revision
    go_on.set()
    reply = await late
    assert (reply.status, reply.code) == (401, "unauthenticated"), reply.body
    assert trackers[0].machine.revision == revision
    assert authority.issued == []


async def test_registering_anothers_name_does_not_make_his_requests_too_old(
    trackers: Trackers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REQUESTS_KEPT_MAX", 5)
    ahead = new_key(wall_milliseconds=lambda: now_ms(trackers) + limits.REQUEST_ID_AHEAD_MS_MAX - 5_000)
    taken = {"user": "anna", "password": "whatever it is"}
    assert (await trackers.call("POST", "/v1/users", body=taken, key=ahead)).status == 409
    for _ in range(limits.REQUESTS_KEPT_MAX + 1):  # until that is forgotten
        assert (await trackers.call("POST", "/v1/users", body=taken)).status >= 400
    assert (await trackers.call("POST", "/v1/users", body=taken, key=ahead)).code == "request-too-old"
    reply = await trackers.call("POST", "/v1/groups", body={"name": "ships"}, session=trackers.anna)
    assert reply.status == 200, reply.body


async def test_the_longest_name_can_be_registered_and_that_be_repeated(trackers: Trackers) -> None:
    body, key = {"user": "é" * limits.USER_NAME_CHARS_MAX, "password": PASSWORD}, new_key()
    first = await trackers.call("POST", "/v1/users", body=body, key=key)
    again = await trackers.call("POST", "/v1/users", body=body, key=key, node=1)
    assert (first.status, again.status, first.json["revision"]) == (200, 200, again.json["revision"])


async def test_registration_by_invitation(trackers: Trackers) -> None:
    reply = await trackers.call("PUT", "/v1/policy", body={"registration": "invitation"}, key="")
    assert reply.status == 200
    body = {"user": "fred", "password": PASSWORD}
    refused = await trackers.call("POST", "/v1/users", body=body, node=1)
    assert (refused.status, refused.code, refused.json["field"]) == (403, "denied", "invite")
    code = new_secret()
    invite = {"grant": {"type": "account"}, "secret_hash": hash_of(code)}
    assert (await trackers.call("POST", "/v1/cluster/invites", body=invite)).status == 200
    assert code not in str(trackers.cluster.log)
    assert (await trackers.call("POST", "/v1/users", body=body | {"invite": code}, node=1)).status == 200
    second = await trackers.call(
        "POST", "/v1/users", body={"user": "gina", "password": PASSWORD, "invite": code}
    )
    assert second.status == 403, "it is good for one"
    assert code not in str(trackers.cluster.log)


async def test_nothing_secret_is_in_the_log(trackers: Trackers) -> None:
    reply = await trackers.call(
        "PUT",
        "/v1/users/me/password",
        body={"password": PASSWORD, "new_password": "another password"},
        session=trackers.carl,
    )
    assert reply.status == 200
    logged = b"".join(command for entry in trackers.cluster.log for command in entry)
    import hashlib

    for secret in (PASSWORD.encode(), b"another password", trackers.ben.encode()):
        assert secret not in logged
        assert hashlib.sha256(secret).digest() not in logged
    for path in (trackers[0].service.settings.data_dir / "signing").glob("*.key"):
        assert path.read_bytes() not in logged
    assert b"$argon2id$" in logged


async def test_a_token_expires_and_one_from_an_unknown_key_is_refused(trackers: Trackers) -> None:
    _, answer = await token(trackers)
    with pytest.raises(TokenError) as caught:
        verify_token(answer["token"], await keys(trackers), answer["expires_at_ms"])
    assert caught.value.fault is TokenFault.EXPIRED
    with pytest.raises(TokenError) as caught:
        verify_token(answer["token"], {}, now_ms(trackers))
    assert caught.value.fault is TokenFault.KEY_UNKNOWN


async def test_a_change_of_password_under_way_does_not_undo_an_operators(
    trackers: Trackers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever knows carl's old password has asked first, and waits to have the new one hashed."""
    passwords = trackers[0].service.passwords
    hash_now, waiting, go_on = passwords.hash, asyncio.Event(), asyncio.Event()

    async def hash_late(password: str, **about: str) -> str:
        if password == "the thief's own":
            waiting.set()
            await go_on.wait()
        return await hash_now(password, **about)

    monkeypatch.setattr(passwords, "hash", hash_late)
    body = {"password": PASSWORD, "new_password": "the thief's own"}
    late = asyncio.create_task(
        trackers.call("PUT", "/v1/users/me/password", body=body, session=trackers.carl)
    )
    async with asyncio.timeout(5):
        await waiting.wait()
    body = {"new_password": "given by the operator"}
    assert (await trackers.call("PUT", "/v1/cluster/users/carl/password", body=body)).status == 200
    go_on.set()
    reply = await late
    assert (reply.status, reply.code, reply.json["outcome"]) == (409, "conflict", "definite")
    await trackers.login("carl", "given by the operator")


async def test_an_operator_gives_a_user_a_new_password(trackers: Trackers) -> None:
    path, body = "/v1/cluster/users/carl/password", {"new_password": "a password that is new"}
    key = new_key()
    revisions = set()
    for node in (0, 1):  # the second time it is answered from memory
        reply = await trackers.call("PUT", path, body=body, key=key, node=node)
        assert reply.status == 200
        revisions.add(reply.json["revision"])
    assert len(revisions) == 1
    assert (await trackers.call("GET", "/v1/groups/boats/members", session=trackers.carl)).status == 401
    with pytest.raises(AssertionError, match="401"):
        await trackers.login("carl")
    assert await trackers.login("carl", "a password that is new", node=1)
    other = await trackers.call("PUT", path, body={"new_password": "and another one"}, key=key)
    assert (other.status, other.code) == (422, "request-mismatch")
    missing = await trackers.call("PUT", "/v1/cluster/users/nobody/password", body=body)
    assert (missing.status, missing.json["outcome"]) == (404, "definite")
    assert (await trackers.call("PUT", path, body=body, key="")).json["field"] == "Idempotency-Key"
    short = await trackers.call("PUT", path, body={"new_password": "short"})
    assert (short.status, short.json["field"]) == (400, "new_password")


async def test_binding_a_peer_renews_the_session_and_signing_out_ends_all_of_its_name(
    trackers: Trackers,
) -> None:
    path = f"/v1/peers/{BENS}"
    bound = (await trackers.call("PUT", path, body={"csr_pem": ""}, session=trackers.ben, key="")).json
    renewed = bound["session"]
    assert (await trackers.call("GET", "/v1/sessions/current", session=renewed)).json["user"] == "ben"
    assert (await trackers.call("DELETE", "/v1/sessions/current", session=trackers.ben)).status == 200
    assert (await trackers.call("GET", "/v1/sessions/current", session=renewed)).status == 401
    # Not only for as long as the one that was shown would have lasted.
    ((_, rows),) = trackers[0].machine.state.revoked_sessions.items()
    (ended,) = rows.values()
    assert ended.expires_ms >= datetime.fromisoformat(bound["session_expires_at"]).timestamp() * 1000
