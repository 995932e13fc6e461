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

NOT_TAKEN: Final = "not among the files to take"


class Local(Enum):
    """What is at the path of a file in the folder."""

    NOTHING = auto()
    CURRENT = auto()  # the group's version, whether the user has changed it or not
    SHARED = auto()  # nothing from the group, but this peer shares the group's version from another folder
    EARLIER = auto()  # another version, or other files of this one
    WATCHED = auto()  # another version, which this peer watches there
    OTHER = auto()  # something that did not come from the group; it is never replaced


class GroupFile(Struct, frozen=True, kw_only=True):
    """A file of the group, and what this peer has of it."""

    name: str
    size_bytes: int
    is_folder: bool = False
    local: Local = Local.NOTHING
    was_here: bool = False  # it has arrived, or its download was cancelled
    was_shared_before: bool = False  # the user follows the group only from a later time
    is_downloading: bool = False
    shared_at: str = ""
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

    def plan(self, files: Iterable[GroupFile]) -> Plan:
        """Decide about all files of a group. Smaller files come first. Each download decides itself whether it fits."""
        here, wanted, held_back = 0, [], []
        for file in sorted(files, key=lambda file: file.name):
            if file.local in (Local.CURRENT, Local.SHARED):
                here += 1
            elif (reason := self._why_unwanted(file)) is not None:
                held_back.append(HeldBack(name=file.name, why=reason, is_chosen=True))
            elif (
                why := "you watch it here, and the group has another version" * (file.local is Local.WATCHED)
                or file.obstacle
            ):
                held_back.append(HeldBack(name=file.name, why=why, since=file.shared_at))
            else:
                wanted.append(file)
        wanted.sort(key=lambda file: (not file.is_downloading, file.size_bytes))
        return Plan(here, [file.name for file in wanted], held_back)

    def _why_unwanted(self, file: GroupFile) -> str | None:
        """Return how the user has chosen that a file does not arrive; None if it is wanted."""
        options = self._options
        if file.local is Local.NOTHING and file.was_here and not file.is_downloading:
            return "you deleted it"
        if self._exclude.match(file.name, is_folder=file.is_folder):
            return "excluded"
        # Whether a folder has files to take shows in its manifest.
        if file.obstacle == NOT_TAKEN or (
            options.only and not file.is_folder and not self._only.match(file.name)
        ):
            return NOT_TAKEN
        if 0 < options.max_size_bytes < file.size_bytes:
            return "too large"
        return "shared before you followed the group" if file.was_shared_before else None
