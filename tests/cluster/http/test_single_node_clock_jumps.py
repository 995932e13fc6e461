"""Tests that revocations survive clock jumps on a single node, which has no other clocks to compare with."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from cluster.api.invite_links import hash_secret, new_secret
from cluster.api.logins import Login
from state_machine import limits
from testkit.logins import peer_of
from testkit.trackers.in_memory import Trackers, running
from testkit.waiting import until

DAY_SECONDS = 86_400


@dataclass
class Clock:
    ahead_days: int = 0
    skipped_seconds: int = 0  # Time that has passed for the tracker, but not in reality.

    def wall_ms(self) -> int:
        return round((time.time() + self.ahead_days * DAY_SECONDS + self.skipped_seconds) * 1000)

    def monotonic(self) -> float:
        return time.monotonic() + self.skipped_seconds


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
async def trackers(tmp_path: Path, clock: Clock) -> AsyncIterator[Trackers]:
    changes = {"prune_seconds": 0.02}
    async with running(tmp_path, changes=changes, wall_ms=clock.wall_ms, monotonic=clock.monotonic) as one:
        yield one


async def next_pruning(trackers: Trackers, clock: Clock) -> None:
    comparison = trackers[0].machine.comparison  # Each pruning starts a new digest, which records its time.

    def has_pruned() -> bool:
        comparison.work()
        return comparison.latest is not None and abs(comparison.latest.at_ms - clock.wall_ms()) < 120_000

    await until(has_pruned)


async def an_hour_ahead_by(days: int, trackers: Trackers, clock: Clock) -> None:
    clock.ahead_days = days
    await next_pruning(trackers, clock)
    clock.skipped_seconds += 3600
    await next_pruning(trackers, clock)
    clock.ahead_days = 0


async def is_accepted(trackers: Trackers, login: Login) -> bool:
    return (await trackers.call("GET", "/v1/logins/current", login=login)).status == 200


@pytest.mark.parametrize("end", ["logout", "peer remove", "user deleted"])
async def test_a_revoked_login_stays_revoked_after_a_clock_jump_and_others_still_work(
    trackers: Trackers, clock: Clock, end: str
) -> None:
    ben, ended = await trackers.user("ben"), await trackers.user("ada")
    path, login = {
        "logout": ("/v1/logins/current", ended),
        "peer remove": (f"/v1/peers/{peer_of(ended)}", await trackers.login("ada")),
        "user deleted": ("/v1/cluster/users/ada", None),
    }[end]
    assert (await trackers.call("DELETE", path, login=login)).status == 200

    await an_hour_ahead_by(40, trackers, clock)

    new = await (trackers.user("cy") if end == "user deleted" else trackers.login("ada"))
    assert [await is_accepted(trackers, candidate) for candidate in (ended, new, ben)] == [False, True, True]


async def test_token_revocations_are_kept_until_the_lifetime_has_really_elapsed(
    trackers: Trackers, clock: Clock
) -> None:
    ada = await trackers.user("ada")
    await trackers.group("crew", ada, {"ben": await trackers.user("ben")})
    await trackers.call("DELETE", "/v1/groups/crew/members/ben", login=ada)

    async def revoked() -> list[str]:
        reply = await trackers.call("GET", "/v1/groups/crew/revocations", login=ada)
        return [row["user"] for row in reply.json["revocations"]]

    clock.ahead_days = 1
    await next_pruning(trackers, clock)
    assert await revoked() == ["ben"]
    await an_hour_ahead_by(1, trackers, clock)
    assert await revoked() == []


async def test_a_tracker_that_often_sleeps_still_prunes_expired_invites(
    trackers: Trackers, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ACCOUNT_INVITES_MAX", 1)

    async def invite() -> int:
        body = {"grant": {"type": "account"}, "secret_hash": hash_secret(new_secret())}
        return (await trackers.call("POST", "/v1/cluster/invites", body=body)).status

    assert await invite() == 200
    assert await invite() != 200
    clock.ahead_days = 8  # The device was asleep, so the monotonic clock did not advance.
    await next_pruning(trackers, clock)
    assert await invite() == 200


async def test_a_clock_that_is_ahead_for_a_day_does_not_revive_long_lived_tokens(
    trackers: Trackers, clock: Clock
) -> None:
    ada = await trackers.user("ada")
    await trackers.group("boats", ada, {"ben": await trackers.user("ben")})
    reply = await trackers.call(
        "PATCH", "/v1/groups/boats/settings", body={"token_lifetime_seconds": 3 * DAY_SECONDS}, login=ada
    )
    assert reply.status == 200
    assert (await trackers.call("DELETE", "/v1/groups/boats/members/ben", login=ada)).status == 200
    clock.ahead_days = 10
    await next_pruning(trackers, clock)
    for days, kept in ((1, 1), (3, 0)):
        clock.skipped_seconds += days * DAY_SECONDS
        await next_pruning(trackers, clock)
        assert len(trackers[0].machine.state.revocations) == kept
