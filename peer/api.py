"""The interface of a peer: `PeerSession`, whose methods the commands call, with its reports, settings, errors and exit
codes.

The command line, the menu and scripts use it; `peer/session/` implements it. The reports are also the output of
`--json`: their field names are the JSON's, and must stay.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum, StrEnum
from pathlib import Path
from typing import Final, Literal, Protocol

from msgspec import Struct, field
from msgspec.structs import asdict, replace


class Exit(IntEnum):
    """Exit codes, as `docs/reference/exit-codes.md` documents them."""

    DONE = 0
    UNEXPECTED = 1
    USAGE = 2
    NOT_FOUND = 3
    DENIED = 4
    CONFLICT = 5
    CLUSTER_UNAVAILABLE = 6
    UNFINISHED = 7
    INTEGRITY = 8
    NO_SPACE = 9
    INTERRUPTED = 130


class TrimaranError(Exception):
    """An error that the user can act on. Commands print it.

    `message` says what happened, `outcome` whether the command may have taken effect, and `hint` what to do next.
    `details` are further lines, for example the names of all files that the error is about.
    """

    def __init__(
        self,
        message: str,
        *,
        exit_code: Exit,
        code: str,
        outcome: Literal["definite", "indefinite"] = "definite",
        hint: str = "",
        details: tuple[str, ...] = (),
    ) -> None:
        super().__init__(message)
        self.message = message
        self.exit_code = exit_code
        self.code = code
        self.outcome = outcome
        self.hint = hint
        self.details = details


class State(StrEnum):
    """The state of a share or download. `ps` prints [D] while it runs, [C] when it is complete, or else the state."""

    HASHING = "hashing"
    QUEUED = "queued"
    DOWNLOADING = "downloading"
    WAITING = "waiting"  # for what, the row's `reason` says
    PAUSED = "paused"
    VERIFYING = "verifying"
    COMPLETE = "complete"  # and shared, while the peer runs
    CHANGED = "changed"  # the file changed on the disk, and is not shared any more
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


class SourceReport(Struct, frozen=True, kw_only=True):
    """What one other peer has sent for a download."""

    peer_id: str
    bytes: int
    pieces: int
    user: str = ""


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
    kept_path: str | None = None  # what was at `path` before, if it was replaced and is kept
    # It was at `path` already and did not come from the group, so it is not offered.
    is_own_copy: bool = False


class FolderFile(Struct, frozen=True, kw_only=True):
    """A file of a shared folder. `path` is relative to the folder."""

    path: str
    size_bytes: int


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
    reason: str = ""
    uploaded_bytes: int = 0
    upload_bytes_per_second: int = 0
    # Whether other peers can reach this peer, in words; the same in all rows. "" while that is not known.
    reachability: str = ""
    # Of an unfinished download: a digit for each part of the file, from 0 (nothing of it is complete) to 9 (all of it).
    piece_map: str = ""
    has_new_version: bool = False  # in the group, and not on this peer
    is_removed: bool = False  # from its group; a file that has its name now is no version of it


class StatusReport(Struct, frozen=True, kw_only=True):
    """Where a peer accepts connections, and whether other peers reach it. Only `peer_id` is set while it does not run."""

    peer_id: str
    listen: str = ""
    reachable: bool | None = None  # directly or by relay; None while that is not known
    reachability: str = ""  # the same in words, with the reason


class Progress(Struct, frozen=True, kw_only=True):
    """Reported a few times a second during long work."""

    group: str
    name: str
    state: State
    done_bytes: int
    size_bytes: int
    rate_bytes_per_second: float
    seconds_left: float | None
    peers: int
    sources: list[SourceReport]
    message: str = ""
    arriving_bytes: int = 0  # received of pieces that are not complete yet


OnProgress = Callable[[Progress], None]


def ignore_progress(progress: Progress) -> None:
    """An `OnProgress` for callers that show none."""


class WhoReport(Struct, frozen=True, kw_only=True):
    """The result of `whoami`, `login` and `register`."""

    user: str
    peer_id: str


RATE_MAX: Final = 1 << 40  # bytes per second


class Limits(Struct, frozen=True, kw_only=True):
    """Rate limits; 0 is unlimited. They are saved in the home: fields keep their names, and new ones need a default."""

    up_bytes_per_second: int = 0
    down_bytes_per_second: int = 0

    def check(self) -> None:
        """Raise TrimaranError for a rate that is out of range."""
        for value in (self.up_bytes_per_second, self.down_bytes_per_second):
            if not 0 <= value <= RATE_MAX:
                raise TrimaranError(
                    f"A rate of {value} bytes per second is out of range.",
                    exit_code=Exit.USAGE,
                    code="usage",
                    hint="Take 0 to 1024G.",
                )


class LimitsChange(Struct, frozen=True, kw_only=True):
    """New limits; None leaves a limit as it is."""

    up_bytes_per_second: int | None = None
    down_bytes_per_second: int | None = None

    def apply_to(self, limits: Limits) -> Limits:
        """Return the changed limits. Raises TrimaranError for a rate that is out of range."""
        changed = replace(
            limits, **{name: value for name, value in asdict(self).items() if value is not None}
        )
        changed.check()
        return changed


class FollowOptions(Struct, frozen=True, kw_only=True):
    """Which files of a followed group arrive by themselves. Patterns are those of `.gitignore`; 0 is unlimited.

    Saved in the home: fields keep their names, and new ones need a default."""

    only: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    max_size_bytes: int = 0  # of a file
    room_bytes: int = 0  # for all files of the group, with their old versions
    keep_versions: int = 1  # old versions of each file that stay after their 30 days
    from_now: bool = False  # only what is shared after the command


class HeldBack(Struct, frozen=True, kw_only=True):
    """A file of a followed group that does not arrive."""

    name: str
    why: str


class FollowReport(Struct, frozen=True, kw_only=True):
    """A followed group: how many of its files are here and coming, and which are held back."""

    group: str
    folder: str
    only: tuple[str, ...]
    exclude: tuple[str, ...]
    max_size_bytes: int
    room_bytes: int
    keep_versions: int
    here: int = 0
    coming: int = 0
    held_back: list[HeldBack] = []
    old_versions: int = 0
    old_versions_bytes: int = 0
    reason: str = ""  # why nothing arrives now


class GuestLinkReport(Struct, frozen=True, kw_only=True):
    """A guest link: a URL under which people outside a group can fetch one of its files."""

    link_id: str = field(name="id")
    url: str
    group: str
    name: str
    kind: Literal["file", "folder"]
    size_bytes: int
    manifest_id: str
    made_by: str
    made_at: str
    expires_at: str
    encrypted: bool  # on the way to the guest
    fetched_bytes: int = 0
    reason: str = ""  # why it cannot be used now
    torrent: str | None = None  # where this file was written
    metalink: str | None = None
    info_hash: str | None = None  # of its torrent, in hex


class GuestAddress(Struct, frozen=True, kw_only=True):
    """Where guest links are served. Saved in the home: fields keep their names, and new ones need a default."""

    listen: str = ""  # HOST:PORT; "": all addresses, and any port, which then stays the same
    url: str = ""  # the first part of each link; "": this machine's own address
    certificate: str = ""  # path of a PEM file; "": without encryption
    key: str = ""


class PeerSettings(Struct, frozen=True, kw_only=True):
    """The settings with which a session is opened. The command line takes each from its options, else from the
    environment, else from the settings file, else a default."""

    home: Path
    trackers: tuple[str, ...]  # URLs
    ca: Path | None = None
    insecure: bool = False
    listen: str = "0.0.0.0:0"
    # URLs under which other peers reach this one. Empty: the local addresses from which this machine reaches the
    # trackers.
    advertise: tuple[str, ...] = ()
    up_bytes_per_second: int = 0
    down_bytes_per_second: int = 0
    memory_bytes: int = 128 << 20
    algorithm: Literal["sha256", "blake3"] = "sha256"
    map_port: bool = False  # ask the router to forward a port to this peer
    # Called when the requests to join any group of the user may have changed.
    on_join_requests: Callable[[], None] = lambda: None
    # Returns what `status` says of the home's own tracker.
    tracker_report: Callable[[], str] = lambda: ""
    guests: GuestAddress | None = None  # None: as at the last start


class PeerSession(Protocol):
    """The peer of one home. `peer.session.local.open_session(settings)` returns a session.

    All methods raise `TrimaranError`. Cancelling a call interrupts its work; finished parts of the work stay. If
    another process runs the peer, calls go to that process through a socket (`peer/session/verbs.py`). Therefore
    parameters and results must be paths, or types that msgspec can convert.
    """

    is_remote: bool  # whether another process runs the peer
    # Whether the process that runs the peer is `trimaran peer run`. Any other command ends when its own work is done.
    is_peer_run: bool

    async def close(self) -> None: ...

    # Accounts. These methods use only the trackers and the home; they start no peer.
    async def register(self, user: str, password: str, invitation: str = "") -> WhoReport: ...
    async def login(self, user: str, password: str) -> WhoReport: ...
    async def logout(self) -> int:
        """Sign out. Return the trackers' revision after the change, as all methods do that return an `int`."""

    async def whoami(self) -> WhoReport: ...
    async def change_password(self, password: str, new_password: str) -> int: ...

    # Sharing.
    async def share(
        self,
        path: Path,
        group: str,
        name: str | None,
        *,
        replace: bool,
        algorithm: str | None,
        exclude: tuple[str, ...] = (),
        takes_secrets: bool | None = None,
        watch: bool | None = None,
        on_progress: OnProgress,
    ) -> ShareReport:
        """Hash a file or folder, and publish it in a group. The peer offers it to the group while it runs.

        Files of a folder that match a pattern of `exclude` (as in `.gitignore`) are left out. Files that look secret are
        refused, unless `takes_secrets`. With `watch`, the peer shares the folder again when it has changed.

        A new version keeps the choices of the earlier one: None leaves a choice as it is, and `exclude` adds patterns.
        """

    async def unshare(self, group: str, name: str) -> int: ...
    async def forget_group(self, group: str) -> int:
        """Remove the shares, downloads and following of a group that was deleted, or that the user is no member of any
        more. Complete files stay. Return how many were removed."""

    # Downloads.
    async def get(
        self,
        group: str,
        name: str,
        target_folder: Path,
        *,
        down_bytes_per_second: int,
        checksum: bool,
        replace: bool = False,
        umask: int | None = None,
        only: tuple[str, ...] = (),
        on_progress: OnProgress,
    ) -> GetReport:
        """Download a file into `target_folder`, and return when it is complete. From then on the peer also offers it.

        With `only`, take just the files of a folder that match these patterns (as in `.gitignore`). They are not offered;
        a later download of the whole folder completes it.

        With `replace`, the file replaces what is at its path. That is kept beside it, unless all of its bytes are those
        of an earlier version. `umask` decides who may read the files; None: the one of this process. With `checksum`,
        the report has the SHA-256 of a single file.
        """

    async def list_folder(self, group: str, name: str) -> list[FolderFile]:
        """List the files of a shared folder."""

    async def pause(self, group: str, name: str) -> None: ...
    async def resume(self, group: str, name: str) -> None: ...
    async def cancel(self, group: str, name: str) -> None: ...
    async def verify(self, group: str, name: str, on_progress: OnProgress) -> PsRow: ...
    async def ps(self) -> list[PsRow]: ...
    async def status(self) -> StatusReport: ...
    async def limits(self, change: LimitsChange | None) -> Limits: ...

    # Groups whose files arrive by themselves, while `serve_forever` runs.
    async def follow(self, group: str, folder: Path, options: FollowOptions) -> FollowReport:
        """Download what is shared in a group, and new versions of it, into `folder` from now on.

        Nothing that the user changed is replaced, and nothing that the user deleted comes back. Following a group again
        changes its options.
        """

    async def unfollow(self, group: str) -> None:
        """Stop following a group. The files stay."""

    async def followed(self) -> list[FollowReport]: ...

    # Guest links. The peer answers them while it runs.
    async def make_guest_link(
        self,
        group: str,
        name: str,
        valid_seconds: int,
        *,
        torrent: Path | None = None,
        metalink: Path | None = None,
        seed: bool = False,
        on_progress: OnProgress = ignore_progress,
    ) -> GuestLinkReport:
        """Make a URL under which people outside the group can fetch a file that this peer shares.

        `torrent` and `metalink` are new files, in which the link is described for download programs. With `seed`, the peer
        also serves the torrent by BitTorrent's own protocol.
        """

    async def guest_links(self) -> list[GuestLinkReport]: ...
    async def end_guest_link(self, link: str) -> GuestLinkReport:
        """End a link, given by its id or URL, and all transfers that use it."""

    # The page.
    async def open_page(self) -> str:
        """Serve the page of this peer while it runs. Return the page's address, which lets one browser in, once."""

    async def serve_forever(
        self, on_ready: Callable[[], None] | None = None, *, is_peer_run: bool = False
    ) -> None:
        """Offer all shares, continue unfinished downloads, and answer the calls of other processes, until cancelled.

        Calls `on_ready` when the peer runs and `listen_address` is known. Only `trimaran peer run` sets `is_peer_run`.
        If another process runs the peer, this waits until that process ends; but if that is `trimaran peer run`, this
        returns at once.
        """

    @property
    def listen_address(self) -> str:
        """The host and port where this process accepts connections from other peers; "" if it does not run the peer."""
