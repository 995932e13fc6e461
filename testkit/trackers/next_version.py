"""Run a tracker as a synthetic next release, for tests of rolling upgrades.

    python -m testkit.trackers.next_version MODULE [ARGUMENT...]

This works like `python -m MODULE`, but the tracker supports one more cluster version, which adds one command. The
tracker proposes that command to create a group whose name starts with `NEW_COMMAND_PREFIX`.
"""

from __future__ import annotations

import runpy
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Final

from msgspec.structs import astuple

from state_machine import cluster_version, commands

NEXT_LEVEL: Final = cluster_version.CLUSTER_VERSION_MAX + 1
NEW_COMMAND_PREFIX: Final = "next-"


def as_next_version(program: Sequence[str]) -> tuple[str, ...]:
    """Return interpreter arguments that run `program`, which is `("-m", MODULE, ...)`, as the next release."""
    return ("-m", "testkit.trackers.next_version", *program[1:])


def _install() -> None:
    """Make the changes that a release with a new command would make in the source code."""
    # The codec and the rules copy these values when they are imported, so they must be changed first.
    assert "state_machine.codec" not in sys.modules

    class CreateGroupNext(commands.CreateGroup, tag="group.create.next"):
        """Has the effect of `CreateGroup`, but the current release cannot decode it."""

        min_cluster_version = NEXT_LEVEL

    vars(commands)["AnyCommand"] |= CreateGroupNext
    vars(cluster_version)["CLUSTER_VERSION_MAX"] = NEXT_LEVEL

    rules = import_module("state_machine.machine").RULES
    rules[CreateGroupNext] = rules[commands.CreateGroup]
    handlers = import_module("cluster.http.handlers")

    async def create_group(service: object, request: object, command: commands.CreateGroup) -> object:
        if command.group.startswith(NEW_COMMAND_PREFIX):
            command = CreateGroupNext(*astuple(command))
        return await handlers.execute_command(service, request, command)

    handlers.HANDLERS[commands.CreateGroup.route.name] = create_group


if __name__ == "__main__":
    _install()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
