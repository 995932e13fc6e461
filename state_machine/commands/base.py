"""The base class of all commands."""

from __future__ import annotations

from typing import ClassVar, dataclass_transform

import msgspec

from state_machine.cluster_version import FIRST_CLUSTER_VERSION


@dataclass_transform(frozen_default=True, field_specifiers=(msgspec.field,))
class Command(msgspec.Struct, frozen=True, array_like=True):
    """A change to the replicated state. In the log it is an array of its tag and its fields."""

    min_cluster_version: ClassVar[int] = (
        FIRST_CLUSTER_VERSION  # The cluster version that introduced the command.
    )
