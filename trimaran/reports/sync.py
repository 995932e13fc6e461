"""Synced folders, and the progress of a rollout."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from trimaran.hints import command_line

from .common import Computer
from .transfers import (
    Conflict,
)

SyncMode = Literal["receive-only", "mirror", "send-only"]


class HeldBack(Struct, frozen=True, kw_only=True):
    """A share that does not arrive in a synced directory or a replica. `code` is stable, and `why` is for people.

    Codes are those of errors (such as "no-space", "no-room" and "target-exists"), those of `Progress.reason_code`, and
    "excluded", "not-included", "too-large", "shared-earlier", "deleted-locally", "changed-locally", "pinned", "paused",
    "superseded", "send-only", "rename-blocked", "hook-running", "hook-failed" and "too-many-versions".
    """

    name: str
    code: str
    why: str
    is_chosen: bool = False  # by the user's own options or acts
    since: str | None = None  # when the version was shared; None if it is chosen


class FollowReport(Struct, frozen=True, kw_only=True):
    """A synced folder: its options, how many shares are up to date or pending, and which are skipped."""

    group: str
    folder: str
    mode: SyncMode
    name: str = ""  # of the share, if only one is synced
    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    max_size_bytes: int = 0
    quota_bytes: int = 0
    here: int = 0
    coming: int = 0
    held_back: list[HeldBack] = []
    behind_since: str | None = None  # when the oldest version was shared that should be here, and is not
    conflicts: list[Conflict] = []
    old_versions: int = 0  # in the trash
    old_versions_bytes: int = 0
    reason: str = ""  # why nothing arrives now
    reason_code: str = ""  # such as "starting", "directory-missing", "access-lost" or "group-replaced"
    command: str = ""  # that runs after each version
    command_runs_for: str | None = None  # the name of a file
    command_failures: list[HeldBack] = []  # it is tried again for these files
    why_unlisted: str = ""  # why `rollout` does not show this computer


class FollowerStanding(Computer, frozen=True, kw_only=True):
    """`why` is text from that computer."""

    standing: Literal["done", "fetching", "failed", "unwanted", "off"]
    why: str

    @property
    def label(self) -> str:
        """USER/DEVICE, or only the device's name if it uses an access key, whose user name is internal."""
        return self.computer if self.user.startswith("key:") else f"{self.user}/{self.computer}"

    @property
    def words(self) -> str:
        standing = "does not want it" if self.standing == "unwanted" else self.standing
        return f"{standing}: {self.why}" if self.why else standing


class Rollout(Struct, frozen=True, kw_only=True):
    """How many followers are how far with a version. `followers` has at most 100: first those that need attention."""

    group: str
    name: str
    version: int
    current_version: int
    done: int  # they have it or a later one, and their command has succeeded
    fetching: int  # or their command has not ended
    failed: int  # or they hold it back
    off: int
    long_off: int  # of these, for an hour or more
    unwanted: int  # their options leave it out
    is_list_full: bool = False  # so there may be followers that are not counted
    followers: list[FollowerStanding]
    key: str = ""  # the name of the access key whose computers were counted; "": all followers were

    @property
    def key_words(self) -> str:
        return f" with the key {self.key}" if self.key else ""

    @property
    def how_to_follow(self) -> str:
        check = "Check the name of the key. " if self.key else ""
        return f"{check}On each computer that should have it: {command_line('sync add', self.group)}"

    @property
    def sentence(self) -> str:
        counts = {"fetching": self.fetching, "failed": self.failed, "off": self.off}
        total = self.done + sum(counts.values())
        parts = [
            f"{self.done} of {total}{self.key_words} done"
            if total
            else f"no follower{self.key_words}{' needs it' * bool(self.unwanted)}"
        ]
        parts += [
            f"{count} {words}"
            for words, count in (counts | {"not wanting it": self.unwanted}).items()
            if count
        ]
        newer = f" The current version is {self.current_version}." * (self.current_version != self.version)
        full = " There may be more followers: the trackers have no room for them." * self.is_list_full
        return f"{self.group}/{self.name}@{self.version}: {', '.join(parts)}.{newer}{full}"
