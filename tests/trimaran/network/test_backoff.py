"""Exponential backoff with jitter."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from trimaran.network.backoff import backoff_seconds


def test_delay_doubles_up_to_the_maximum() -> None:
    assert [backoff_seconds(failures, 0.5, 3.0) for failures in (1, 2, 3, 4, 1000)] == [
        0.5,
        1.0,
        2.0,
        3.0,
        3.0,
    ]


@given(st.integers(1, 100), st.integers())
def test_jitter_reduces_the_delay_by_at_most_half(failures: int, seed: int) -> None:
    whole = backoff_seconds(failures, 0.1, 2.0)
    assert whole / 2 <= backoff_seconds(failures, 0.1, 2.0, random.Random(seed)) <= whole
