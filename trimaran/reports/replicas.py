"""Replicas, and the redundancy of a group."""

from __future__ import annotations

from msgspec import Struct

from .common import Computer
from .sync import HeldBack


class KeptFile(Struct, frozen=True, kw_only=True):
    name: str
    path: str
    versions: list[int] = []  # that the trackers have forgotten


class KeepReport(Struct, frozen=True, kw_only=True):
    """A group that this peer keeps."""

    group: str
    folder: str
    room_bytes: int  # 0 is unlimited
    used_bytes: int = 0
    files: int = 0
    coming: int = 0
    is_full: bool = False
    held_back: list[HeldBack] = []
    elsewhere: list[KeptFile] = []  # that have a hidden name, because theirs is taken or programs obey it
    # What the trackers do not know, as after their restore from a snapshot. It stays until you restore or purge it.
    forgotten: list[KeptFile] = []
    reason: str = ""  # why the keeper does not work now
    # As in `FollowReport`; also "not-approved", "replica-removed", "session-ended" or "folder-in-use".
    reason_code: str = ""


class Keeper(Computer, frozen=True, kw_only=True):
    accepted: bool
    counts: bool  # False while it waits for an admin, is silent for a day, locked out, or in quarantine
    full: bool
    files: int  # that it has claimed


class Keepers(Struct, frozen=True, kw_only=True):
    copies: int  # the group's setting
    wanted: int  # less than that while fewer computers have keepers that count
    keepers: list[Keeper]


class LastCopies(Struct, frozen=True, kw_only=True):
    """Files that no other computer has. `names` are the first of them. The other two numbers count such versions and files."""

    group: str
    files: int
    names: list[str]
    earlier_versions: int
    removed_files: int


class Safety(Struct, frozen=True, kw_only=True):
    """Whether a group can lose any one computer, with its tracker and its copies."""

    group: str
    can_lose_computer: bool
    files: int
    at_risk: int
    sentence: str  # the same for people, with the cure
    waiting_keepers: list[str] = []  # USER/COMPUTER of those that no admin has accepted yet
    reason: str = ""  # the part of the sentence that says why it cannot
    needs_keeper: bool = False  # the cure is one more keeper
