"""The global options, which every command receives in its `common` parameter.

The dispatcher completes them from the environment and the settings files before a command runs, so `DEFAULTS`
is only a placeholder in signatures.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from getpass import getuser
from typing import Annotated

from cyclopts import Group, Parameter

from trimaran.settings import ConfigEntry, HomeOptions

from .client import CommandClient
from .output import Output

# The program's own help documents these options once, so the help of each command hides them.
_GROUP = Group("Global options", show=False)


@Parameter(name="*", group=_GROUP, negative="")
@dataclass(frozen=True, kw_only=True)
class CommonOptions(HomeOptions):
    """The home and cluster options, plus the options that control the output."""

    overrides: Annotated[dict[str, ConfigEntry], Parameter(parse=False)] = field(
        default_factory=dict, hash=False
    )
    json: bool = False
    quiet: Annotated[bool, Parameter(alias="-q")] = False

    @property
    def output(self) -> Output:
        return Output(json=self.json, quiet=self.quiet)

    @property
    def client(self) -> CommandClient:
        """A new client. It holds no resources between calls, so it needs no `close`."""
        return CommandClient(self, self.output.text_note)


DEFAULTS = CommonOptions()


def login_name() -> str:
    """Return the operating system's user name, which is the default name for a new account or operator."""
    try:
        return getuser()
    except KeyError, OSError:  # The user id has no entry in the password database.
        return "user"
