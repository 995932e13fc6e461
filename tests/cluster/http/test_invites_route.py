"""Tests for the invite routes: who may manage each type, redemption, and the throttling of wrong secrets."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator
from functools import cache
from pathlib import Path

import pytest

from cluster.api.logins import Login
from state_machine.commands import ClaimTracker
from testkit.logins import make_login
from testkit.trackers.in_memory import PASSWORD, Trackers, running

SECRET = "x" * 22
BODY = {
    "grant": {"type": "group", "group": "boats"},
    "secret_hash": hashlib.sha256(SECRET.encode()).hexdigest(),
}


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    async with running(tmp_path, 2) as started:
        started.anna = await started.user("anna")
        await started.group("boats", started.anna)
        yield started


@cache
def device_of(user: str) -> Login:
    return make_login()


async def register(trackers: Trackers, user: str, secret: str, group: str = "boats") -> tuple[int, str]:
    body = {"user": user, "secret": secret}
    reply = await trackers.call("POST", f"/v1/groups/{group}/accounts", body=body, login=device_of(user))
    return reply.status, reply.json.get("detail", "")


async def test_a_group_invite_registers_one_user_and_its_secret_is_not_listed(
    trackers: Trackers,
) -> None:
    made = await trackers.call("POST", "/v1/invites", body=BODY, login=trackers.anna)
    assert made.status == 200
    listed = await trackers.call("GET", "/v1/invites/group?group=boats", login=trackers.anna)
    assert listed.json["invites"] == [made.json["invite"]]
    assert SECRET not in listed.body.decode()
    assert await register(trackers, "ben", SECRET) == (200, "")
    ben = device_of("ben")
    assert (await trackers.call("GET", "/v1/groups/boats/members", login=ben)).status == 200
    used, invented = await register(trackers, "cia", SECRET), await register(trackers, "cia", "y" * 22)
    assert used == invented == await register(trackers, "cia", SECRET, group="none")
    assert used[0] == 403


@pytest.mark.parametrize("invite_type", ["account", "tracker"])
async def test_a_user_cannot_manage_operator_invite_types(trackers: Trackers, invite_type: str) -> None:
    for method, path, body in (
        ("POST", "/v1/invites", BODY | {"grant": {"type": invite_type}}),
        ("GET", f"/v1/invites/{invite_type}", None),
        ("DELETE", f"/v1/invites/{invite_type}/all", None),
    ):
        assert (await trackers.call(method, path, body=body, login=trackers.anna)).code == "invalid"


@pytest.mark.parametrize(
    "grant",
    [
        {"type": "group", "group": "boats", "uses": 2**62},
        {"type": "group", "group": "x" * 30_000},
        {"type": "key", "group": "boats", "name": "x" * 30_000},
    ],
    ids=["uses", "group", "name"],
)
async def test_an_oversized_grant_is_rejected_before_it_is_replicated(
    trackers: Trackers, grant: dict[str, object]
) -> None:
    revision = trackers[0].machine.state.revision
    reply = await trackers.call("POST", "/v1/invites", body=BODY | {"grant": grant}, login=trackers.anna)
    assert (reply.code, trackers[0].machine.state.revision) == ("invalid", revision)


@pytest.mark.parametrize("invite_type", ["group", "key"])
async def test_a_plain_member_cannot_manage_invites(trackers: Trackers, invite_type: str) -> None:
    await trackers.access_key("boats", trackers.anna, "secret")
    await trackers.call("POST", "/v1/invites", body=BODY, login=trackers.anna)
    await register(trackers, "ben", SECRET)
    ben = device_of("ben")
    grant = {"type": invite_type, "group": "boats"} | ({"name": "own"} if invite_type == "key" else {})
    for method, path, body in (
        ("POST", "/v1/invites", BODY | {"grant": grant}),
        ("GET", f"/v1/invites/{invite_type}?group=boats&consistency=stale", None),
        ("DELETE", f"/v1/invites/{invite_type}/ci?group=boats", None),
    ):
        assert (await trackers.call(method, path, body=body, login=ben)).code == "denied"


async def test_device_invites_are_short_lived_and_private(trackers: Trackers) -> None:
    ben, body = await trackers.user("ben"), BODY | {"grant": {"type": "device"}}

    async def create(login: Login, valid_seconds: int) -> int:
        request = body | {"valid_seconds": valid_seconds}
        return (await trackers.call("POST", "/v1/invites", body=request, login=login)).status

    async def count(login: Login) -> int:
        reply = await trackers.call("GET", "/v1/invites/device?group=anna", login=login)
        return len(reply.json["invites"])

    assert await create(trackers.anna, 86_401) == 422
    assert await create(trackers.anna, 86_400) == 200
    await trackers.call("DELETE", "/v1/invites/device/all?group=anna", login=ben)
    assert (await count(trackers.anna), await count(ben)) == (1, 0)
    await trackers.call("DELETE", "/v1/invites/device/all", login=trackers.anna)
    assert await count(trackers.anna) == 0


async def test_guessing_invite_secrets_is_throttled(trackers: Trackers) -> None:
    tried = [(await register(trackers, "cia", str(number)))[0] for number in range(12)]
    assert tried == [403] * 10 + [429] * 2


async def test_a_kick_reports_how_many_invites_it_revoked(trackers: Trackers) -> None:
    for secret in ("0", "1"):
        await trackers.call(
            "POST", "/v1/invites", body=BODY | {"secret_hash": secret * 64}, login=trackers.anna
        )
    await trackers.call("POST", "/v1/invites", body=BODY, login=trackers.anna)
    await register(trackers, "ben", SECRET)
    reply = await trackers.call("DELETE", "/v1/groups/boats/members/ben", login=trackers.anna)
    assert reply.json["invites_revoked"] == 2


async def test_a_tracker_in_a_home_is_closed_before_its_first_registration(trackers: Trackers) -> None:
    trackers[0].service.claim = ClaimTracker("n1", "anna", True, None)
    reply = await trackers.call("POST", "/v1/users", body={"user": "mal", "password": PASSWORD})
    assert reply.status == 403
