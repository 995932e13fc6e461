"""The saved record of what a working copy keeps on this device. `peer.sync.privacy` has the rules.

A record outlives its working copy, so that neither `sync remove` nor `unshare` answers a question. Its paths are
relative to the share.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from peer.home.records import PathIssue, WorkingCopy

# The values of `Hold.code`. The first four wait for an answer, and are also the codes of their issues and questions.
SECRET: Final = "secrets"  # noqa: S105 - a code
EARLIER: Final = "earlier-changes"
GIT_IGNORED: Final = "git-ignored"
GIT_TREE: Final = "git-tree"
IGNORED: Final = "ignored"  # A rule keeps the entry back. It is held if it turns up at another path.
ALLOWED: Final = "allowed"  # The user has agreed to publish this path.
QUESTION_CODES: Final = (SECRET, GIT_TREE, GIT_IGNORED, EARLIER)

EARLIER_CHANGE: Final = PathIssue(
    EARLIER, "it was changed while this folder could not share changes, which waits for an answer"
)

# The lines of a share's ignore files at one time, by the path of each file.
type RuleSet = dict[str, tuple[str, ...]]


class Hold(Struct, frozen=True, omit_defaults=True):
    """Why an entry stays on this device, and how to recognize it under another name."""

    code: str
    reason: str = ""  # For the user.
    tree: str = ""  # With `GIT_IGNORED`, the root of the working tree.
    # "entries" stands for the entries of a directory that match a wildcard, which is the last name of the record's path.
    # The inode is then the directory's.
    kind: Literal["file", "folder", "deleted", "entries"] = "file"
    inode: int = 0
    born_ns: int = (
        0  # The birth time, which tells a reused inode from a rename. It is 0 if the disk has none.
    )
    size_bytes: int = 0
    mtime_ns: int = 0
    contents: tuple[
        bytes, ...
    ] = ()  # The hashes of its latest states. A large file is hashed only on demand.
    is_hashed: bool = False  # The last of `contents` is that of the present state.
    since_ns: int = 0  # The Unix time at which it was first recorded.
    absent_since: float = 0.0  # The Unix time since which it has been gone, or 0.
    # The user has answered "restore". The path stays held until it is replaced, in case a program writes to it.
    is_undone: bool = False
    # The revision of the latest withdrawal of the file's content, or 0. No saved option lets such a file go. With
    # `ALLOWED`, the user has agreed to it since that withdrawal.
    withdrawal: int = 0
    is_borrowed: bool = False  # Another working copy holds the entry, and the hold ends with that one's.

    @property
    def asks(self) -> bool:
        return self.code in QUESTION_CODES

    def allows(self, size_bytes: int, mtime_ns: int) -> bool:
        """Whether the user has agreed to a file in this state. Other content may be a copy of another held file."""
        return (self.code, self.size_bytes, self.mtime_ns) == (ALLOWED, size_bytes, mtime_ns)

    @property
    def issue(self) -> PathIssue:
        return PathIssue(self.code, self.reason)


class Holds(Struct, frozen=True, kw_only=True):
    """Everything that decides which local entries of one working copy may be published."""

    # The working copy as it was when this was saved.
    copy_id: int = 0
    group: str = ""
    name: str = ""
    path: str = ""
    saved_at: float = 0.0  # Unix time.

    entries: dict[str, Hold] = {}
    rules: RuleSet = {}  # As last seen.
    former_rules: tuple[RuleSet, ...] = ()  # Those that may have ignored more, oldest first.
    # The membership under which the unpublished changes were made, or "" if it is unknown; see `planning.consent`.
    membership: str = ""
    # The inode and mtime of the latest conflict copies of the group's password databases. Unlike other new databases,
    # they are published. A name would prove nothing, because a member can publish any "original".
    database_copies: tuple[tuple[int, int], ...] = ()

    def of(self, copy: WorkingCopy) -> Holds:
        return replace(self, copy_id=copy.id, group=copy.group.name, name=copy.name, path=copy.path)

    def inherited(self) -> Holds:
        """Return what another working copy with the same files starts from. It gets no permission."""
        entries = {path: hold for path, hold in self.entries.items() if hold.code != ALLOWED}
        return Holds(copy_id=self.copy_id, entries=entries, rules=self.rules, former_rules=self.former_rules)
