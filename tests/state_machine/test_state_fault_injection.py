"""An exception at any mutation point of any rule leaves no trace. The fuzzer's generator supplies states and commands."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest
from state_worlds import request_hash, request_id

from chaos_tests.fuzz.generator import Generator, has_effect
from chaos_tests.fuzz.invariants import check_caches, check_indexes, fingerprint, restore
from chaos_tests.fuzz.run import COMMANDS_PER_RUN, new_machine
from chaos_tests.fuzz.tiny_limits import tiny_limits
from state_machine import codec, rules
from state_machine import commands as c
from state_machine.cluster_version import UnsupportedClusterVersionError
from state_machine.errors import Error
from state_machine.events import Change
from state_machine.machine import RULES, StateMachine
from state_machine.outcomes import Applied, RuleRejection
from state_machine.state.snapshot import StateSnapshot
from state_machine.state.undo_log import UndoLog
from testkit.state_digest import state_digest

Line = tuple[str, int]  # a file of the rules, and a line number
Fault = tuple[type[Exception], bool]  # an exception, and whether a snapshot has frozen the state
FAULTS: list[Fault] = [(RuntimeError, True), (RuntimeError, False), (MemoryError, True)]
SEEDS_MAX = 150
RULE_FILES = {str(path) for path in Path(rules.__file__).parent.rglob("*.py")}


class Injector:
    """Intercepts the points before and after each write to the undo log, and the return of each rule."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.lines: set[Line] | None = None  # If set, collects the rules' lines on the stack at each point.
        self.has_fired = False
        self._exception: Exception | None = None
        self._points_to_skip = 0
        for name in ("put", "remove", "on_rollback"):
            monkeypatch.setattr(UndoLog, name, self._wrap_write(getattr(UndoLog, name)))
        for command_type, rule in RULES.items():
            monkeypatch.setitem(RULES, command_type, self._wrap_rule(rule))

    def arm(self, exception: Exception | None, point: int = 0) -> None:
        self._exception, self._points_to_skip, self.has_fired = exception, point, False

    def _wrap_write(self, write: Callable[..., None]) -> Callable[..., None]:
        def wrapper(undo: UndoLog, *arguments: Any) -> None:
            if not undo._is_recording:  # This write is not part of a rule.
                write(undo, *arguments)
                return
            self._point()
            write(undo, *arguments)
            self._point()

        return wrapper

    def _wrap_rule(self, rule: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*arguments: Any) -> Any:
            value = rule(*arguments)
            self._point()  # Some rules assign a scalar, which is no call to the undo log.
            return value

        return wrapper

    def _point(self) -> None:
        if self.lines is not None:
            frame = sys._getframe()
            while frame.f_code is not has_effect.__code__:
                if frame.f_code.co_filename in RULE_FILES:
                    self.lines.add((frame.f_code.co_filename, frame.f_lineno))
                frame = frame.f_back
        if self._exception is not None:
            self._points_to_skip -= 1
            if self._points_to_skip < 0:
                exception, self._exception, self.has_fired = self._exception, None, True
                raise exception


def load(snapshot: StateSnapshot) -> tuple[StateMachine, list[Change]]:
    """Return a machine with this state, and the list to which it delivers its changes."""
    machine, changes = restore(snapshot), []
    machine.subscribe(changes.append, lambda: None)
    return machine, changes


def warm_caches(machine: StateMachine) -> None:
    machine.state.group_names_after("", 1)
    for key, _ in machine.state.swarm_entries.items():
        machine.state.swarm_count(key)


def fail_at_every_point(
    injector: Injector, snapshot: StateSnapshot, data: bytes, exception: type[Exception], *, freeze: bool
) -> bool:
    """Fail an entry at each point in turn, and then let it succeed. Return False if it changes nothing anyway."""
    replica, expected_changes = load(snapshot)
    [expected] = replica.apply([data])
    if not isinstance(expected, Applied) or not expected_changes:
        return False
    untouched = restore(snapshot)
    before = fingerprint(untouched.state)
    machine, changes = load(snapshot)
    reported: list[Exception] = []
    machine.on_internal_error = lambda _command, error: reported.append(error)
    # After a freeze, the tables copy their rows on write. Otherwise they write in place.
    frozen = machine.freeze() if freeze else None

    for point in count():
        warm_caches(machine)
        injector.arm(fault := exception("injected"), point)
        outcome = None
        with suppress(MemoryError):
            [outcome] = machine.apply([data])
        if not injector.has_fired:
            break
        if exception is MemoryError:
            assert outcome is None and not reported, point
        else:
            assert outcome == RuleRejection(Error.INTERNAL, revision=untouched.revision), point
            assert reported.pop() is fault and machine.internal_errors[0] == point + 1
            untouched.state.internal_errors = machine.internal_errors
        assert fingerprint(machine.state) == before and not changes, point
        check_indexes(machine.state, untouched.state)  # This includes the idempotency cache.
        check_caches(machine.state)
    injector.arm(None)

    assert point > 0
    assert (outcome, changes) == (expected, expected_changes)
    assert state_digest(machine) == state_digest(replica)
    replica.state.internal_errors = machine.internal_errors
    check_indexes(machine.state, replica.state)
    assert frozen is None or state_digest(restore(frozen)) == state_digest(untouched)
    return True


def injections(injector: Injector, faults: list[Fault]) -> Iterator[tuple[set[type[c.Command]], set[Line]]]:
    """Inject faults into each generated command that reaches a new rule or line. Yield all that was reached so far."""
    reached_rules: set[type[c.Command]] = set()
    reached_lines: set[Line] = set()
    for seed in range(SEEDS_MAX):
        rng = Random(seed)
        with tiny_limits(rng):
            machine, generator = new_machine(), Generator(rng)
            for _ in range(COMMANDS_PER_RUN):
                command, data = generator.next(machine.state)
                injector.lines = lines = set()
                is_effective = has_effect(machine.state, command)
                injector.lines = None
                is_new = type(command) not in reached_rules or not lines <= reached_lines
                with suppress(UnsupportedClusterVersionError):
                    if (
                        is_effective
                        and is_new
                        and inject(injector, machine, command, generator.arguments.now_ms, faults)
                    ):
                        reached_rules.add(type(command))
                        reached_lines |= lines
                        yield reached_rules, reached_lines
                    machine.apply([data])


def inject(
    injector: Injector, machine: StateMachine, command: c.Command, now_ms: int, faults: list[Fault]
) -> bool:
    data = codec.encode(command, caller="test", request_id=request_id(now_ms), request_hash=request_hash(""))
    snapshot = machine.freeze()
    return all(
        fail_at_every_point(injector, snapshot, data, exception, freeze=freeze)
        for exception, freeze in faults
    )


@pytest.mark.slow
@pytest.mark.parametrize("faults", [FAULTS[:1], pytest.param(FAULTS[1:], marks=pytest.mark.long)])
def test_every_rule_rolls_back_at_every_point(monkeypatch: pytest.MonkeyPatch, faults: list[Fault]) -> None:
    missing = set(RULES)
    with closing(injections(Injector(monkeypatch), faults)) as progress:
        for reached_rules, _ in progress:
            missing -= reached_rules
            if not missing:
                break
    assert missing == set()
