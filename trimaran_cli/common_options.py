"""The options that every command takes. Every command has a parameter `common` of the type `CommonOptions`."""

from __future__ import annotations

from dataclasses import dataclass
from getpass import getuser
from typing import Annotated

from cyclopts import Group, Parameter

from trimaran.settings import HomeOptions

_GROUP = Group("Common options", sort_key=90)


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class CommonOptions(HomeOptions):
    home: Annotated[
        str, Parameter(group=_GROUP, help="The folder of this peer. Each home is a peer of its own.")
    ] = ""
    trackers: Annotated[
        str,
        Parameter(group=_GROUP, metavar="URL,URL", help="Addresses of the cluster's nodes; one is enough."),
    ] = ""
    ca: Annotated[
        str, Parameter(group=_GROUP, metavar="FILE", help="The certificate of the cluster's CA.")
    ] = ""
    insecure: Annotated[
        bool, Parameter(group=_GROUP, negative="", help="Use plain HTTP, without certificates.")
    ] = False
    config: Annotated[str, Parameter(group=_GROUP, metavar="FILE", help="A TOML file with settings.")] = ""
    json: Annotated[
        bool, Parameter(group=_GROUP, negative="", help="Print JSON on stdout, and nothing else there.")
    ] = False
    quiet: Annotated[
        bool,
        Parameter(name=["--quiet", "-q"], group=_GROUP, negative="", help="Print no progress and no notes."),
    ] = False


DEFAULTS = CommonOptions()


def login_name() -> str:
    """The user's name on this machine, which commands propose as a name."""
    try:
        return getuser()
    except (KeyError, OSError):  # the system knows only a number
        return "user"
