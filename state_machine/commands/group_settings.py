"""The settings of a group, and the command that changes them. CONTRIBUTING.md shows how to add one."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from state_machine import limits
from state_machine.schema.fields import EDITORS, InRequest
from state_machine.schema.operations import Done, Operation, Route
from state_machine.schema.timestamps import Milliseconds
from trimaran.structs import FrozenStruct

from .base import Command


class GroupSettings(FrozenStruct, gc=False):
    """The settings of a group. The owner may change all settings, and admins may change `replication_factor`.

    - `public_links`: whether members may create public links to files. Turning it off revokes the existing
      links.
    - `editors`: who may replace and revert a file: `all` members, or with `sharers` the file's owner and the
      admins.
    - `token_lifetime_seconds`: how long new tokens are valid, and therefore how long members can transfer
      files while no tracker is reachable. In the replicated state, 0 means the cluster's default.
    - `replication_factor`: how many replicas should store each version.
    """

    public_links: bool = False
    editors: EDITORS = "sharers"
    token_lifetime_seconds: int = 0
    replication_factor: int = 2


TokenLifetime = Annotated[
    int, Meta(ge=limits.TOKEN_LIFETIME_SECONDS_MIN, le=limits.TOKEN_LIFETIME_SECONDS_MAX)
]
ReplicationFactor = Annotated[int, Meta(ge=1, le=limits.REPLICAS_PER_GROUP_MAX)]


@Route("PATCH", "/v1/groups/{group}/settings")
class UpdateGroupSettings(Command, Operation[Done], tag="group.settings"):
    """Change some settings of a group.

    A setting that is absent or null keeps its value. If one change is rejected, none takes effect.
    """

    group: str
    actor: str = ""
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0
    public_links: bool | None = None
    editors: EDITORS | None = None
    token_lifetime_seconds: Annotated[int | None, InRequest(TokenLifetime | None)] = None
    replication_factor: Annotated[int | None, InRequest(ReplicationFactor | None)] = None
