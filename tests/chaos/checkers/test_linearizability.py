"""The linearizability checker agrees with brute force on small histories, and rejects invalid histories."""

from __future__ import annotations

from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos_tests.checkers import linearizability
from chaos_tests.history import FOREVER_NS, Operation


def op(
    number: int, name: str, call: int, end_at: int, value: object = "", end: str = "ok", output: object = None
) -> Operation:
    return Operation(
        id=number, client="c", name=name, key="file:f", node="n1", input=value, call_ns=call, deadline_ns=FOREVER_NS,
        end=end, end_ns=FOREVER_NS if end == "unknown" else end_at, output=output,
    )  # fmt: skip


def brute(operations: list[Operation]) -> bool:
    """Return whether any order of the closed operations plus any subset of the open ones is valid."""
    relevant = [o for o in operations if o.end != "fail"]
    closed = [o for o in relevant if not o.open]
    pending = [o for o in relevant if o.open]
    for mask in range(1 << len(pending)):
        chosen = closed + [o for i, o in enumerate(pending) if mask >> i & 1]
        for order in permutations(chosen):
            if any(b.end_ns < a.call_ns for i, a in enumerate(order) for b in order[i + 1 :]):
                continue
            state: linearizability.State | None = linearizability.ABSENT
            for operation in order:
                state = linearizability.file_model(state, operation)
                if state is None:
                    break
            else:
                return True
    return False


VALUES = ("a", "b")


@st.composite
def histories(draw: st.DrawFn) -> list[Operation]:
    operations = []
    for number in range(draw(st.integers(0, 6))):
        call = draw(st.integers(0, 12))
        end_at = call + draw(st.integers(1, 6))
        name = draw(st.sampled_from(["publish", "replace", "remove", "read"]))
        value = draw(st.sampled_from(VALUES))
        end = draw(st.sampled_from(["ok", "ok", "ok", "rejected", "unknown", "fail"]))
        output: object = None
        if name == "read":
            end, output = "ok", draw(st.sampled_from([*VALUES, linearizability.ABSENT]))
        elif end == "rejected":
            if name == "replace":
                end = "ok"
            output = "conflict" if name == "publish" else "not_found"
        operations.append(op(number, name, call, end_at, value, end, output))
    return operations


@settings(max_examples=400, deadline=None)
@given(histories())
def test_agrees_with_brute_force(operations: list[Operation]) -> None:
    verdict = linearizability.check(operations, linearizability.ABSENT, linearizability.file_model, 10)
    assert verdict.result == ("held" if brute(operations) else "violated")


def test_a_stale_read_is_a_violation() -> None:
    verdict = linearizability.check(
        [op(0, "replace", 0, 1, "a"), op(1, "replace", 2, 3, "b"), op(2, "read", 4, 5, output="a")],
        linearizability.ABSENT, linearizability.file_model, 5,
    )  # fmt: skip
    assert verdict.result == "violated"
    assert 2 in verdict.operations


def test_a_lost_write_is_a_violation() -> None:
    verdict = linearizability.check(
        [op(0, "replace", 0, 1, "a"), op(1, "read", 2, 3, output=linearizability.ABSENT)],
        linearizability.ABSENT,
        linearizability.file_model,
        5,
    )
    assert verdict.result == "violated"


def test_an_unknown_write_may_take_effect_late_or_never() -> None:
    late = [
        op(0, "replace", 0, 0, "a", end="unknown"),
        op(1, "read", 5, 6, output=linearizability.ABSENT),
        op(2, "read", 7, 8, output="a"),
    ]
    assert linearizability.check(late, linearizability.ABSENT, linearizability.file_model, 5).result == "held"
    undone = [*late, op(3, "read", 9, 10, output=linearizability.ABSENT)]
    assert (
        linearizability.check(undone, linearizability.ABSENT, linearizability.file_model, 5).result
        == "violated"
    )


def test_a_visible_failed_write_is_a_violation() -> None:
    operations = [op(0, "replace", 0, 1, "a", end="fail"), op(1, "read", 2, 3, output="a")]
    assert (
        linearizability.check(operations, linearizability.ABSENT, linearizability.file_model, 5).result
        == "violated"
    )


def test_a_timeout_yields_unknown() -> None:
    # Many concurrent writes and a read of a value that was never written make the search exponential.
    operations = [op(i, "replace", 0, 100, f"v{i}") for i in range(24)]
    operations += [op(100 + i, "read", 1, 99, output=f"v{i}") for i in range(24)]
    operations.append(op(999, "read", 0, 100, output="never"))
    assert (
        linearizability.check(operations, linearizability.ABSENT, linearizability.file_model, 0.2).result
        == "unknown"
    )


def test_a_thousand_operations_of_five_clients_are_checked_in_time() -> None:
    operations = []
    now, value = 0, linearizability.ABSENT
    for number in range(1000):
        if number % 3:
            operations.append(op(number, "read", now, now + 4, output=value))
        else:
            value = f"v{number}"
            operations.append(op(number, "replace", now, now + 1, value))
        now += 2
    assert (
        linearizability.check(operations, linearizability.ABSENT, linearizability.file_model, 20).result
        == "held"
    )


def test_a_long_history_of_one_key_is_checked_in_time() -> None:
    """The memory per search step must not grow with the length of the history."""
    operations, value = [], linearizability.ABSENT
    for number in range(0, 40_000, 4):
        at = number * 10
        operations.append(op(number, "read", at, at + 9, output=value))
        if number % 400 == 0:
            operations.append(op(number + 1, "replace", at, 0, f"lost {number}", end="unknown"))
        value = f"v{number}"
        operations.append(op(number + 2, "replace", at + 10, at + 18, value))
        operations.append(op(number + 3, "read", at + 12, at + 30, output=value))
    assert (
        linearizability.check(operations, linearizability.ABSENT, linearizability.file_model, 30).result
        == "held"
    )


def test_membership_rejections_are_observations() -> None:
    def step(number: int, name: str, at: int, end: str = "ok", output: object = None) -> Operation:
        return op(number, name, at, at + 1, "", end, output)

    good = [
        step(0, "request", 0), step(1, "request", 2), step(2, "accept", 4), step(3, "accept", 6, "rejected", "conflict"),
        step(4, "read", 8, output="member"), step(5, "kick", 10), step(6, "read", 12, output="none"),
    ]  # fmt: skip
    assert linearizability.check(good, "none", linearizability.membership_model, 5).result == "held"
    lost = [step(0, "request", 0), step(1, "accept", 2), step(2, "kick", 4, "rejected", "not_found")]
    assert linearizability.check(lost, "none", linearizability.membership_model, 5).result == "violated"


def move(call: int, end_at: int, expected: int, version: int, end: str = "ok") -> Operation:
    output = version if end == "ok" else "tag_changed"
    return op(call, "tag", call, end_at, {"expected": expected, "version": version}, end, output)


def read_tag(call: int, version: int) -> Operation:
    return op(call, "read", call, call + 1, output=version)


TAG_HISTORIES = {
    "one of two racing moves wins": ("held", [move(2, 5, 1, 2, "rejected"), move(3, 6, 1, 3), read_tag(7, 3)]),
    "both racing moves win": ("violated", [move(2, 5, 1, 2), move(3, 6, 1, 3)]),
    "both racing moves lose": ("violated", [move(2, 5, 1, 2, "rejected"), move(3, 6, 1, 3, "rejected")]),
    "a move to the same version": ("held", [move(2, 3, 4, 1), move(4, 5, 1, 0), read_tag(6, 0)]),
    "a lost move": ("violated", [move(2, 3, 1, 2), read_tag(4, 1)]),
    "an indefinite move never happens": ("held", [move(2, 3, 1, 2, "unknown"), read_tag(4, 1)]),
    "an indefinite move happens late": ("held", [move(2, 3, 1, 2, "unknown"), read_tag(4, 1), read_tag(6, 2)]),
    "an indefinite move is seen and lost": (
        "violated", [move(2, 3, 1, 2, "unknown"), read_tag(4, 2), read_tag(6, 1)],
    ),
    "a retried move is doubled": ("violated", [move(2, 9, 1, 2), read_tag(3, 2), move(5, 6, 2, 1), read_tag(10, 2)]),
    "an indefinite move is doubled": ("violated", [move(2, 3, 1, 2, "unknown"), move(4, 5, 2, 3), move(6, 7, 3, 1), read_tag(8, 2)]),
}  # fmt: skip


@pytest.mark.parametrize("case", TAG_HISTORIES)
def test_a_tag_is_a_compare_and_set_register(case: str) -> None:
    result, operations = TAG_HISTORIES[case]
    history = [move(0, 1, linearizability.NO_TAG, 1), *operations]
    assert (
        linearizability.check(history, linearizability.NO_TAG, linearizability.tag_model, 5).result == result
    )
