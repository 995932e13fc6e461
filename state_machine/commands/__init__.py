"""The commands of the replicated state machine, in one module per subject.

Each command has one rule, which applies it. Rules must be deterministic, so the proposing node puts
everything that depends on time or randomness into the command: timestamps, identifiers, salts and hashes. A
command that clients send directly has a `Route`, and its docstring appears in the OpenAPI document.

Log entries outlive the code that wrote them. After a release, a command's tag and the order of its fields
never change; new fields are appended with a default, and new commands get new tags. The golden files in
`tests/formats` pin this format.

These fields mean the same in every command:

- `actor`: the user who sent the request. The rule checks that user's permissions.
- `at_ms`: the proposer's clock, in milliseconds since the Unix epoch.
- `token_expiry_ms`: when all tokens issued so far will have expired, not counting a group's own token
  lifetime.

A command that revokes tokens needs `token_expiry_ms` to know how long to store the revocation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Union

import msgspec

from .base import Command as Command
from .base import NewDevice as NewDevice
from .files import *
from .group_settings import *
from .groups import *
from .invites import *
from .nodes import *
from .peers import *
from .replicas import *
from .users import *

if TYPE_CHECKING:
    AnyCommand = Command
else:  # msgspec decodes a union by the tags of its members.
    AnyCommand = Union[*Command.__subclasses__()]


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A Raft log entry: a command, and for a user's request also the fields for the idempotency cache.

    `request_hash` is the SHA-256 of the command without its times. Reusing a request id with another hash is rejected.
    """

    command: AnyCommand
    caller: str = ""
    request_id: str = ""  # "" for the nodes' own commands and for announcements.
    request_hash: bytes = b""
    cluster_version: int = 1  # The cluster version that the command requires.
    # The peer id and login key of the caller's device, if it must still be logged in when the entry is applied.
    login: tuple[str, str] | None = None
