"""Tracker ranking and circuit breakers, with a fake clock."""

from __future__ import annotations

import random
import uuid
from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from cluster.client import candidates
from cluster.client.candidates import Candidates
from cluster.client.idempotency import new_idempotency_key

URLS = ["a", "b", "c"]


@given(st.lists(st.tuples(st.sampled_from([*URLS, "d"]), st.booleans(), st.floats(0.001, 2)), max_size=40))
def test_ranking_contains_every_tracker_exactly_once(happenings: list[tuple[str, bool, float]]) -> None:
    nodes = Candidates(URLS, random.Random(0))
    now = 0.0
    for url, good, seconds in happenings:
        now += seconds
        if good:
            nodes.record_success(url)
        else:
            nodes.record_failure(url, now)
        assert sorted(nodes.ranked(now)) == URLS


def test_fleet_spreads_over_all_trackers_even_after_a_failure() -> None:
    first: Counter[str] = Counter()
    after_failure: Counter[str] = Counter()
    for seed in range(300):
        nodes = Candidates(["a", "b"], random.Random(seed))
        nodes.shuffle()
        nodes.set_discovered(URLS)
        order = nodes.ranked(0.0)
        nodes.set_discovered(URLS)
        assert nodes.ranked(0.0) == order
        first[order[0]] += 1
        nodes.record_failure("a", 0.0)
        after_failure[nodes.ranked(0.0)[0]] += 1
    assert min(first[url] for url in URLS) > 75
    assert min(after_failure["b"], after_failure["c"]) > 120
    assert not after_failure["a"]


def test_failed_tracker_is_ranked_last_until_it_recovers() -> None:
    nodes = Candidates(URLS, random.Random(0))
    assert nodes.record_failure("a", 10.0), "the first failure is worth a line"
    assert not nodes.record_failure("a", 10.1)
    assert nodes.ranked(10.2) == ["b", "c", "a"]
    assert nodes.ranked(10.2 + candidates.OPEN_SECONDS * 4) == ["a", "b", "c"]


def test_stale_address_stays_behind_the_others() -> None:
    nodes = Candidates(["old", "down"], random.Random(0))
    nodes.set_discovered(["down", "new"])
    for _ in range(candidates.STALE_AFTER_FAILURES):
        nodes.record_failure("old", 0.0)
        nodes.record_failure("down", 0.0)
    assert nodes.ranked(1000.0) == ["down", "new", "old"]


def test_backoff_grows_up_to_the_maximum() -> None:
    nodes = Candidates(["a"], random.Random(0))
    for _ in range(40):
        nodes.record_failure("a", 0.0)
    assert nodes._by_url["a"].open_until <= candidates.OPEN_SECONDS_MAX


def test_discovered_trackers_are_ranked_last_and_limited() -> None:
    nodes = Candidates(["a"], random.Random(0))
    nodes.set_discovered(["a", "x", "y"])
    assert nodes.ranked(0.0) == ["a", "x", "y"]
    nodes.set_discovered([f"n{number}" for number in range(1000)])
    assert len(nodes.urls()) <= 1 + candidates.DISCOVERED_MAX
    nodes.set_discovered([])
    assert nodes.urls() == ["a"]


@given(st.integers(0, 2**48 - 1))
def test_idempotency_keys_are_uuid7_with_the_current_time(milliseconds: int) -> None:
    key = uuid.UUID(new_idempotency_key(wall_milliseconds=lambda: milliseconds))
    assert key.version == 7
    assert key.variant == uuid.RFC_4122
    assert key.int >> 80 == milliseconds


def test_timeout_grows_after_two_slow_attempts_and_resets_after_a_fast_one() -> None:
    candidates = Candidates(["a"], random.Random(1))
    patience = []
    for seconds in (6.0, 0.5, 6.0, 6.0, 0.01):
        candidates.record_latency(seconds)
        patience.append(candidates.connect_timeout_seconds())
    assert patience == [0.5, 2.0, 2.0, 4.0, 0.5]


def test_an_avoided_address_is_used_only_if_there_is_no_other() -> None:
    nodes = Candidates(["removed"], random.Random(0))
    nodes.avoided = frozenset({"removed"})
    assert nodes.ranked(0.0) == ["removed"]
    nodes.set_discovered(["down"])
    nodes.record_failure("down", 0.0)
    assert nodes.ranked(0.0) == ["down"]
