"""Queries that look up many values at once."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from peer.home.state_db import StateDatabase


@pytest.mark.parametrize("count", [0, 1, 3, 513])
def test_each_value_is_looked_up_once(tmp_path: Path, count: int) -> None:
    """A join would otherwise return the rows of identical files once for each of them."""
    sql = "WITH wanted (value) AS (VALUES {}) SELECT ?1, value FROM wanted WHERE value>=0"
    with closing(StateDatabase(tmp_path / "state.db")) as database:
        found = list(database.read_in_batches(sql, "owner", list(range(count)) * 3))
    assert found == [("owner", value) for value in range(count)]
