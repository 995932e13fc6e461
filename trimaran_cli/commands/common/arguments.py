"""Annotated parameter types and validators that several commands share.

Cyclopts takes the help of a parameter from its annotation, or else from the `Args` section of the command's
docstring. It reports a validator's ValueError as a usage error.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter, Token

from state_machine.limits import GROUP_NAME_CHARS_MAX, USER_NAME_CHARS_MAX
from trimaran.errors import usage_error
from trimaran.system.paths import pattern_with_slashes
from trimaran.system.shell import typed_path_problem
from trimaran.values import parse_time


def check_name(_type: Any, name: Any) -> None:
    """Reject a user or group name of invalid length early, before any password prompt."""
    if name is None:  # The option was not given.
        return
    if not name:
        raise ValueError("A name cannot be empty.")
    chars_max = max(USER_NAME_CHARS_MAX, GROUP_NAME_CHARS_MAX)
    if len(name) > chars_max:
        raise ValueError(f"A name has at most {chars_max} characters; this one has {len(name)}.")


def check_not_empty(_type: Any, value: Any) -> None:
    """Reject an empty string, as from an unset shell variable, which would otherwise select the default."""
    if value == "":
        raise ValueError("It cannot be empty.")


def parse_wait_timeout(timeout: str, *, wait: bool) -> int | None:
    """Return `--timeout` in seconds, or None if it is not given. Raises `UsageError`."""
    if not timeout:
        return None
    if not wait:
        raise usage_error("--timeout requires --wait.", "Add: --wait")
    return parse_time(timeout, "--timeout")


def _as_path(_type: Any, tokens: Sequence[Token]) -> Path:
    if not tokens[0].value:  # `Path("")` would mean the working directory.
        raise ValueError("A path cannot be empty.")
    _check_typed_path(Path, tokens[0].value)
    return Path(tokens[0].value)


def _check_typed_path(_type: Any, text: Any) -> None:
    if problem := typed_path_problem(text or ""):
        raise ValueError(problem)


def _as_patterns(_type: Any, tokens: Sequence[Token]) -> tuple[str, ...]:
    return tuple(pattern_with_slashes(token.value) for token in tokens)


LocalPath = Annotated[Path, Parameter(converter=_as_path)]  # Shells complete file names for this type.
NonEmpty = Annotated[str, Parameter(validator=check_not_empty)]
SharedPath = Annotated[str, Parameter(name="GROUP/NAME")]
Folder = Annotated[str, Parameter(name="DIR", validator=_check_typed_path)]
Patterns = Annotated[tuple[str, ...], Parameter(metavar="PATTERN", converter=_as_patterns)]
Duration = Annotated[str, Parameter(metavar="TIME")]
Size = Annotated[str, Parameter(metavar="SIZE")]
HostPort = Annotated[str, Parameter(metavar="HOST:PORT")]

GroupName = Annotated[str, Parameter(help="The group's name.", validator=check_name)]
UserName = Annotated[str, Parameter(help="The user's name.", validator=check_name)]
SharedName = Annotated[SharedPath, Parameter(help="The share.")]
MapPort = Annotated[
    bool,
    Parameter(help="Ask the router to forward a port to this device (NAT-PMP or UPnP)."),
]
UploadLimit = Annotated[
    str, Parameter(metavar="RATE", help="Send at most this much per second, like 20M; 0 is unlimited.")
]
Reset = Annotated[
    tuple[str, ...],
    Parameter(metavar="OPTION", help="Clear a saved option, such as exclude, or all. May be repeated."),
]
DownloadLimit = Annotated[
    str, Parameter(metavar="RATE", help="Receive at most this much per second, like 20M; 0 is unlimited.")
]
AccountName = Annotated[
    str | None, Parameter(help="Your name, if this home has no account yet.", validator=check_name)
]
BasePort = Annotated[int, Parameter(help="The port of a new tracker (the first free one from 7000 on).")]
Exclude = Annotated[
    Patterns, Parameter(help="Ignore these files of a folder, as in a .gitignore. May be repeated.")
]
AllowSecret = Annotated[
    Patterns, Parameter(help="Send these files although they look secret. May be repeated.")
]
Git = Annotated[
    tuple[str, ...],
    Parameter(
        metavar="CHOICE",
        help="What to do with Git working trees: skip-ignored, share-ignored, or sync for two-way folders. "
        "Append :TREE for only one.",
    ),
]
WaitTimeout = Annotated[
    Duration, Parameter(help="Give up waiting after this time, like 30m, with exit code 7.")
]
Yes = Annotated[bool, Parameter(alias="-y", help="Skip the confirmation.")]
PasswordFromStdin = Annotated[bool, Parameter(help="Read the password from the first line of stdin.")]

DataDir = Annotated[
    str,
    Parameter(
        metavar="DIR", env_var="TRIMARAN_DATA_DIR", help="The node's data folder, with its state and keys."
    ),
]
NodeHttp = Annotated[HostPort, Parameter(help="The node's HTTP address, for clients.")]
NodeRaft = Annotated[HostPort, Parameter(help="The node's Raft address, for other nodes.")]
OperatorFolder = Annotated[
    str,
    Parameter(
        metavar="DIR",
        env_var="TRIMARAN_OPERATOR",
        help="The folder with the operator's certificate, like a node's data folder.",
    ),
]
AsOperator = Annotated[bool, Parameter(help="Act as a cluster operator, not as a user.")]
