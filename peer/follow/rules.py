"""The rules for a followed group: which of its files arrive, in which order, and why others are held back.

`follower.py` applies them. They do no I/O, so that tests can compare them with a simple model.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from typing import Final

from msgspec import Struct

from peer.patterns import Patterns
from peer.settings import FollowOptions
from trimaran.reports import HeldBack

CHANGED_BY_USER: Final = "you changed it"
DISK_FULL: Final = "the disk is almost full"
NO_ROOM: Final = "it does not fit into the room for this group"


class Local(Enum):
    """What is at the path of a file in the folder."""

    NOTHING = auto()
    CURRENT = auto()  # the group's version, whether the user has changed it or not
    SHARED = auto()  # nothing from the group, but this peer shares the group's version from another folder
    EARLIER = auto()  # an earlier version, unchanged
    CHANGED = auto()  # an earlier version that the user has changed, or has shared from there
    OTHER = auto()  # something that did not come from the group; it is never replaced


class GroupFile(Struct, frozen=True, kw_only=True):
    """A file of the group, and what this peer has of it."""

    name: str
    size_bytes: int
    is_folder: bool = False
    local: Local = Local.NOTHING
    local_bytes: int = 0  # size of what is in the folder
    was_here: bool = False  # it has arrived, or its download was cancelled
    was_shared_before: bool = False  # the user follows the group only from a later time
    is_downloading: bool = False  # its room on the disk is reserved
    obstacle: str = ""  # why it cannot arrive now, for example because its download is paused


class Plan(Struct, frozen=True):
    here: int
    coming: list[str]  # names, in the order in which the files should arrive
    held_back: list[HeldBack]


class Rules:
    """The rules with the options of one group. Raises TrimaranError for a pattern that cannot be understood."""

    def __init__(self, options: FollowOptions) -> None:
        self._options = options
        self._only = Patterns(options.only)
        self._exclude = Patterns(options.exclude)

    def plan(self, files: Iterable[GroupFile], *, free_bytes: int, old_versions_bytes: int) -> Plan:
        """Decide about all files of a group. Smaller files come first. `free_bytes` may be used on the disk."""
        here, used_bytes = 0, old_versions_bytes
        wanted: list[GroupFile] = []
        why: dict[str, str] = {}
        chosen: set[str] = set()
        for file in files:
            used_bytes += file.local_bytes
            if file.local in (Local.CURRENT, Local.SHARED):
                here += 1
            elif file.local is Local.CHANGED:
                why[file.name] = CHANGED_BY_USER
            elif (reason := self._why_unwanted(file)) is not None:
                why[file.name] = reason
                chosen.add(file.name)
            elif file.obstacle:
                why[file.name] = file.obstacle
            else:
                wanted.append(file)
        coming = []
        for file in sorted(wanted, key=lambda file: (not file.is_downloading, file.size_bytes, file.name)):
            if 0 < self._options.room_bytes < used_bytes + file.size_bytes:
                why[file.name] = NO_ROOM
            elif file.size_bytes > free_bytes and not file.is_downloading:
                why[file.name] = DISK_FULL
            else:
                coming.append(file.name)
                used_bytes += file.size_bytes
                free_bytes -= 0 if file.is_downloading else file.size_bytes
        held_back = [HeldBack(name=name, why=why[name], is_chosen=name in chosen) for name in sorted(why)]
        return Plan(here, coming, held_back)

    def _why_unwanted(self, file: GroupFile) -> str | None:
        """Return how the user has chosen that a file does not arrive; None if it is wanted."""
        options = self._options
        if file.local is Local.NOTHING and file.was_here and not file.is_downloading:
            return "you deleted it"
        if self._exclude.match(file.name, is_folder=file.is_folder):
            return "excluded"
        if options.only and not self._only.match(file.name, is_folder=file.is_folder):
            return "not among the files to take"
        if 0 < options.max_size_bytes < file.size_bytes:
            return "too large"
        return "shared before you followed the group" if file.was_shared_before else None
