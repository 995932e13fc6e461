"""Run a tracker that has a planted bug.

    FAULTY_RULE=EXCEPTION:NAME python -m testkit.trackers.faulty_rule MODULE [ARGUMENT...]

This works like `python -m MODULE`. Creating a group whose name starts with NAME raises the built-in EXCEPTION, after the
rule has made all its changes.
"""

from __future__ import annotations

import builtins
import os
import runpy
import sys
from typing import Any, Final

from state_machine.commands import CreateGroup
from state_machine.draft import Draft
from state_machine.machine import RULES
from state_machine.state.state import State

FAULTY: Final = ("-m", "testkit.trackers.faulty_rule")
"""Interpreter arguments to use in place of `-m`."""


def plant_bug(exception: str, prefix: str) -> None:
    create_group = RULES[CreateGroup]

    def faulty_rule(state: State, command: CreateGroup, draft: Draft) -> Any:
        value = create_group(state, command, draft)
        if command.group.startswith(prefix):
            raise getattr(builtins, exception)("planted bug")
        return value

    RULES[CreateGroup] = faulty_rule


if __name__ == "__main__":
    plant_bug(*os.environ["FAULTY_RULE"].split(":"))
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
