"""The draft of the next revision: a rule reports its changes and its refusal through it.

`machine.py` gives a new `Draft` to the rule of each command. The rule first checks everything and raises
`draft.refusal(...)` at the first fault. Then it changes the state, calling `emit` or `touch`, and returns the
value of the answer. So a refused command changes nothing.
"""

from __future__ import annotations

from typing import Any

from . import limits
from .events import Event
from .outcomes import Code, Refused
from .state.state import State


class RefusalError(Exception):
    """Ends a rule. `refused` is the outcome of its command."""

    def __init__(self, refused: Refused) -> None:
        self.refused = refused


class Draft:
    __slots__ = ("changed", "events", "has_subscriber", "revision", "rows_left")

    def __init__(self, state: State, *, has_subscriber: bool) -> None:
        self.revision = state.revision + 1  # becomes the state's revision if the rule changes anything
        self.changed = False
        self.has_subscriber = has_subscriber  # False: the rule may call `touch` instead of building an event
        self.events: list[Event] = []
        self.rows_left = limits.HOLDINGS_PER_COMMAND_MAX

    def may_walk(self, rows: int) -> bool:
        """Whether this command has time for so many more rows. If so, they are counted."""
        if rows > self.rows_left:
            return False
        self.rows_left -= rows
        return True

    def touch(self) -> None:
        """Report a change that has no event."""
        self.changed = True

    def emit(
        self, type_: str, path: str, value: dict[str, Any], former_members: frozenset[str] = frozenset()
    ) -> None:
        """Report a change with its event (`state_machine/events.py`)."""
        self.changed = True
        self.events.append(Event(type_, path, value, former_members))

    def refusal(self, code: Code, message: str, field: str = "", hint: str = "") -> RefusalError:
        """Return the refusal of the command.

        Refusals are remembered for repeated requests and so are part of the state: nodes of different versions
        stay equal only while they word them equally.
        """
        assert not self.changed, "a rule checks everything before it changes anything"
        return RefusalError(Refused(code, message, field, hint, self.revision - 1))
