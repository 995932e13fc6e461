"""Field types that several operations share, with the constraints that the API enforces.

msgspec enforces the `Meta` constraints when it decodes the request, and they appear in the OpenAPI document.
`extra_json_schema` is only documentation: the state machine's rules check the characters in names and
messages.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, NamedTuple

from msgspec import Meta

from state_machine import limits

from .names import MESSAGE_SCHEMA, NAME_SCHEMA, TAG_PATTERN


class InRequest(NamedTuple):
    """Gives a command's field a stricter type in requests than in the log: `Annotated[str, InRequest(FileName)]`.

    The log is decoded without these constraints, so that a later release can change a limit and still read old entries.
    """

    type: Any


def matching(pattern: str, description: str | None = None) -> Meta:
    """Return the constraint that a whole string matches `pattern`, which must have no `|` outside parentheses.

    Python's `$` also matches before a trailing newline, and JSON Schema has no `\\Z`, so each gets its own anchor.
    """
    return Meta(
        pattern=rf"^{pattern}\Z", description=description, extra_json_schema={"pattern": f"^{pattern}$"}
    )


UserName = Annotated[
    str, Meta(min_length=1, max_length=limits.USER_NAME_CHARS_MAX, extra_json_schema=NAME_SCHEMA)
]
GroupName = Annotated[
    str, Meta(min_length=1, max_length=limits.GROUP_NAME_CHARS_MAX, extra_json_schema=NAME_SCHEMA)
]
FileName = Annotated[
    str, Meta(min_length=1, max_length=limits.FILE_NAME_BYTES_MAX, extra_json_schema=NAME_SCHEMA)
]
PASSWORD_CHARS_MIN = 8
Password = Annotated[str, Meta(min_length=PASSWORD_CHARS_MIN, max_length=1024)]
# The SHA-256 of a peer's public key, in base32.
PeerId = Annotated[str, matching("[a-z2-7]{52}")]
# Identifies the device on which a peer runs. "" if it is unknown.
MachineId = Annotated[str, matching("([0-9a-f]{32})?")]
Sha256 = Annotated[str, matching("[0-9a-f]{64}")]
ManifestId = Sha256
NodeId = Annotated[str, matching("[a-z0-9][a-z0-9-]{0,62}")]
Address = Annotated[str, Meta(min_length=1, max_length=limits.ADDRESS_CHARS_MAX)]
ValidSeconds = Annotated[int, Meta(ge=1, le=365 * 86_400)]
VERSION_MAX = 10**18 - 1
Version = Annotated[int, Meta(ge=1, le=VERSION_MAX)]
Message = Annotated[str, Meta(max_length=limits.MESSAGE_CHARS_MAX, extra_json_schema=MESSAGE_SCHEMA)]
TagName = Annotated[str, matching(TAG_PATTERN)]
NonNegativeInt64 = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Revision = NonNegativeInt64
ParameterValue = str | int | bool  # In an error or an audit log entry.
InviteGroup = Annotated[str, Meta(description="The group, for the invite types `group` and `key`")]
InviteSecret = Annotated[str, Meta(min_length=1, max_length=128)]
# Who may replace a file: all members who can write, or the member who first shared it and the admins.
EDITORS = Literal["all", "sharers"]
FILE_EDITORS = Literal["owner", "all"]
ROLE = Literal["owner", "admin", "member", "reader"]
KIND = Literal["file", "folder"]
# For verifying a password, so the minimum length does not apply.
AnyPassword = Annotated[str, Meta(min_length=1, max_length=1024)]
CertificateRequest = Annotated[str, Meta(max_length=8192)]  # In PEM.
Number = Annotated[int, Meta(ge=0, le=VERSION_MAX)]
OptionalVersion = Annotated[
    Number | None, Meta(description="The number of a version; default: the current one")
]
