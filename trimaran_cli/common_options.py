"""The options that every command takes. Every command has a parameter `common` of the type `CommonOptions`."""

from __future__ import annotations

from dataclasses import dataclass, field
from getpass import getuser
from typing import Annotated

from cyclopts import Group, Parameter

from trimaran.settings import ConfigEntry, HomeOptions

# The program's own help documents these options once, so the help of each command hides them.
_GROUP = Group("Global options", show=False)


@Parameter(name="*", group=_GROUP, negative="")
@dataclass(frozen=True, kw_only=True)
class CommonOptions(HomeOptions):
    overrides: Annotated[dict[str, ConfigEntry], Parameter(parse=False)] = field(
        default_factory=dict, hash=False
    )
    json: bool = False
    quiet: Annotated[bool, Parameter(name=["--quiet", "-q"])] = False


DEFAULTS = CommonOptions()


def login_name() -> str:
    """The user's name on this machine, which commands propose as a name."""
    try:
        return getuser()
    except (KeyError, OSError):  # the system knows only a number
        return "user"
