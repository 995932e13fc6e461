from __future__ import annotations

from typing import ClassVar, dataclass_transform

import msgspec

from state_machine.cluster_version import FIRST_CLUSTER_VERSION


@dataclass_transform(frozen_default=True, field_specifiers=(msgspec.field,))
class Command(msgspec.Struct, frozen=True, array_like=True):
    """A change to the replicated state. In the log it is an array of its tag and its fields."""

    # The cluster version that introduced the command.
    min_cluster_version: ClassVar[int] = FIRST_CLUSTER_VERSION


class NewDevice(msgspec.Struct, frozen=True, array_like=True):
    """A device that a command enrolls. The proposer has verified that the caller has both of its keys."""

    peer_id: str
    login_key: str  # The hex SHA-256 of the login key's SubjectPublicKeyInfo.
    name: str
