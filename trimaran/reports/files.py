"""Shares, their versions and their contents."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from .common import Computer, Kind


class Entry(Struct, frozen=True, kw_only=True):
    """A file, a folder or a symbolic link in one version of a share. What is read with it stays at that version."""

    group: str
    group_id: int
    name: str  # of the share
    version: int
    manifest_id: str
    path: str  # within the share; "" for the share itself
    kind: Literal["file", "folder", "link"]
    size_bytes: int  # of a folder: of all files below it
    modified_at: str
    file_hash: str = ""  # of a file; equal content has an equal hash
    target: str = ""  # of a link
    file_id: int = 0  # of the share; it stays when the share is renamed

    @property
    def shared(self) -> str:
        """GROUP/NAME@N/PATH: the text that names this entry in this version."""
        return f"{self.group}/{self.name}@{self.version}/{self.path}".removesuffix("/")


class Step(Struct, frozen=True):
    """An entry. For a link also the file or folder that it leads to, if there is one."""

    entry: Entry
    leads_to: Entry | None = None


class Reach(Struct, frozen=True, kw_only=True):
    """A path, and some of the `total` entries that can be reached from it. Each comes once, with its real path."""

    top: Step
    steps: list[Step]
    total: int


class Listing(Struct, frozen=True, kw_only=True):
    """Some of the entries of a folder. `total` counts all that were found."""

    entries: list[Entry]
    total: int


class Difference(Struct, frozen=True, kw_only=True):
    """A path in which two versions differ. A size is None where a version has no file there."""

    path: str
    change: Literal["added", "removed", "changed", "renamed"]
    old_bytes: int | None = None
    new_bytes: int | None = None
    old_path: str | None = None  # of a renamed file


class Trashed(Struct, frozen=True, kw_only=True):
    """Something in a trash. `path` is where it was, and `stored_at` where it is."""

    id: str
    group: str
    name: str
    version: int  # that the copy had before
    path: str
    stored_at: str
    # A newer version has replaced or dropped it; or you had changed it, or shared it from here.
    reason: Literal["replaced", "dropped", "changed", "shared"]
    size_bytes: int
    trashed_at: str
    stays: bool = False  # it was not restored, because its place is taken


class CopyCount(Struct, frozen=True, kw_only=True):
    """The computers that have all of a version."""

    all: int  # also those that are off
    online: int
    kept: int  # by keepers
    wanted: int  # keepers that should hold it
    at_risk: bool  # fewer than two of them have been heard of within a day


class Holder(Computer, frozen=True, kw_only=True):
    """A peer that has all of a version."""

    counts: bool  # False after a day offline, and while the device is locked out or banned.
    kept: bool  # by a keeper that counts


class RemovedFile(Struct, frozen=True, kw_only=True):
    """A file that was removed within the last 30 days."""

    name: str
    file_id: int
    size_bytes: int
    versions: int
    removed_by: str
    removed_at: str
    kept_until: str
    keepers: list[Computer]  # that hold it; without any, it cannot be restored


class SharedFile(Struct, frozen=True, kw_only=True):
    """A file or folder of a group, in one version: the current one, unless you ask for others."""

    group: str
    name: str
    kind: Kind
    size_bytes: int
    pieces: int
    piece_bytes: int
    manifest_id: str
    seeders: int  # running peers that have all of it
    leechers: int  # and that have a part
    shared_by: str
    shared_at: str
    file_id: int  # the same in all versions
    version: int = 0  # its number, from 1
    as_of: str | None = None  # only while no tracker answers: when this peer last heard of the group
    message: str = ""
    copies: CopyCount | None = None  # counted for lists of files and of versions, and for `info`
    owner: str = ""  # who shared it first, and may rename and remove it; "" if that is not known


class SwarmPeer(Struct, frozen=True, kw_only=True):
    peer_id: str
    user: str
    addresses: list[str]
    complete: bool
    quarantined: bool = False
    computer: str = ""  # its name, in `FileInfo`, if `user` is an access key


class QuarantinedPeer(SwarmPeer, frozen=True, kw_only=True):
    witnesses: list[str] = []  # the members who reported it; only admins see them


class RenamedFile(SharedFile, frozen=True, kw_only=True):
    """A number never comes back to a name. So versions get new numbers if the new name has had theirs."""

    renumbered: list[tuple[int, int]] = []  # the old and the new number of each such version


class RestoredFile(SharedFile, frozen=True, kw_only=True):
    """The current version of a share after `restore`."""

    warnings: list[str] = []  # for each send-only folder that could not be updated: why, and what to do


class FileInfo(SharedFile, frozen=True, kw_only=True):
    peers: list[SwarmPeer]
    holders: list[Holder] = []  # also those that are off


class Change(Struct, frozen=True, kw_only=True):
    """What has changed: a file; without `name`, a group; without `group`, anything."""

    group: str | None = None
    name: str | None = None
