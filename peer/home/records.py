"""The persistent records of the sync engine: synced folders, working copies, and the requests made for them.

The per-file index is stored separately. Records are saved as MessagePack by field name, so a new field needs a
default, and renaming a field changes the home's format.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from cluster.api import types as t
from trimaran.errors import ErrorDocument
from trimaran.reports import SyncMode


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


class Selection(Struct, frozen=True):
    """The wanted files of a folder, as `.gitignore` patterns. Without patterns, all files are wanted."""

    only: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    has_name: bool = False  # The patterns match paths that start with the share's name, as in sync.

    @property
    def has_patterns(self) -> bool:
        return bool(self.only or self.exclude)


class PathIssue(Struct, frozen=True):
    """Why one path is not received or not published. The other paths of its share are not affected.

    `code` is "unsafe-path", "name-clash", "unwritable", "keeps-changing", "not-shareable", "secrets" or "unreadable".
    """

    code: str
    message: str


class FolderConfig(Struct, frozen=True, kw_only=True):
    """A synced folder, as `sync add` configured it. Patterns use `.gitignore` syntax, and a limit of 0 is unlimited."""

    group: GroupKey
    path: str
    mode: SyncMode
    # The share whose working copy is `path`. If it is empty, `path` contains a working copy of every share.
    name: str = ""
    # Identifies the file system of a single share's directory, so that an unmounted disk is recognized.
    file_system: str = ""
    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    max_size_bytes: int = 0  # Larger shares are skipped.
    quota_bytes: int = 0  # The quota for the group's files in the folder, including their trash.
    since_revision: int = 0  # Versions that were published up to this revision are skipped.
    command: str = ""  # The hook: a shell command that runs after each version.
    check: str = ""  # A shell command that must accept each version before a mirror switches to it.
    allow_secrets: tuple[str, ...] = ()  # Paths that may be published although they look like secrets.
    allow_unsafe: tuple[str, ...] = ()  # Unsafe paths, such as `.vscode`, that may be received.
    allow_mass_deletion: bool = False
    dereference: bool = False
    busy_timeout_seconds: float = 60.0  # A path that keeps changing for this long stops blocking hooks.

    @property
    def publishes(self) -> bool:
        return self.mode in ("two-way", "send-only")

    @property
    def receives(self) -> bool:
        return self.mode != "send-only"

    @property
    def selection(self) -> Selection:
        if not self.include and not self.exclude:
            return Selection()
        return Selection(self.include, self.exclude, has_name=not self.name)


class GetRequest(Struct, frozen=True, kw_only=True, tag=True):
    """An unfinished `get`."""

    version: t.FileView  # Unless it is pinned, a newer head takes its place.
    is_pinned: bool = False
    replace: bool = False
    selection: Selection = Selection()
    umask: int | None = None  # The umask of the command, or None for the daemon's.
    # Unless this is None, overwriting a local change or creating an unsafe path needs this consent token.
    consent: str | None = None


class ShareRequest(Struct, frozen=True, kw_only=True, tag=True):
    """An unfinished `share`. The group gets what is on disk when the request runs."""

    replace: bool = False
    force: bool = False
    allow_mass_deletion: bool = False
    message: str = ""
    exclude: tuple[str, ...] = ()
    allow_secrets: tuple[str, ...] = ()
    dereference: bool | None = None  # None keeps the saved choice.
    is_spooled: bool = False  # The file holds the input of `share -`, and is renamed once it is published.
    # Set for a request that was queued without a tracker: the head that the user meant to replace, or 0 for none.
    seen_version_id: int | None = None
    size_bytes: int = 0  # Of a queued request.
    # Why a queued request was rejected. It stays listed until it is replaced.
    error: ErrorDocument | None = None

    @property
    def is_queued(self) -> bool:
        return self.seen_version_id is not None


class Choices(Struct, frozen=True, kw_only=True):
    """The options of `share` that the later versions from a working copy inherit."""

    exclude: tuple[str, ...] = ()
    allow_secrets: tuple[str, ...] = ()
    dereference: bool = False


class PendingPublish(Struct, frozen=True, kw_only=True):
    """A version that was sent to the trackers, whose response is not recorded yet.

    It is saved before it is sent. Otherwise a lost response would make this device conflict with its own version.
    """

    parent_id: int  # 0 for the first version of a share.
    manifest_id: str
    # The manifest that the local changes were applied to. Empty if the version is the whole working copy.
    parent_manifest_id: str = ""
    message: str = ""
    is_automatic: bool = False
    recovered: t.FileView | None = None  # The working copy's `lost_base`, if the version includes all of it.


class WorkingCopy(Struct, kw_only=True, eq=False):
    """One share at one local path. Its rows in the index are the base of each path for three-way merges."""

    id: int
    user: str  # From `record_owner_name`. Never compare this with a user name from the trackers.
    group: GroupKey
    name: str  # The share's last known name.
    path: str
    share_id: int = 0  # The trackers' `file_id`. 0 until the working copy is first published.
    era: int = 0  # The latest era in which the trackers listed the share.
    # The share was deleted in that era, as opposed to lost in a restore of the trackers.
    is_removed: bool = False
    base: t.FileView | None = None  # The newest version that has been merged, completely or in part.
    # The former base that was lost in a restore of the trackers. All of its changes are on disk, to be published again.
    lost_base: t.FileView | None = None
    is_complete: bool = False  # Every selected path, except those in `issues`, has its row from `base`.
    selection: Selection = Selection()  # The part of `base` that was downloaded.
    issues: dict[str, PathIssue] = {}  # The paths that the last update skipped.
    # The `name` of the single-share folder that it belongs to. Other working copies can have the same path.
    synced_as: str = ""
    is_restricted: bool = False  # If the trackers have lost its share, it is created again with one editor.
    is_source: bool = False  # The user shared the files from this path.
    # It was shared under another name, so it is not part of a synced group folder.
    has_own_name: bool = False
    # The user renamed it in a two-way folder, and the share has yet to follow.
    is_renamed_locally: bool = False
    is_pinned: bool = False  # The user asked for `base` by number, and wants no newer version here.
    is_paused: bool = False
    deleted_at: float | None = None  # The Unix time at which it was found deleted. None while it exists.
    is_dismissed: bool = False  # The user cancelled its first automatic download.
    choices: Choices | None = None  # None until it is shared by hand.
    request: GetRequest | ShareRequest | None = None
    pending: PendingPublish | None = None
    # The name of the hidden staging folder next to the working copy. It is saved before the folder is created.
    staging: str = ""
    # Identifies the staging folder's file system, so that an unmounted disk is not mistaken for a deletion.
    file_system: str = ""
    done_bytes: int = 0  # The progress of an unfinished download when it last stopped.
    hook_mark: str = ""  # Identifies the command and the content for which the hook last succeeded.
    hook_output: frozenset[str] = frozenset()  # The paths that the hook created or changed.

    @property
    def folder(self) -> Path:
        """The parent folder. The paths of the working copy's files are relative to it, so they start with `top`."""
        return Path(self.path).parent

    @property
    def top(self) -> str:
        """The last component of `path`."""
        return self.path.rpartition("/")[2]

    @property
    def output(self) -> Path:
        """The output path with which `get` updates this working copy."""
        return (
            Path(self.path)
            if self.top != self.name and (self.has_own_name or self.is_source)
            else self.folder
        )

    @property
    def is_whole(self) -> bool:
        """Whether every path of `base` was merged."""
        return self.is_complete and not self.selection.has_patterns and not self.issues
