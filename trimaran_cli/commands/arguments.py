"""Arguments and options that several commands take. They are the types of the commands' parameters."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter, Token

from state_machine.limits import GROUP_NAME_CHARS_MAX, USER_NAME_CHARS_MAX


def check_name(_type: Any, name: Any) -> None:
    """Refuse a user's or group's name that no tracker accepts, before the user types a password."""
    if name is None:  # an option that was not given
        return
    if not name:
        raise ValueError("A name cannot be empty.")
    chars_max = max(USER_NAME_CHARS_MAX, GROUP_NAME_CHARS_MAX)
    if len(name) > chars_max:
        raise ValueError(f"A name has at most {chars_max} characters; this one has {len(name)}.")


def check_not_empty(_type: Any, value: Any) -> None:
    """Refuse `"$NAME"` with an empty variable, where an empty text would mean the default."""
    if value == "":  # None is the default
        raise ValueError("It cannot be empty.")


def _as_path(_type: Any, tokens: Sequence[Token]) -> Path:
    if not tokens[0].value:  # Python would take the current folder
        raise ValueError("A path cannot be empty.")
    return Path(tokens[0].value)


LocalPath = Annotated[Path, Parameter(converter=_as_path)]  # shells complete the names of files for it
GroupName = Annotated[str, Parameter(help="The group's name.", validator=check_name)]
UserName = Annotated[str, Parameter(help="The user's name.", validator=check_name)]
SharedName = Annotated[str, Parameter(name="GROUP/NAME", help="The shared file.")]

Listen = Annotated[str, Parameter(metavar="HOST:PORT", help="Accept connections of other peers here.")]
Advertise = Annotated[
    str, Parameter(metavar="URL,URL", help="The addresses under which other peers can reach this one.")
]
MapPort = Annotated[
    bool,
    Parameter(help="Ask the router to pass connections from the internet to Trimaran (NAT-PMP or UPnP)."),
]
UploadLimit = Annotated[
    str, Parameter(metavar="RATE", help="Send at most this much per second, like 20M; 0 is unlimited.")
]
DownloadLimit = Annotated[
    str, Parameter(metavar="RATE", help="Receive at most this much per second, like 20M; 0 is unlimited.")
]

Yes = Annotated[bool, Parameter(name=["--yes", "-y"], help="Do not ask first.")]
PasswordFromStdin = Annotated[bool, Parameter(help="Read the password from the first line of stdin.")]

DataDir = Annotated[
    str,
    Parameter(
        metavar="DIR", env_var="TRIMARAN_DATA_DIR", help="The node's data folder, with its state and keys."
    ),
]
NodeHttp = Annotated[str, Parameter(metavar="HOST:PORT", help="The node's address for users.")]
NodeRaft = Annotated[str, Parameter(metavar="HOST:PORT", help="The node's address for other nodes.")]
OperatorFolder = Annotated[
    str,
    Parameter(
        metavar="DIR",
        env_var="TRIMARAN_OPERATOR",
        help="The folder with the operator's certificate, like a node's data folder.",
    ),
]
AsOperator = Annotated[bool, Parameter(help="Act as a cluster operator, not as a user.")]
