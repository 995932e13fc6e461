"""A short form of `make campaign NAME=year`, and whether it finds the faults that it is for."""

from __future__ import annotations

import pytest

from chaos_tests.copies.habits import TEAMS
from chaos_tests.copies.year import Violation, Year
from state_machine.copies import Census
from state_machine.state.rows import File


def test_a_year_with_servers_as_keepers_loses_nothing_and_repairs_little() -> None:
    figures = Year(TEAMS["servers"], seed=2).run()
    assert figures.waited > 100
    assert figures.lost == 0
    # A single year has few deaths, and may miss the goal of 1.5. `make campaign NAME=year` adds up many.
    assert 0 < figures.repair_bytes <= 2 * figures.dead_bytes


def test_keepers_that_sleep_through_weekends_delete_only_surplus_copies() -> None:
    figures = Year(TEAMS["laptops"], seed=0, days=10).run()
    assert figures.repair_bytes > 0
    assert figures.lost_waited == 0


def test_a_seed_determines_the_run() -> None:
    first, second = (Year(TEAMS["neglected-servers"], seed=1, days=20).run() for _ in range(2))
    assert first == second


def test_it_finds_keepers_that_count_on_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    needs = Census.needs

    def needs_a_first_copy(census: Census, peer_id: str, name: str, version: File) -> bool:
        is_held = any(census.has(each, name, version) for each in census.keepers)
        return not is_held and needs(census, peer_id, name, version)

    monkeypatch.setattr(Census, "needs", needs_a_first_copy)
    monkeypatch.setattr(Census, "is_covered", lambda *_: True)
    with pytest.raises(Violation, match="a keeper deleted"):
        Year(TEAMS["servers"], seed=2, days=30).run()


def test_it_finds_versions_that_no_keeper_fetches(monkeypatch: pytest.MonkeyPatch) -> None:
    needs = Census.needs
    monkeypatch.setattr(
        Census,
        "needs",
        lambda census, peer_id, name, version: version.number > 1 and needs(census, peer_id, name, version),
    )
    with pytest.raises(Violation, match="in the end"):
        Year(TEAMS["servers"], seed=2, days=10).run()
