"""The rows of the local content index, for working copies and for the trash, and the locations that it returns.

`Index` reads and writes rows by position, so `Row` and `TrashRow` follow the column order of the schema in `StateDatabase`.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from enum import IntEnum, StrEnum
from typing import Final

from msgspec import Struct, field

from peer.home.records import GroupKey
from trimaran.system.entries import DirEntryRef

# A row's `content` is a 32-byte file hash, `FOLDER`, or an encoded link target.
FOLDER: Final = b"folder"
_LINK_PREFIX: Final = b"link to "
# Padding makes a link's content longer than a hash, so it cannot equal a file's.
_LINK_PADDING: Final = bytes(32)

# The subfolder of a staging folder in which a whole working copy is assembled, so that it appears atomically.
NEW_TREE: Final = "tree"
BLOCK_BYTES: Final = 4096  # The assumed block size, and the minimum disk usage of an entry.


def link_content(target: str) -> bytes:
    """Encode a symlink's target as the `content` of a row."""
    return _LINK_PREFIX + os.fsencode(target) + _LINK_PADDING


def link_target(content: bytes) -> str | None:
    """Return the symlink target encoded in `content`, or None if it is not a link."""
    if len(content) <= len(_LINK_PADDING):
        return None
    return os.fsdecode(content[len(_LINK_PREFIX) : -len(_LINK_PADDING)])


def is_file(content: bytes) -> bool:
    """Whether `content` is a file hash, as opposed to a folder or link."""
    return len(content) == len(_LINK_PADDING)


def disk_bytes(size_bytes: int) -> int:
    """Estimate the disk usage of a file of this size."""
    return (size_bytes // BLOCK_BYTES + 1) * BLOCK_BYTES


class Signature(Struct, frozen=True, array_like=True, gc=False):
    """The stat fingerprint of a file. If the fingerprint changes, the file is hashed again."""

    size_bytes: int
    mtime_ns: int
    inode: int

    @classmethod
    def from_stat(cls, status: os.stat_result) -> Signature:
        # SQLite integers are signed, and manifests have no dates before 1970.
        limit = (1 << 63) - 1
        return cls(status.st_size, min(max(status.st_mtime_ns, 0), limit), status.st_ino & limit)

    @classmethod
    def at(cls, entry: DirEntryRef) -> Signature:
        """Return the signature of a directory entry, without following a symlink. Raises OSError."""
        return cls.from_stat(entry.status())


class FileStatus(IntEnum):
    """The state of a file on disk, compared with its row.

    The SQL queries use these numbers literally: `status>0` is changed or missing, and `status<2` is on disk.
    """

    UNCHANGED = 0
    CHANGED = 1  # Modified locally. Chunks that still match their hashes are served.
    MISSING = 2


class ContentScope(IntEnum):
    """Whether content belongs to the group. Only `GROUP` content is served or reused.

    The SQL queries use these numbers literally. `scope>0` selects what came from the group, so that updates
    never turn `LOCAL` content into content that is served.
    """

    LOCAL = 0  # Private to this device, such as a pre-existing file that happens to have the same hash.
    GROUP = 1
    WITHDRAWN = 2  # Its version has left the share's history, or it was purged. See `Offers`.


class TreeEntry(Struct, frozen=True, gc=False):
    """A file, link or folder in the index, in a version or on disk."""

    content: bytes

    @property
    def is_file(self) -> bool:
        return is_file(self.content)

    @property
    def is_folder(self) -> bool:
        return self.content == FOLDER

    @property
    def link_target(self) -> str | None:
        return link_target(self.content)


class Row(TreeEntry, frozen=True, array_like=True, gc=False):
    """The index entry for a file, link or folder of a working copy."""

    signature: Signature
    executable: bool = False
    status: FileStatus = FileStatus.UNCHANGED
    scope: ContentScope = ContentScope.GROUP
    # The inode change time at which the file had this content. It reveals an edit that restores the modification time.
    # 0 means that none was recorded, and matches every file. -1 matches no file, so the file is hashed again.
    ctime_ns: int = 0
    # The file was published through a symlink, with `--dereference`. Only such a row is read through symlinks.
    is_dereferenced: bool = False
    is_published: bool = False  # The entry was shared from this device, and not downloaded.

    def matches_ctime(self, ctime_ns: int) -> bool:
        return self.ctime_ns in (0, ctime_ns)


type RowChanges = dict[str, Row | None]  # By path. None deletes the row.


class TrashReason(StrEnum):
    REPLACED = "replaced"  # A newer version overwrote it.
    DROPPED = "dropped"  # A newer version has no file at its path.
    SHARED = "shared"  # It was shared from this device, so this may be the only copy.
    CHANGED = "changed"  # It was modified or created locally.
    SNAPSHOT = "snapshot"  # It is a hidden copy of a published file, which keeps its version available.


type FileKey = tuple[str, int, str]  # The group, the share id and the path.


class TrashRow(Struct, frozen=True, kw_only=True):
    """The index entry for a trashed file, link or folder. The field order matches the columns of `trash`."""

    stored: str  # The location, relative to the trash folder.
    group_key: str
    share_id: int
    name: str  # The share's name at that time.
    folder: str  # The parent folder of the working copy.
    path: str  # The original path, relative to `folder`.
    reason: TrashReason = TrashReason.CHANGED
    version: int = 0  # The working copy's version before the update. For a snapshot, 0 until it is published.
    trashed_at: float = field(default_factory=time.time)  # Unix time.
    content: bytes = b""  # The file hash, unless it is a local change.
    size_bytes: int
    mtime_ns: int
    inode: int
    scope: ContentScope = ContentScope.LOCAL
    is_inside: bool = False  # The trash is inside the working copy, and not in `folder`.
    is_retained: bool = True  # A version that the trackers list, or can restore, may need the content.
    is_chunked: bool = False  # The content is in the history store, and not in the trash folder.
    mode: int = 0o600  # The permissions that an absorbed file had.
    is_spare: bool = False  # It is a snapshot of a received file, and only serves as the base of a delta.

    @property
    def group(self) -> GroupKey:
        name, _, group_id = self.group_key.rpartition("/")
        return GroupKey(name, int(group_id))

    @property
    def file_key(self) -> FileKey:
        """What the versions of one file have in common."""
        return self.group_key, self.share_id, self.path

    @property
    def is_snapshot(self) -> bool:
        return self.reason is TrashReason.SNAPSHOT

    @property
    def signature(self) -> Signature:
        return Signature(self.size_bytes, self.mtime_ns, self.inode)

    @property
    def used_bytes(self) -> int:
        """The estimated disk usage in the trash, including the wrapper directories that keep a link at its depth."""
        return 0 if self.is_chunked else disk_bytes(self.size_bytes) + BLOCK_BYTES * self.stored.count("/")


class ContentLocation(Struct, frozen=True, gc=False):
    """A candidate location of a file: a path in a working copy, or an absolute path if `copy_id` is None."""

    copy_id: int | None
    path: str
    status: FileStatus
    size_bytes: int | None  # The size of the original content, or None if that is unknown.
    is_dereferenced: bool = False  # See `Row`.
    # Set for a trash entry, whose content may have moved to this group's chunks in the history store.
    history_group: GroupKey | None = None
    share_id: int = 0  # The share whose withdrawals apply to it. 0 stands for any share of the group.


type LocationsByHash = Mapping[bytes, list[ContentLocation]]
