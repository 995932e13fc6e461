"""A password matches in any Unicode form, also against the hashes of earlier releases."""

from pathlib import Path

import pytest
from argon2 import PasswordHasher

from cluster.service.auth.passwords import Passwords
from cluster.service.settings import ServiceSettings

COMPOSED, DECOMPOSED, MIXED = "Geh\xe4lter \xe9", "Geha\u0308lter e\u0301", "Geh\xe4lter e\u0301"


@pytest.mark.parametrize(
    ("saved", "typed"),
    [(COMPOSED, DECOMPOSED), (DECOMPOSED, COMPOSED), (MIXED, MIXED), (f"\ufeff{COMPOSED}", COMPOSED)],
)
async def test_the_hash_of_an_earlier_release_still_matches(tmp_path: Path, saved: str, typed: str) -> None:
    passwords = Passwords(ServiceSettings(cluster_id="c", data_dir=tmp_path))
    saved_hash = PasswordHasher(time_cost=1, memory_cost=64, parallelism=1).hash(saved)
    assert await passwords.verify(typed, saved_hash, owner="ana")
    assert not await passwords.verify("Gehalter e", saved_hash, owner="ana")
    passwords.close()


async def test_a_new_hash_matches_every_form(tmp_path: Path) -> None:
    passwords = Passwords(ServiceSettings(cluster_id="c", data_dir=tmp_path))
    saved_hash = await passwords.hash(MIXED, owner="ana", user="ana", request_id="1")
    assert await passwords.verify(DECOMPOSED, saved_hash, owner="ana")
    passwords.close()
