"""Lowers the limits at random, so that a state with a few hundred rows reaches the code that handles millions."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Any, Final
from unittest.mock import patch

from state_machine import limits
from state_machine.state.tables import Table

_ROW_LIMIT: Final = re.compile(r"(?!.*(CHARS|BYTES|PIECES|SECONDS|_MS)).*_(MAX|FREE|RETAINED)")

# These constants are tiny in every run. They select a code path or evict old rows, but reject no command.
_THRESHOLDS: Final = {
    "SWARM_ENTRIES_PER_COMMAND_MAX": (1, 2, 4, 8, 50),
    "AUDIT_LOG_ENTRIES_MAX": (2, 3),
    "OPERATOR_ACTIONS_MAX": (1, 3),
    "CACHED_REQUESTS_MAX": (1, 4, 12),
    "DEVICE_INVITES_PER_USER_MAX": (1, 2, 16),
    "REMOVED_VERSIONS_PER_GROUP_MAX": (2, 5, 50),
    "UNREACHABLE_REPORTERS": (1, 2),
    "FEW_PEERS_MAX": (0, 1, 8),
    "NAMED_SWARMS_MAX": (1, 16),
    "_SMALL_SWARM_SIZE": (0, 0, 1, 2),
    "_QUEUES": (1, 3),
}


@contextmanager
def tiny_limits(rng: Random) -> Iterator[None]:
    """Lower all thresholds and a random subset of the row limits, in every module of the state machine."""
    fraction = rng.choice((0.0, 0.1, 0.25, 0.6))
    values = {
        name: rng.choice((1, 2, 3, 4, 6, 12))
        for name in vars(limits)
        if _ROW_LIMIT.fullmatch(name) and rng.random() < fraction
    }
    values |= {name: rng.choice(choices) for name, choices in _THRESHOLDS.items()}
    modules = [module for name, module in sys.modules.items() if name.startswith("state_machine.")]

    # With the usual number of shards, each row would be alone in its shard, and the order of rows would never vary.
    shard_count = rng.choice((1, 1, 2))
    initialize_table = Table.__init__

    def with_few_shards(*arguments: Any, shards: int = 0) -> None:
        initialize_table(*arguments, shards=shard_count)

    with ExitStack() as patches:
        patches.enter_context(patch.object(Table, "__init__", with_few_shards))
        for name, value in values.items():
            owners = [module for module in modules if name in vars(module)]
            assert owners, f"the state machine has no constant {name}"
            for module in owners:
                patches.enter_context(patch.object(module, name, value))
        yield
