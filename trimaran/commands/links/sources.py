"""The kinds of sources that `get` can download: a name in a group, and what `Source` lists besides.

`get` (`commands/files.py`) calls `find_source` with its arguments. Each kind other than a name in a group has a module of
its own in this folder, which gets the options of the command as `GetOptions`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

from peer.api import TrimaranError
from state_machine.hints import command_line
from trimaran.common_options import CommonOptions
from trimaran.errors import usage_error

from .meeting import MeetingOptions


class Source(Enum):
    IN_GROUP = auto()  # GROUP/NAME
    FILE_LINK = auto()  # a link that `trimaran send` made: receive.py
    TORRENT = auto()  # a magnet link or a torrent file: torrents.py


@dataclass(frozen=True, kw_only=True)
class GetOptions:
    """The options of `get`, as on the command line."""

    output: str
    group: str | None
    only: tuple[str, ...]
    down: str
    seed: bool
    replace: bool
    checksum: bool
    listen: str
    advertise: str
    up: str
    meeting: MeetingOptions
    common: CommonOptions


def find_source(arguments: Sequence[str]) -> Source:
    """Return the kind of the arguments of `get`. Raises a usage error for those that are nothing to download."""
    for argument in arguments:
        if "/join#" in argument:
            raise _is_group_link()
        source = _source_of(argument)
        if source is not Source.IN_GROUP:
            if len(arguments) > 1:
                raise usage_error("A link is got by itself.", "Run one command for each link.")
            return source
    return Source.IN_GROUP


def _source_of(argument: str) -> Source:
    """Return the kind of one argument. `DIR/x.torrent` is a file in a group, `./DIR/x.torrent` is not."""
    if argument.lstrip(" <\"'").startswith("trimaran:"):
        return Source.FILE_LINK
    is_path = "/" not in argument or argument.startswith(("/", "./", "../", "~"))
    if argument.startswith("magnet:") or (is_path and argument.endswith(".torrent")):
        return Source.TORRENT
    return Source.IN_GROUP


def _is_group_link() -> TrimaranError:
    return usage_error(
        "That is a link to a group, not to a file.",
        f"To get its files, first enter the group: {command_line('join')}",
    )
