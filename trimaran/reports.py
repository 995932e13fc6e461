"""What the verbs return. The reports are also the output of `--json`, so their fields keep their names.

Times are text in the form of RFC 3339. Sizes and rates are in bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import Final, Literal

from msgspec import Struct, field

from trimaran.errors import UsageError
from trimaran.hints import command_line
from trimaran.values import RATE_MAX

Role = Literal["owner", "admin", "member", "reader"]
Kind = Literal["file", "folder"]
SyncMode = Literal["receive-only", "mirror", "send-only"]
Act = Literal["kick", "member", "reader", "leave", "delete", "unkeep"]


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
OnNote = Callable[[str], None]  # gets a sentence for people


class WhoReport(Struct, frozen=True, kw_only=True):
    """The result of `whoami`, `login` and `register`."""

    user: str
    peer_id: str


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


class GuestLinkReport(Struct, frozen=True, kw_only=True):
    """A guest link: a URL under which people outside a group can fetch one of its files."""

    link_id: str = field(name="id")
    url: str
    group: str
    name: str
    kind: Kind
    size_bytes: int
    manifest_id: str
    made_by: str
    made_at: str
    expires_at: str
    encrypted: bool  # on the way to the guest
    fetched_bytes: int = 0
    reason: str = ""  # why it cannot be used now
    torrent: str | None = None  # where this file was written
    info_hash: str | None = None  # of its torrent, in hex


class SendReport(Struct, frozen=True, kw_only=True):
    """What `send` serves."""

    link: str
    name: str
    kind: Kind
    manifest_id: str
    size_bytes: int
    files: int
    addresses: tuple[str, ...]
    left_out: int
    kept: tuple[str, ...]  # choices that were taken from the last time, as options of `send`


class TorrentReport(Struct, frozen=True, kw_only=True):
    path: str
    size_bytes: int
    verified: bool
    seconds: float
    received_bytes: int
    info_hash: str


class Meeting(Struct, frozen=True, kw_only=True):
    """Where peers without trackers also look for each other."""

    lan: bool = False  # in the local network; needs the extra `lan`
    dht: bool = False  # in the public BitTorrent DHT
    dht_nodes: Sequence[str] = ()  # HOST:PORT at which to enter it; without any, the usual ones


NO_MEETING: Final = Meeting()


# --- what the trackers know ---------------------------------------------------------------------


class Done(Struct, frozen=True, kw_only=True):
    # Of the trackers' state; None if the change concerns only this peer, and none answers.
    revision: int | None


class InvitesRevoked(Done, frozen=True, kw_only=True):
    invites_revoked: int


class Group(Struct, frozen=True, kw_only=True):
    name: str
    owner: str
    members: int
    role: Role | None  # yours; None if you are no member
    requested: bool = False  # you have asked to join


class Member(Struct, frozen=True, kw_only=True):
    user: str
    role: Role
    since: str


class MemberList(Struct, frozen=True, kw_only=True):
    name: str
    owner: str
    role: Role | None  # The caller's role; None for a non-member, who gets empty lists.
    member_count: int
    members: list[Member]
    requests: list[JoinRequest] = []  # Only admins see join requests.
    banned: list[QuarantinedPeer] = []


class Removal(Done, frozen=True, kw_only=True):
    was_member: bool  # False if only a join request was withdrawn or rejected.
    invites_revoked: int = 0  # The number of invites to the group that were revoked.


GroupSettings = dict[str, bool | int | str]


class UnawarePeer(Struct, frozen=True, kw_only=True):
    peer_id: str
    user: str
    running: bool  # as far as the trackers know


class UnawarePeers(Struct, frozen=True, kw_only=True):
    """Peers that may send to a removed member until they reach a tracker, at the longest `until` that time."""

    peers: list[UnawarePeer]
    until: str | None


class JoinRequest(Struct, frozen=True, kw_only=True):
    user: str
    requested_at: str
    role: Literal["member", "reader"]  # the highest role with which the request can be accepted


class LogEntry(Struct, frozen=True, kw_only=True):
    revision: int
    at: str
    actor: str
    action: str  # a code, such as "kick" or "create_key"
    parameters: dict[str, str | int | bool]


class Invite(Struct, frozen=True, kw_only=True):
    """An invite to a group, or for a device, a tracker or an account."""

    id: str
    type: str  # "group", "device", "tracker" or "account"
    link: str | None = None  # the secret text; None in lists, because the trackers store only its hash
    made_by: str
    expires_at: str | None
    uses: int
    used: int
    group: str  # of a group invite
    ask: bool  # Its users only request to join.
    read_only: bool  # Its users become readers.
    user: str  # as whom the invited device signs in
    node: str  # has redeemed a tracker invite, and is not a member of the cluster yet
    makes_accounts: bool | None = (
        None  # whether people without an account can use a group invite; None in lists
    )
    warning: str | None = None  # if other devices cannot use it


class AccessKey(Struct, frozen=True, kw_only=True):
    """A secret with which any number of computers sign in to one group."""

    key: str | None = None  # None in lists: the trackers know only the hash of its secret
    name: str
    group: str
    user: str  # the name under which it acts, as in `shared_by`
    write: bool
    made_by: str
    made_at: str
    expires_at: str | None
    computers: int  # that run with it, or did so within the last hour
    running: int = 0  # of these, now
    is_expired: bool = False
    warning: str | None = None  # if other computers cannot use it

    def __repr__(self) -> str:
        return f"<access key {self.name} to {self.group}>"

    def __rich_repr__(self) -> list[tuple[str, str]]:
        return [("name", self.name), ("group", self.group)]


class CopyCount(Struct, frozen=True, kw_only=True):
    """The computers that have all of a version."""

    all: int  # also those that are off
    online: int
    kept: int  # by keepers
    wanted: int  # keepers that should hold it
    at_risk: bool  # fewer than two of them have been heard of within a day


class Computer(Struct, frozen=True, kw_only=True):
    peer_id: str
    user: str
    computer: str  # its name
    machine: str  # an id that all peers on one computer share
    off_since: str | None


class Holder(Computer, frozen=True, kw_only=True):
    """A peer that has all of a version."""

    counts: bool  # False after a day offline, and while the device is locked out or banned.
    kept: bool  # by a keeper that counts


class Keeper(Computer, frozen=True, kw_only=True):
    accepted: bool
    counts: bool  # False while it waits for an admin, is silent for a day, locked out, or in quarantine
    full: bool
    files: int  # that it has claimed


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


class Consequences(Struct, frozen=True, kw_only=True):
    """What an act would end. Of another member's last copies, some may be missing: the trackers count by computer."""

    links: int = 0  # with which people enter a group
    keys: list[AccessKey] = []
    keepers: list[str] = []  # USER/COMPUTER
    last_copies: list[str] = []  # sentences for people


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


class OwnPeer(Struct, frozen=True, kw_only=True):
    peer_id: str
    since: str
    running: bool
    current: bool  # it is the peer of this home
    addresses: list[str]
    name: str | None = None  # of its computer; None if it signed in without one
    copy_of: str | None = None  # the id of the peer from whose home this one's was copied
    added_by: str | None = None  # the id of the peer whose link added it, or added `added_through`
    added_through: str | None = None  # the name of a removed computer from which it came


class AfterRemoval(Struct, frozen=True, kw_only=True):
    unaware: UnawarePeers  # of all your groups
    trackers: dict[
        str, str
    ]  # the URLs of the trackers in your other homes, by id; it may have had one of them


class Tracker(Struct, frozen=True, kw_only=True):
    id: str
    address: str
    role: str
    reachable: bool
    applied: int  # entries of the log
    committed: int


class Trackers(Struct, frozen=True, kw_only=True):
    quorum: bool  # most of them answer, so changes are possible
    leader: str | None
    version: str
    nodes: list[Tracker]


# --- this machine -------------------------------------------------------------------------------


class SavedAccount(Struct, frozen=True, kw_only=True):
    user: str | None  # who is signed in
    keeps_password: bool  # `start` or `join` chose the password, and the user does not know it


class TrackerCount(Struct, frozen=True, kw_only=True):
    answering: int
    all: int


class WaitingRequest(Struct, frozen=True, kw_only=True):
    """A request to join a group of which you are an admin."""

    group: str
    user: str
    role: Literal["member", "reader"]


class Status(Struct, frozen=True, kw_only=True):
    """`pid`, `since` and `page` are None while the daemon is not serving; `groups` and `trackers` while no tracker answers."""

    user: str
    signed_in: bool  # False: the session has ended
    peer_id: str
    computer: str | None = None  # the name in `devices.list`; None while no tracker answers
    copied_home: str | None = None  # in words, if this home is a copy or has copies
    pid: int | None
    since: str | None
    listen: str | None
    page: str | None
    groups: list[str] | None
    reachable: bool | None  # by other peers, directly or by relay; None while that is not known
    reachability: str  # the same in words
    trackers: TrackerCount | None
    trackers_health: str  # in words: what works, and what another failure would do
    requests: list[WaitingRequest]
    safety: list[Safety] = []  # of your first 50 groups in which you are neither a reader nor a key
    key_warnings: list[str] = []  # in words: the access keys that expire soon, or have expired
    tracker_reached_at: str | None = None  # when another member last reached the tracker of this home
    own_tracker: str = ""  # the same in words, and what keeps members from it
    followed: list[FollowReport] = []  # with failed commands, and what is held back


class StartReport(Struct, frozen=True, kw_only=True):
    user: str
    peer_id: str
    pid: int  # of the daemon
    listen: str  # HOST:PORT
    started: bool  # False if the daemon had been started already.
    has_tracker: bool
    outside_url: str | None  # at which the router forwards to that tracker
    login_file: str | None = None  # with `at_login`: the service that starts the peer


class NewTracker(Struct, frozen=True, kw_only=True):
    tracker: str  # its id
    address: str
    raft: str  # HOST:PORT at which the other trackers must reach it
    admitted: bool
    health: str


class JoinReport(Struct, frozen=True, kw_only=True):
    """After a link to a group: what it has.

    After a device link: only `user`, `computer` and `groups`. After a tracker link: those, and `tracker`.
    """

    user: str
    computer: str | None = None
    groups: list[str] = []
    group: str | None = None
    role: Role | None = None
    asked: bool = False  # an admin must accept you first
    members: int | None = None
    files: list[SharedFile] = []
    home: str | None = None  # that calls must name, because the group's name leads to another cluster
    tracker: NewTracker | None = None
