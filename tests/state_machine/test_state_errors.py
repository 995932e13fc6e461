"""Rejections are error codes with parameters, and every one of them can be described."""

from __future__ import annotations

import ast
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from state_worlds import request_hash, request_id, run

from state_machine import codec
from state_machine import commands as c
from state_machine.errors import Error, RuleError, describe
from state_machine.machine import RULES, StateMachine

PACKAGE = Path(__file__).parents[2] / "state_machine"
SOURCES = [path.read_text() for path in PACKAGE.rglob("*.py") if path.name != "errors.py"]


def test_every_raised_error_has_the_parameters_that_its_description_needs() -> None:
    raised = [
        node
        for source in SOURCES
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "RuleError"
    ]
    assert len(raised) > 80
    for call in raised:
        error = Error[ast.unparse(call.args[0]).removeprefix("Error.")]
        description = describe(error, {str(keyword.arg): "a/\n" for keyword in call.keywords})
        assert description.message, error


def test_every_error_is_used() -> None:
    assert [error for error in Error if not any(f"Error.{error.name}" in source for source in SOURCES)] == []


@pytest.mark.parametrize("name", ["a/🩷", "a/" + "x" * 100_000])
def test_the_idempotency_cache_holds_only_a_code_and_bounded_parameters(name: str) -> None:
    """`repr` of U+1FA77 differs between Python 3.11 and 3.13, so a stored message would differ between nodes."""
    machine = StateMachine()
    run(machine, c.RegisterUser("ann", "h", 1))
    command = c.LeaveGroup(name, "ann", 1, 1)
    run(machine, command, caller="ann", request_id=request_id(1), request_hash=request_hash(""))
    [cached] = machine.state.requests
    stored = msgspec.msgpack.decode(cached.hash_and_outcome[32:])
    assert stored == [
        "rejected",
        "not_a_member",
        {"group": name[:256], "user": "ann", "has_asked": False},
        1,
        False,
    ]


def test_running_out_of_memory_while_decoding_stops_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rejecting the command as malformed would make this node differ from the others without a trace."""
    monkeypatch.setattr(codec, "_decoder", Mock(decode=Mock(side_effect=MemoryError)))
    with pytest.raises(MemoryError):
        run(StateMachine(), c.RegisterUser("ann", "h", 1))


@pytest.mark.parametrize(("parameter", "repeated"), [(True, Error.KEY_REVOKED), (1.5, Error.INTERNAL)])
def test_repeating_a_rejected_request_never_raises(
    parameter: Any, repeated: Error, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(RULES, c.SetPolicy, Mock(side_effect=RuleError(Error.KEY_REVOKED, odd=parameter)))
    machine = StateMachine()
    request = {"caller": "ann", "request_id": request_id(1), "request_hash": request_hash("")}
    errors = [run(machine, c.SetPolicy("open"), **request).error for _ in range(2)]
    assert errors == [Error.KEY_REVOKED, repeated]


def test_a_command_that_fails_is_still_charged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(RULES, c.SetPolicy, lambda state, *_: state.users.get("ann").missing)
    machine, charged = StateMachine(), []
    machine.on_work = lambda _entry, rows: charged.append(rows)
    assert run(machine, c.SetPolicy("open")).error == Error.INTERNAL
    assert charged == [1]
