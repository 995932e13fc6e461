"""The base class of all commands.

A command that a later release adds must raise `min_cluster_version`, so that it is not proposed until every
node has been upgraded.
"""

from __future__ import annotations

from typing import ClassVar, dataclass_transform

import msgspec

from state_machine.cluster_version import FIRST_CLUSTER_VERSION


@dataclass_transform(frozen_default=True, field_specifiers=(msgspec.field,))
class Command(msgspec.Struct, frozen=True, array_like=True):
    """A change to the replicated state. In the log it is an array of its tag and its fields."""

    # The cluster version that introduced the command.
    min_cluster_version: ClassVar[int] = FIRST_CLUSTER_VERSION
