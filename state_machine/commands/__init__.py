"""The commands of the replicated state, in one module for each subject.

Each command has one rule, which applies it. The node that proposes a command decides everything that depends on time or
random numbers: timestamps, identifiers, salts and hashes are fields of the command. So every node reaches the same state.
A command that clients send as it is has a `Route`; see `state_machine.operations`.

Log entries outlive the code that wrote them. After a release, a command's tag and the order of its fields never change;
new fields are appended with a default, and new commands get new tags. A golden file in the tests pins this format.

These fields mean the same in every command:

- `actor`: the user who sent the request. The rule checks that user's permissions.
- `at_ms`: the proposer's clock, in milliseconds since the Unix epoch.
- `token_expiry_ms`: when the last token expires that was issued until now, not counting a group's own token lifetime.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Union

import msgspec

from .base import Command as Command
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
else:  # msgspec decodes a union by the tags of its members
    AnyCommand = Union[*Command.__subclasses__()]


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A command as proposed. For a user's command also the user (`caller`) and the request id.

    `request_hash` is the SHA-256 of method, route and body. The same request id with another hash is refused.
    """

    command: AnyCommand
    caller: str = ""
    request_id: str = ""  # "" for commands of the nodes themselves and for announcements
    request_hash: bytes = b""
    level: int = 1  # of the command; see `levels.py`
