"""Results of downloads and shares, and their progress."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import StrEnum

from msgspec import Struct

from trimaran.errors import UsageError
from trimaran.values import RATE_MAX


class State(StrEnum):
    """The state of a share or download. `ps` prints [D] while it runs, [C] when it is complete, or else the state."""

    HASHING = "hashing"
    QUEUED = "queued"
    DOWNLOADING = "downloading"
    WAITING = "waiting"  # for what, the row's `reason` says
    PAUSED = "paused"
    VERIFYING = "verifying"
    COMPLETE = "complete"  # and shared, while the peer runs
    CHANGED = "changed"  # files changed on the disk; the rest is still shared
    MISSING = "missing"
    FAILED = "failed"


class ShareReport(Struct, frozen=True, kw_only=True):
    """The result of `share`."""

    group: str
    name: str
    manifest_id: str
    size_bytes: int
    pieces: int
    files: int = 1
    left_out: int = 0  # files and folders that were not shared, because a pattern excludes them
    kept: tuple[str, ...] = ()  # choices that were taken from the earlier version, as options of `share`
    warnings: tuple[str, ...] = ()  # sentences for people
    is_group_new: bool = False  # the group did not exist, and was created
    version: int = 0  # its number, from 1
    keepers: int | None = None  # that hold it; only after a wait
    is_waiting: bool = False  # for a tracker; the peer shares it then. It has no manifest and no pieces yet
    saved_at: str = ""  # the path of the file that was made of a stream


class SourceReport(Struct, frozen=True, kw_only=True):
    """What one other peer has sent for a download."""

    peer_id: str
    bytes: int
    pieces: int
    user: str = ""
    computer: str = ""  # its name, if `user` is an access key and a tracker has told it
    address: str = ""  # the first URL at which the peer says that it accepts connections


class Conflict(Struct, frozen=True, kw_only=True):
    """A path that does not have the version's content, and why."""

    path: str
    why: str


class GetReport(Struct, frozen=True, kw_only=True):
    """The result of `get`."""

    path: str
    size_bytes: int
    manifest_id: str
    verified: bool
    seconds: float
    received_bytes: int  # from other peers, since the download was last started
    reused_bytes: int  # received earlier, or copied from other files of this peer
    sources: list[SourceReport]
    sha256: str | None = None  # of a single file, with --checksum
    kept_path: str | None = None  # where the first of `trashed_changes` is now
    # It was at `path` already and did not come from the group, so it is not offered.
    is_own_copy: bool = False
    group: str = ""  # empty for the file of a link
    name: str = ""
    version: int = 0
    trashed: int = 0  # files and links that were replaced or dropped, and are in the trash
    trashed_changes: list[str] = []  # the paths of those that you had changed or made
    outdated_files: int = 0  # in the folder, outside the selection, and of another version
    obeyed: list[str] = []  # up to 10 paths that other programs obey, which it brought into an earlier copy


class GetChoices(Struct, frozen=True, kw_only=True):
    """How to download; `Client.get` explains the fields."""

    only: Sequence[str] = ()
    replace: bool = False
    checksum: bool = False
    down_bytes_per_second: int = 0
    umask: int | None = None  # decides who may read the files; None: that of the peer's process


class PsRow(Struct, frozen=True, kw_only=True):
    """One row of `ps`: a share or an unfinished download."""

    group: str
    name: str
    state: State
    done_bytes: int
    size_bytes: int
    rate_bytes_per_second: float
    peers: int
    manifest_id: str = ""
    path: str = ""
    # As in `Progress`. For a watched directory with unpublished changes: an error's code, or "unpublished".
    # For a share that waits for a tracker: "share-pending". For a failed download or share: an error's code.
    # For a copy that may not be offered: "session-ended" or "quarantined".
    reason_code: str = ""
    reason: str = ""
    uploaded_bytes: int = 0
    upload_bytes_per_second: int = 0
    # Whether other peers can reach this peer, in words; the same in all rows. "" while that is not known.
    reachability: str = ""
    # Of a running download: a digit for each part of the file, from 0 (nothing of it is complete) to 9 (all of it).
    piece_map: str = ""
    version: int = 0
    has_new_version: bool = False  # in the group, and not on this peer
    is_source: bool = False  # it was shared from this path
    is_removed: bool = False  # from its group; a file that has its name now is no version of it
    is_watched: bool = False  # while it `has_new_version`, its changes are not published
    is_group_lost: bool = False  # you are no member of its group any more; `files.forget` removes the row


class Progress(Struct, frozen=True, kw_only=True):
    """Reported a few times a second during long work."""

    group: str
    name: str
    state: State
    done_bytes: int
    size_bytes: int
    rate_bytes_per_second: float = 0.0
    seconds_left: float | None = None
    peers: int = 0
    sources: list[SourceReport] = []
    message: str = ""
    arriving_bytes: int = 0  # received of pieces that are not complete yet
    # Why a download waits: "no-peers", "unreachable", "quarantined", "missing-pieces", "busy", "token-rejected",
    # "token-expired", "wrong-pieces", "queued" or "directory-missing". `message` says it in words.
    reason_code: str = ""


OnProgress = Callable[[Progress], None]


class Limits(Struct, frozen=True, kw_only=True):
    """Rate limits; 0 is unlimited."""

    up_bytes_per_second: int = 0
    down_bytes_per_second: int = 0

    def check(self) -> None:
        """Raise TrimaranError for a rate that is out of range."""
        for value in (self.up_bytes_per_second, self.down_bytes_per_second):
            if not 0 <= value <= RATE_MAX:
                raise UsageError(
                    f"A rate of {value} bytes per second is out of range.",
                    code="usage",
                    hint="Take 0 to 1024G.",
                )
