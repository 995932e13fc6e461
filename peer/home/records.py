"""The persistent records of a peer's content: working copies (`Copy`) and the versions that it seeds (`Offer`).

Share options and the per-file index are stored separately. Records are saved as MessagePack by field name, so a new
field needs a default, and renaming a field changes the home's format.
"""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Literal, NamedTuple

from msgspec import Struct

from trimaran.reports import State


class GroupKey(NamedTuple):
    """Identifies a group. The id distinguishes it from deleted groups of the same name, and is 0 for send links."""

    name: str
    id: int

    def __str__(self) -> str:
        return f"{self.name}/{self.id}"


class ShareKey(NamedTuple):
    """Identifies a version of a share at the trackers."""

    group: str
    name: str
    manifest_id: str


class Mode(StrEnum):
    """How a download treats the files that already exist in its target."""

    ADD = "add"  # `get`: the download fails rather than overwrite a file.
    REPLACE = "replace"  # `get --replace`: the version wins, and local changes go to the trash.
    FOLLOW = "follow"  # Sync: local changes stay, and the group's file becomes a conflict copy.
    MIRROR = "mirror"  # Like `REPLACE`, but files that are not in the version also go to the trash.
    # For replicas: like `REPLACE`, but files are read-only, and replaced files are retained as history.
    KEEP = "keep"
    # For replicas: fetch the files that the history lacks, and leave the target unchanged.
    HISTORY = "history"

    @property
    def is_automatic(self) -> bool:
        """Whether sync or replication started the download, rather than the user."""
        return self not in (Mode.ADD, Mode.REPLACE)

    @property
    def is_followed(self) -> bool:
        return self in (Mode.FOLLOW, Mode.MIRROR)


class Version(Struct, frozen=True, kw_only=True):
    """The trackers' metadata of one version."""

    manifest_id: str
    number: int
    kind: Literal["file", "folder"]
    size_bytes: int
    shared_by: str
    shared_at: str = ""  # RFC 3339. See `Offer.publications`.


class Selection(Struct, frozen=True):
    """The wanted files of a folder, as `.gitignore` patterns. Without patterns, all files are wanted."""

    only: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    has_name: bool = False  # The patterns match paths that start with the share's name, as in sync.

    @property
    def has_patterns(self) -> bool:
        return bool(self.only or self.exclude)


class Update(Struct, kw_only=True):
    """An unfinished download: the version that a working copy is being updated to, and the progress so far."""

    version: Version
    mode: Mode
    selection: Selection = Selection()
    is_pinned: bool = False  # The user asked for this version, so a newer one does not supersede it.
    umask: int | None = None  # The umask of the command that started the download, or None for the daemon's.
    quota_bytes: int = 0  # The quota of the synced folder, including its trash. 0 is unlimited.
    # The name of the hidden staging folder next to the copy. It is saved just before the folder is created.
    staging: str = ""
    # Identifies the staging folder's file system, so that an unmounted disk is not mistaken for a deletion.
    file_system: str = ""
    state: State = State.QUEUED
    reason: str = ""
    done_bytes: int = 0  # The progress at the last save.
    # Whether peers have been contacted. A download that fails earlier leaves no record.
    is_begun: bool = False
    # Unless this is None, the download needs matching consent to overwrite a user's file or create an unsafe path.
    consent: str | None = None


class ReplicaVersion(Struct):
    """A version that a replica stores. The trackers listed it in this `era`, at this `revision` of their state."""

    number: int
    era: int
    revision: int
    was_whole: bool = False
    is_forgotten: bool = False  # The version is orphaned: the trackers no longer know it, as after a restore.
    is_purged: bool = False  # The version was orphaned, and the user has purged it.
    # Whether the version was short-lived, for the retention policy. Decided once it has a successor.
    is_passing: bool | None = None


class ReplicaRecord(Struct, kw_only=True):
    """A replica's record of one share. Times are Unix times by this device's clock."""

    versions: dict[str, ReplicaVersion] = {}  # By manifest id.
    lasting: set[bytes] = set()  # Content hashes of history files that are exempt from early eviction.
    read_at: float  # When the last scrub, which hashes all bytes, finished.
    read_path: str = ""  # The position of the current scrub.
    released_at: float | None = None
    removed_at: float | None = None  # When the replica learned that the share was deleted.
    removed_era: int = 0
    # The share is orphaned: the trackers list it neither as current nor as deleted.
    is_forgotten: bool = False
    has_unsafe_path: bool = False  # The share contains an unsafe path, so its folder has a hidden name.


class Copy(Struct, kw_only=True, eq=False):
    """A working copy: a local file or folder that was shared or downloaded. There is one per path, group and share
    name.
    """

    id: int
    user: str  # From `owner_of_records`. Never compare this with a user name from the trackers.
    group: GroupKey
    name: str
    path: str
    # The trackers' id of the share. None until the copy is published or its download starts.
    file_id: int | None = None
    version: Version | None = None  # The last completed version. None until the first download finishes.
    selection: Selection = Selection()  # The part of that version that was selected.
    is_mixed: bool = False  # The copy also has files of another version.
    update: Update | None = None
    state: State = State.COMPLETE  # COMPLETE, CHANGED or MISSING, as found by the last scan.
    reason: str = ""
    lost_bytes: int = 0  # The size of the files that the last scan found changed or missing.
    # The id of the manifest that was last sent to the trackers, whose response may have been lost.
    publishing: str = ""
    is_pinned: bool = False  # The user asked for this version, and wants no newer one here.
    is_source: bool = False  # The user shared the files from this path.
    is_watched: bool = False
    kept: ReplicaRecord | None = None  # Set for a replica's copy, which only the replica may change.
    is_removed: bool = False  # The share was deleted from its group.
    command_mark: str = ""  # Identifies the content for which the `--exec` command last succeeded.
    # The paths that the last update could not bring to the version's content, with the reasons.
    conflicts: dict[str, str] = {}

    @property
    def folder(self) -> Path:
        """The parent folder. The paths of the copy's files are relative to it, so they start with `top`."""
        return Path(self.path).parent

    @property
    def top(self) -> str:
        """The last component of `path`."""
        return self.path.rpartition("/")[2]

    @property
    def output(self) -> Path:
        """The output path with which `get` updates this copy. It is `path` if the copy was shared under another name."""
        return Path(self.path) if self.is_source and self.top != self.name else self.folder

    @property
    def hidden_top(self) -> str:
        """The folder name of a replica's copy that cannot use the share's name."""
        return f".trimaran-kept-{self.id:x}"

    @property
    def history_name(self) -> str:
        """The name under which the trash stores the history of a replica's copy. No share can have this name."""
        return f"//{self.id:x}"

    @property
    def is_whole(self) -> bool:
        """Whether the copy has all files of its version, and no others."""
        return not self.selection.has_patterns and not self.is_mixed

    def is_before(self, file_id: int) -> bool:
        """Whether this is a copy of an earlier share that had the same name as the share `file_id`."""
        return self.file_id is not None and self.file_id < file_id


class Offer(Struct, kw_only=True, eq=False):
    """A version whose manifest came from its group, and the pieces of it that this peer can serve."""

    user: str  # From `owner_of_records`. Never compare this with a user name from the trackers.
    group: GroupKey
    name: str
    manifest_id: str
    pieces: int
    have: bytes = b""  # The piece bitfield.
    is_whole: bool = False  # This peer has all files of the version.
    is_kept: bool = False  # All files are in this peer's replica or the replica's history.
    is_old: bool = False  # No working copy had this version at the last check.
    # The `shared_at` of each version with this manifest that this peer has seen in the history. If none of them is
    # still listed, the content was withdrawn, even if the same manifest was published again. Version numbers cannot
    # show that, because a rename may change them.
    publications: frozenset[str] = frozenset()

    @property
    def key(self) -> ShareKey:
        return ShareKey(self.group.name, self.name, self.manifest_id)
