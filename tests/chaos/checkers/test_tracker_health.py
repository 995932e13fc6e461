"""The health checker objects exactly if a majority stays ready for 30 seconds while all writes fail."""

from __future__ import annotations

from collections.abc import Iterable

from chaos_tests.checkers.tracker_health import check_ready_majority
from chaos_tests.history import End, History, Operation, Sample

S = 1_000_000_000
ALWAYS = range(60)


def write(second: int, end: End) -> Operation:
    return Operation(
        id=second, client="c", name="publish", key="file:g:f", node="n1", input="", call_ns=second * S,
        deadline_ns=(second + 5) * S, end_ns=second * S + 1, request_id="x", end=end,
    )  # fmt: skip


def result(writes: Iterable[Operation], **ready: Iterable[int]) -> str:
    """Judge a minute in which each named node is ready at the given seconds. The other nodes never respond."""
    samples = [
        Sample(at_ns=second * S, node=node, role="follower", term=1, is_ready=second in set(seconds))
        for second in ALWAYS
        for node, seconds in ready.items()
    ]
    history = History(operations=list(writes), samples=samples, end_ns=60 * S)
    return check_ready_majority(history, ["n1", "n2", "n3"]).result


FAILING = [write(second, "unknown") for second in ALWAYS]


def test_a_ready_majority_must_accept_a_write() -> None:
    assert result(FAILING, n1=ALWAYS, n2=ALWAYS) == "violated"
    assert result([*FAILING, write(10, "ok")], n1=ALWAYS, n2=range(20, 55)) == "violated"
    assert result([*FAILING, write(20, "ok"), write(40, "ok")], n1=ALWAYS, n2=ALWAYS) == "held"


def test_nodes_that_admit_their_trouble_are_not_blamed() -> None:
    assert result(FAILING, n1=ALWAYS) == "held"
    assert result(FAILING, n1=ALWAYS, n2=range(25), n3=()) == "held"
    assert result(FAILING, n1=ALWAYS, n2=[second for second in ALWAYS if second % 20]) == "held"
    assert result(FAILING, n1=range(35), n2=range(25, 60)) == "held"


def test_a_period_without_writes_proves_nothing() -> None:
    assert result([], n1=ALWAYS, n2=ALWAYS) == "held"
