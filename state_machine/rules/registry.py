"""The registry of rules. A module's rules exist only once the state machine has imported that module."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, get_type_hints

from state_machine.commands import Command
from state_machine.draft import Draft
from state_machine.state.state import State

Rule = Callable[[State, Any, Draft], Any]

RULES: Final[dict[type[Command], Rule]] = {}


def rule[RuleT: Rule](function: RuleT) -> RuleT:
    """Register a function as the rule for the command type in the annotation of its parameter `command`.

    A rule's result must be encodable as MessagePack. For a routed command without a handler, the result is None or
    a dict with the fields of the response.
    """
    RULES[get_type_hints(function)["command"]] = function
    return function
