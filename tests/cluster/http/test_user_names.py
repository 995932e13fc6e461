"""User names that imitate others cannot be registered, and ordinary names in any script can."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cluster.api.invite_links import hash_secret
from cluster.service.auth.user_names import checked_skeletons
from testkit.logins import make_login
from testkit.trackers.in_memory import Trackers, running

CYRILLIC_COP = "\u0441\u043e\u0440"


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    async with running(tmp_path, 2) as started:
        yield started


async def register(trackers: Trackers, user: str, node: int = 0) -> str:
    """Return the reason for which a registration is rejected, or "" if it succeeds."""
    reply = await trackers.call("POST", "/v1/users", body={"user": user}, login=make_login(), node=node)
    return "" if reply.status == 200 else reply.json["reason"] or reply.json["code"]


async def test_ordinary_names_are_accepted(trackers: Trackers) -> None:
    persian = "\u0639\u0644\u06cc\u200c\u0631\u0636\u0627"  # It needs its zero-width non-joiner.
    names = (
        "Ana María",
        "Ana Maria",
        "O'Brien",
        "ci-7",
        "Ian",
        "Lan",
        "Олег",
        "山田たろう",
        "민수Kim",
        "प्रिया",
        persian,
    )
    assert {name: await register(trackers, name) for name in names} == dict.fromkeys(names, "")


async def test_invisible_characters_and_mixed_scripts_are_rejected(trackers: Trackers) -> None:
    inserted = "\u00ad\u034f\u200c\u200d\u3164\u2800\ufe0f\U000e0041\u00a0\uff41\u0430\u03bf"
    for name in [f"an{character}a" for character in inserted] + ["ana  b"]:
        assert await register(trackers, name) == "user_name_deceptive", ascii(name)


@pytest.mark.parametrize(
    "names",
    [
        ("cop", CYRILLIC_COP),
        ("Ana", "ana"),
        ("jo", "\u0237\u0307o"),
        ("thị", "thị\u0307"),
        ("के", "के\u0947"),
        ("tim", "ti\u0307m"),
        ("zoé", "zoé\u0301"),
        ("Alice", "AIice"),
        ("søren", "so\u0338ren"),
        ("Michał", "Michal\u0338"),
        ("ana", "\u0251na"),
        ("BEH", "\u0412\u0415\u041d"),
    ],
)
async def test_only_one_of_two_similar_names_is_registered(
    trackers: Trackers, names: tuple[str, str]
) -> None:
    reasons = await asyncio.gather(*(register(trackers, name, node) for node, name in enumerate(names)))
    assert sorted(reasons) == ["", "user_name_confusable"]


async def test_an_invite_does_not_bypass_the_checks(trackers: Trackers) -> None:
    owner, secret = await trackers.user("cop"), "x" * 22
    await trackers.group("boats", owner)
    invite = {"grant": {"type": "group", "group": "boats"}, "secret_hash": hash_secret(secret)}
    assert (await trackers.call("POST", "/v1/invites", body=invite, login=owner)).status == 200
    for user, reason in (
        (CYRILLIC_COP, "user_name_confusable"),
        ("c\u043ep", "user_name_deceptive"),
        ("ben", None),
    ):
        body = {"user": user, "secret": secret}
        reply = await trackers.call("POST", "/v1/groups/boats/accounts", body=body, login=make_login())
        assert reply.json.get("reason") == reason


def test_skeletons_stay_as_release_1_0_has_stored_them() -> None:
    expected = {
        "Ana María": "Ana Mari\u0301a",
        "Tim0-1I": "TirnO-ll",
        CYRILLIC_COP: "cop",
        "\u039d\u039f": "NO",
    }
    for name, skeleton in expected.items():
        assert checked_skeletons(name) == (skeleton, f"/{name.casefold()}")
