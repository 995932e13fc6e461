"""The rules for a followed group: which of its files arrive, in which order, and why others are skipped.

`follower.py` applies them. They do no I/O, so that tests can compare them with a simple model.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from typing import Final

from msgspec import Struct

from peer.patterns import Patterns
from peer.settings import SyncOptions


class Kind(Enum):
    """Of the reason why a file is skipped."""

    UNWANTED = auto()  # by the user's options
    DELETED = auto()  # by the user
    WAITING = auto()  # for a peer, a tracker, the command or the next look; nobody needs to act
    FAILED = auto()


class HoldReason(Struct, frozen=True):
    kind: Kind
    code: str  # see `SkippedShare.code`
    why: str  # for the user

    @property
    def is_intentional(self) -> bool:
        return self.kind in (Kind.UNWANTED, Kind.DELETED)


NOT_TAKEN: Final = HoldReason(Kind.UNWANTED, "not-included", "excluded by the sync filters")
NAME_TAKEN: Final = HoldReason(Kind.FAILED, "target-exists", "another file has this name")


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
    obstacle: HoldReason | None = None  # why it cannot arrive now, for example because its download is paused


class Plan(Struct, frozen=True):
    here: int
    coming: list[str]  # names, in the order in which the files should arrive
    skipped: dict[str, HoldReason]  # by name


class Rules:
    """The rules with the options of one group. Raises TrimaranError for a pattern that cannot be understood."""

    def __init__(self, options: SyncOptions) -> None:
        self._options = options
        self._only = Patterns(options.only)
        self._exclude = Patterns(options.exclude)

    def plan(self, files: Iterable[GroupFile]) -> Plan:
        """Decide about all files of a group. Smaller files come first. Each download decides itself whether it fits."""
        here, wanted, skipped = 0, [], {}
        for file in sorted(files, key=lambda file: file.name):
            if file.local in (Local.CURRENT, Local.SHARED):
                here += 1
            elif held := self._why_held(file):
                skipped[file.name] = held
            else:
                wanted.append(file)
        wanted.sort(key=lambda file: (not file.is_downloading, file.size_bytes))
        return Plan(here, [file.name for file in wanted], skipped)

    def _why_held(self, file: GroupFile) -> HoldReason | None:
        """What the user has chosen comes before what is in the way."""
        options = self._options
        if file.local is Local.NOTHING and file.was_here and not file.is_downloading:
            return HoldReason(Kind.DELETED, "deleted-locally", "you deleted it")
        if self._exclude.match(file.name, is_folder=file.is_folder):
            return HoldReason(Kind.UNWANTED, "excluded", "excluded")
        # Whether a folder has files to take shows in its manifest.
        if file.obstacle == NOT_TAKEN or (
            options.only and not file.is_folder and not self._only.match(file.name)
        ):
            return NOT_TAKEN
        if 0 < options.max_size_bytes < file.size_bytes:
            return HoldReason(Kind.UNWANTED, "too-large", "too large")
        if file.was_shared_before:
            return HoldReason(Kind.UNWANTED, "shared-earlier", "shared before the folder was added")
        if file.local is Local.WATCHED:
            return HoldReason(
                Kind.FAILED, "send-only", "it is send-only here, and the group has a different version"
            )
        return file.obstacle
