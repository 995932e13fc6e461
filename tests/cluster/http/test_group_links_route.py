"""Group links through the API: a stranger registers and enters with one, and wrong links are limited."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from state_machine.commands import ClaimTracker
from testkit.trackers.in_memory import PASSWORD, Trackers, running

SECRET = "x" * 22
BODY = {"secret_hash": hashlib.sha256(SECRET.encode()).hexdigest()}


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    async with running(tmp_path, 2) as started:
        started.anna = await started.user("anna")
        await started.group("boats", started.anna)
        yield started


async def register(trackers: Trackers, user: str, secret: str, group: str = "boats") -> tuple[int, str]:
    body = {"user": user, "password": PASSWORD, "secret": secret}
    reply = await trackers.call("POST", f"/v1/groups/{group}/accounts", body=body)
    return reply.status, reply.json.get("detail", "")


async def test_a_stranger_enters_with_a_link_once_and_the_secret_is_not_in_the_list(
    trackers: Trackers,
) -> None:
    made = await trackers.call("POST", "/v1/groups/boats/links", body=BODY, session=trackers.anna)
    assert made.status == 200
    listed = await trackers.call("GET", "/v1/groups/boats/links", session=trackers.anna)
    assert [link["link_id"] for link in listed.json["links"]] == [made.json["link_id"]]
    assert SECRET not in listed.body.decode()
    assert await register(trackers, "ben", SECRET) == (200, "")
    ben = await trackers.login("ben")
    assert (await trackers.call("GET", "/v1/groups/boats/members", session=ben)).status == 200
    used, invented = await register(trackers, "cia", SECRET), await register(trackers, "cia", "y" * 22)
    assert used == invented == await register(trackers, "cia", SECRET, group="none")
    assert used[0] == 403


async def test_somebody_who_tries_many_links_must_wait(trackers: Trackers) -> None:
    tried = [(await register(trackers, "cia", str(number)))[0] for number in range(12)]
    assert tried == [403] * 10 + [429] * 2


async def test_a_removal_says_how_many_links_it_has_ended(trackers: Trackers) -> None:
    for secret in ("0", "1"):
        await trackers.call(
            "POST", "/v1/groups/boats/links", body={"secret_hash": secret * 64}, session=trackers.anna
        )
    await trackers.call("POST", "/v1/groups/boats/links", body=BODY, session=trackers.anna)
    await register(trackers, "ben", SECRET)
    reply = await trackers.call("DELETE", "/v1/groups/boats/members/ben", session=trackers.anna)
    assert reply.json["links_ended"] == 2


async def test_a_homes_tracker_is_closed_before_its_first_request(trackers: Trackers) -> None:
    trackers[0].service.claim = ClaimTracker("n1", "anna", True, None)
    reply = await trackers.call("POST", "/v1/users", body={"user": "mal", "password": PASSWORD})
    assert reply.status == 403
