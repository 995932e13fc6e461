"""A short form of `make campaign NAME=year`, and proof that it detects injected bugs."""

from __future__ import annotations

import pytest

from chaos_tests.replication.downtime import TEAMS
from chaos_tests.replication.year import Violation, Year
from state_machine.copies import CopyCounter
from state_machine.state.rows import File


@pytest.mark.long
def test_a_year_of_server_replicas_loses_nothing_and_needs_little_repair() -> None:
    stats = Year(TEAMS["servers"], seed=2).run()
    assert stats.waited > 100
    assert stats.lost == 0
    # A single year has few failures, and may miss the goal of 1.5. The campaign averages over many years.
    assert 0 < stats.repair_bytes <= 2 * stats.dead_bytes


def test_replicas_that_are_offline_on_weekends_delete_only_extra_copies() -> None:
    stats = Year(TEAMS["laptops"], seed=0, days=10).run()
    assert stats.repair_bytes > 0
    assert stats.lost_waited == 0


def test_a_seed_determines_the_run() -> None:
    first, second = (Year(TEAMS["neglected-servers"], seed=1, days=20).run() for _ in range(2))
    assert first == second


def test_it_detects_replicas_that_rely_on_each_other_and_all_delete(monkeypatch: pytest.MonkeyPatch) -> None:
    needs = CopyCounter.needs_replica

    def needs_a_first_copy(counts: CopyCounter, peer_id: str, name: str, version: File) -> bool:
        is_held = any(counts.is_in_replica(holder, name, version) for holder in counts.replicas)
        return not is_held and needs(counts, peer_id, name, version)

    monkeypatch.setattr(CopyCounter, "needs_replica", needs_a_first_copy)
    monkeypatch.setattr(CopyCounter, "has_enough_other_replicas", lambda *_: True)
    with pytest.raises(Violation, match="a replica deleted"):
        Year(TEAMS["servers"], seed=2, days=30).run()


def test_it_detects_versions_that_are_never_replicated(monkeypatch: pytest.MonkeyPatch) -> None:
    needs = CopyCounter.needs_replica
    monkeypatch.setattr(
        CopyCounter,
        "needs_replica",
        lambda counts, peer_id, name, version: version.number > 1 and needs(counts, peer_id, name, version),
    )
    with pytest.raises(Violation, match="in the end"):
        Year(TEAMS["servers"], seed=2, days=10).run()
