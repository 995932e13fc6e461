"""What a peer records of its content: copies on the disk, and the versions that it offers.

What the user chose for a share is kept apart (`sharing/choices.py`), and so are the files of a copy
(`storage/index.py`). Records are saved as msgpack: fields keep their names, and new ones need a default.
"""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Literal, NamedTuple

from msgspec import Struct

from trimaran.reports import State


class GroupKey(NamedTuple):
    """A group. Its id tells it from others that had its name; it is 0 in file links."""

    name: str
    id: int

    def __str__(self) -> str:
        return f"{self.name}/{self.id}"


class ShareKey(NamedTuple):
    """A version, as the trackers know it."""

    group: str
    name: str
    manifest_id: str


class Mode(StrEnum):
    """What a download may do with the files that are in its target."""

    ADD = "add"  # `get`: nothing; it refuses to begin
    REPLACE = "replace"  # `get --replace`: the version wins, and local changes go to the trash
    FOLLOW = "follow"  # local changes stay, and the group's file is put beside them
    MIRROR = (
        "mirror"  # `follow --mode mirror`: as `REPLACE`, and what the version lacks goes to the trash, too
    )
    KEEP = "keep"  # as `REPLACE`, but the files are read-only, and those that it replaces stay as history
    HISTORY = "history"  # a keeper gets the files that its history lacks; those in the target stay

    @property
    def is_automatic(self) -> bool:
        """Whether files arrive that nobody has asked for by name."""
        return self not in (Mode.ADD, Mode.REPLACE)

    @property
    def is_followed(self) -> bool:
        return self in (Mode.FOLLOW, Mode.MIRROR)


class Version(Struct, frozen=True, kw_only=True):
    """What the trackers say of one version."""

    manifest_id: str
    number: int
    kind: Literal["file", "folder"]
    size_bytes: int
    shared_by: str
    shared_at: str = ""  # RFC 3339; see `Offer.publications`


class Selection(Struct, frozen=True):
    """Which files of a folder are wanted, by patterns as in `.gitignore`. Without any: all."""

    only: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    has_name: bool = (
        False  # the patterns see the name of the share in front of each path, as those of `follow` do
    )

    @property
    def has_patterns(self) -> bool:
        return bool(self.only or self.exclude)


class Update(Struct, kw_only=True):
    """An unfinished download: the version to which a copy is being brought."""

    version: Version
    mode: Mode
    selection: Selection = Selection()
    is_pinned: bool = False  # the user named this version, so a newer one does not take its place
    umask: int | None = None  # of the command that began it; None: that of the peer's process
    room_bytes: int = 0  # for the group's files in the followed folder, with their trash; 0 is unlimited
    staging: str = ""  # the name of its hidden folder beside the copy, from just before that is made
    file_system: str = ""  # of that folder, so that a disk that is away is not taken for a deleted download
    state: State = State.QUEUED
    reason: str = ""
    done_bytes: int = 0  # when it was saved
    is_begun: bool = False  # it has asked other peers; one that fails before leaves nothing behind
    # Unless None, it asks before it replaces a file of the user or brings an obeyed name (`download/consent.py`).
    consent: str | None = None


class KeptVersion(Struct):
    """A version of which a keeper has files. The trackers listed it in this `era`, at this `revision` of their state."""

    number: int
    era: int
    revision: int
    was_whole: bool = False
    is_forgotten: bool = False  # by the trackers; see `keep/holder.py`
    is_purged: bool = False  # it was forgotten, and the user has let it go
    is_passing: bool | None = None  # see `Duty`; decided once, when it has a successor


class Kept(Struct, kw_only=True):
    """What a keeper records of a file. Times are Unix times, by this computer's clock."""

    versions: dict[str, KeptVersion] = {}  # by manifest id
    lasting: set[bytes] = set()  # see `archive.end_versions`
    read_at: float  # when all its bytes were last hashed
    read_path: str = ""  # how far the next reading has come
    released_at: float | None = None
    removed_at: float | None = None  # when it heard that the group has removed the file
    removed_era: int = 0
    is_forgotten: bool = False  # the trackers list it neither as a file nor as a removed one
    has_obeyed_name: bool = False  # in a folder, so that has a hidden name


class Copy(Struct, kw_only=True, eq=False):
    """A file or folder on this machine that was shared or downloaded. Each path has its own, for each name in a group."""

    id: int
    user: str  # see `owner_of_records`; never compare it with a name from the trackers
    group: GroupKey
    name: str
    path: str
    file_id: int | None = None  # see `FileView`; None until the copy is published or its download begins
    version: Version | None = None  # that it had last; None until its first download ends
    selection: Selection = Selection()  # the part of that version
    is_mixed: bool = False  # it also has files of another version
    update: Update | None = None
    state: State = State.COMPLETE  # or CHANGED or MISSING, as the last inspection found its files
    reason: str = ""
    lost_bytes: int = 0  # the size of the files that it found changed or gone
    publishing: str = (
        ""  # the id of the manifest that was sent to the trackers last; the answer may have been lost
    )
    is_pinned: bool = False  # the user has named its version, and wants no newer one here
    is_source: bool = False  # the user has shared it from here
    is_watched: bool = False
    kept: Kept | None = None  # only the keeper changes such a copy
    is_removed: bool = False  # from its group
    command_mark: str = ""  # for what the command of `follow --exec` succeeded last; see `follow/commands.py`
    conflicts: dict[
        str, str
    ] = {}  # the paths that the last update could not give the version's content, and why

    @property
    def folder(self) -> Path:
        """The folder that it is in. The paths of its files are relative to that, so they begin with `top`."""
        return Path(self.path).parent

    @property
    def top(self) -> str:
        return self.path.rpartition("/")[2]

    @property
    def output(self) -> Path:
        """What `get` is given to update it. A copy that was shared under another name is named by its own path."""
        return Path(self.path) if self.is_source and self.top != self.name else self.folder

    @property
    def hidden_top(self) -> str:
        """The name of a kept copy that does not have its own."""
        return f".trimaran-kept-{self.id:x}"

    @property
    def history_name(self) -> str:
        """The name under which the trash has the history of a kept copy. No file can have it."""
        return f"//{self.id:x}"

    @property
    def is_whole(self) -> bool:
        """Whether it got all files of its version, and no others."""
        return not self.selection.has_patterns and not self.is_mixed

    def is_before(self, file_id: int) -> bool:
        """Whether this is of a file that had its name before the file with this id."""
        return self.file_id is not None and self.file_id < file_id


class Offer(Struct, kw_only=True, eq=False):
    """A version whose manifest has come from its group, and which of its pieces this peer can be asked for."""

    user: str  # see `owner_of_records`; never compare it with a name from the trackers
    group: GroupKey
    name: str
    manifest_id: str
    pieces: int
    have: bytes = b""  # a bitmap
    is_whole: bool = False  # this peer has all of its files
    is_kept: bool = False  # and has them all in the copy of its keeper, or in the history of that
    is_old: bool = False  # no copy had this version when it was last looked at
    # The `shared_at` of each version with this manifest that this peer has seen in the history. If none of them is listed any
    # more, the content was withdrawn, even if somebody has published its manifest again. Version numbers cannot tell that,
    # because a rename may change them.
    publications: frozenset[str] = frozenset()

    @property
    def key(self) -> ShareKey:
        return ShareKey(self.group.name, self.name, self.manifest_id)
