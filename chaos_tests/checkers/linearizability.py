"""A linearizability checker in the style of Porcupine and Knossos, with models for files, tags and memberships.

It implements Wing and Gong's backtracking search with Lowe's memoization ("Testing for linearizability", 2017), and
checks each key separately (Horn and Kroening's P-compositionality). The search applies operations to a sequential
model in an order that respects real time, and never revisits a pair of applied operations and state.

A *closed* operation has a known outcome. An *open* operation may take effect at any time after its call, or never.
The search is meant for up to 5 clients and about 1,000 operations per key, and returns `unknown` if it times out.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass

from chaos_tests.checkers.verdict import Verdict, held, violated
from chaos_tests.history import FOREVER_NS, Operation

State = Hashable
# A model: returns the state after the operation, or None if the operation's outcome is impossible in this state.
Step = Callable[[State, Operation], State | None]

NAME = "linearizability"


def check(operations: Sequence[Operation], initial: State, step: Step, budget_seconds: float) -> Verdict:
    """Check the history of one key. Operations that ended as `fail` certainly had no effect, and are ignored."""
    relevant = [operation for operation in operations if operation.end != "fail"]
    closed = sorted(
        (operation for operation in relevant if not operation.open), key=lambda operation: operation.call_ns
    )
    pending = sorted(
        (operation for operation in relevant if operation.open), key=lambda operation: operation.call_ns
    )
    ordered = closed + pending
    search = _Search(ordered, len(closed), step, time.monotonic() + budget_seconds)
    finished = search.run(initial)
    if finished is None:
        return Verdict(
            name=NAME, result="unknown", checked=len(closed),
            message=f"timed out after {budget_seconds:.0f} s; the longest valid prefix has {search.best_count} operations",
        )  # fmt: skip
    if finished:
        return held(NAME, len(closed))
    bad = search.stuck_on()
    return violated(
        NAME,
        len(closed),
        f"no order explains operation {bad.id}: {bad.name}({bad.input!r}) -> {bad.end} {bad.output!r}",
        first_bad_ns=bad.call_ns,
        operations=[ordered[i].id for i in search.best_order] + [bad.id],
    )


@dataclass(frozen=True, slots=True)
class _Taken:
    """The set of operations that the search has applied, in a form whose size does not grow with the history."""

    base: int = 0  # All closed operations below this index are applied.
    rest: int = 0  # Bit i: closed operation `base + i` is applied.
    open: int = 0  # Bit i: open operation i is applied.

    def with_closed(self, index: int) -> _Taken:
        rest = self.rest | 1 << (index - self.base)
        trailing_ones = (~rest & (rest + 1)).bit_length() - 1
        return _Taken(self.base + trailing_ones, rest >> trailing_ones, self.open)

    def with_open(self, number: int) -> _Taken:
        return _Taken(self.base, self.rest, self.open | 1 << number)


class _Search:
    """A depth-first search for a linearization.

    `ordered` has the closed operations by call time, then the open ones.
    """

    def __init__(self, ordered: list[Operation], closed_count: int, step: Step, stop_at: float) -> None:
        self.ordered, self.closed_count, self.step, self.stop_at = ordered, closed_count, step, stop_at
        self.open = ordered[closed_count:]
        self.best_order: list[int] = []

    @property
    def best_count(self) -> int:
        return len(self.best_order)

    def run(self, initial: State) -> bool | None:
        """Return whether a linearization exists, or None if the time runs out."""
        begin = _Taken()
        seen: set[tuple[_Taken, State]] = {(begin, initial)}
        # Each frame holds the applied operations, the model's state, and the remaining candidates for the next
        # step.
        stack = [(begin, initial, self._candidates(begin))]
        order: list[int] = []
        iterations = 0
        while stack:
            iterations += 1
            if iterations % 1024 == 0 and time.monotonic() > self.stop_at:
                self._update_best_order(order)
                return None
            taken, state, candidates = stack[-1]
            if taken.base == self.closed_count:
                return True
            for index in candidates:
                next_state = self.step(state, self.ordered[index])
                if next_state is None:
                    continue
                number = index - self.closed_count
                next_taken = taken.with_closed(index) if number < 0 else taken.with_open(number)
                if (next_taken, next_state) in seen:
                    continue
                seen.add((next_taken, next_state))
                stack.append((next_taken, next_state, self._candidates(next_taken)))
                order.append(index)
                break
            else:
                self._update_best_order(order)
                stack.pop()
                if order:
                    order.pop()
        return False

    def _update_best_order(self, order: list[int]) -> None:
        """Remember the longest valid prefix, for the error message."""
        if len(order) > len(self.best_order):
            self.best_order = order.copy()

    def _candidates(self, taken: _Taken) -> Iterator[int]:
        """Return the indexes of the remaining operations that were called before any remaining one ended."""
        first_end = FOREVER_NS
        found: list[int] = []
        for index in range(taken.base, self.closed_count):
            if taken.rest >> (index - taken.base) & 1:
                continue
            operation = self.ordered[index]
            if operation.call_ns > first_end:
                break  # Operations are sorted by call time, so no later one qualifies.
            first_end = min(first_end, operation.end_ns)
            found.append(index)
        result = [i for i in found if self.ordered[i].call_ns <= first_end]
        for number, operation in enumerate(self.open):
            if operation.call_ns > first_end:
                break
            if not taken.open >> number & 1:
                result.append(self.closed_count + number)
        return iter(result)

    def stuck_on(self) -> Operation:
        """Return the earliest-ending operation that the longest valid prefix could not include."""
        taken = set(self.best_order)
        remaining = [self.ordered[i] for i in range(self.closed_count) if i not in taken]
        return min(remaining, key=lambda operation: operation.end_ns)


def check_keys(
    operations: Sequence[Operation], models: dict[str, tuple[State, Step]], budget_seconds: float
) -> list[Verdict]:
    """Check every key against its model, which is selected by the part of the key before the first colon."""
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        kind = operation.key.partition(":")[0]
        if kind in models:
            by_key[operation.key].append(operation)
    verdicts: list[Verdict] = []
    stop_at = time.monotonic() + budget_seconds
    for key, group in sorted(by_key.items()):
        initial, step = models[key.partition(":")[0]]
        verdict = check(group, initial, step, max(0.05, stop_at - time.monotonic()))
        verdict.message = f"{key}: {verdict.message}" if verdict.message else key
        verdicts.append(verdict)
    return verdicts


# --- sequential models ---------------------------------------------------------------------------
# A rejection is an observation too: the state must explain it, just as it must explain a success.

ABSENT = ""
NO_TAG = 0


def file_model(state: State, operation: Operation) -> State | None:
    """The model of one shared file. The state is its manifest id, or `ABSENT`.

    - `publish` succeeds if the file is absent or has the same id, and is otherwise rejected with "conflict".
    - `replace` always succeeds.
    - `remove` succeeds if the file exists, and is otherwise rejected with "not_found".
    - `read` outputs the state.
    """
    name, end, output = operation.name, operation.end, operation.output
    value: State = operation.input
    if name == "read":
        return state if end != "ok" or output == state else None
    if end == "rejected":
        if name == "publish" and output == "conflict":
            return state if state not in (ABSENT, value) else None
        if name == "remove" and output == "not_found":
            return state if state == ABSENT else None
        return state  # Other rejections, such as a missing permission, say nothing about this key.
    if name == "publish":
        if state in (ABSENT, value):
            return value
        return state if end == "unknown" else None
    if name == "replace":
        return value
    if name == "remove":
        return ABSENT if state != ABSENT or end == "unknown" else None
    raise ValueError(f"the file model has no operation {name!r}")


def tag_model(state: State, operation: Operation) -> State | None:
    """The model of one tag, a compare-and-set register. The state is the version that it names, or `NO_TAG`.

    - `tag` sets it to `version` if it is `expected` or `version`, and is otherwise rejected with "tag_changed".
    - `read` outputs the state, and so does a successful `tag`.
    """
    end, output = operation.end, operation.output
    if operation.name == "read":
        return state if end != "ok" or output == state else None
    if operation.name != "tag":
        raise ValueError(f"the tag model has no operation {operation.name!r}")
    version: State = operation.input["version"]
    matches = state in (operation.input["expected"], version)
    if end == "rejected":
        # The workload's moves are permitted and name existing versions, so no other rejection is valid.
        return state if output == "tag_changed" and not matches else None
    if end == "ok":
        return version if matches and output == version else None
    # An open move that changes nothing is the same as one that never happens, and the search need not try both.
    return version if matches and state != version else None


def membership_model(state: State, operation: Operation) -> State | None:
    """The model of one user's membership in one group. The state is "none", "requested" or "member".

    A write succeeds exactly in the states that `changes` allows for it. Repeating a join request succeeds. A `read`
    distinguishes only between "member" and the other two states.
    """
    name, end, output = operation.name, operation.end, operation.output
    if name == "read":
        if end != "ok":
            return state
        return state if (output == "member") == (state == "member") else None
    changes = {
        "request": ({"none", "requested"}, "requested"),
        "accept": ({"requested"}, "member"),
        "kick": ({"member"}, "none"),
        "leave": ({"member"}, "none"),
        "withdraw": ({"requested"}, "none"),
    }
    if name not in changes:
        raise ValueError(f"the membership model has no operation {name!r}")
    allowed, after = changes[name]
    if end == "ok":
        return after if state in allowed else None
    if end == "rejected":
        return None if state in allowed else state
    return after if state in allowed else state
