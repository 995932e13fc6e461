"""Result types for the user's account and devices, and for the status of this device.

Field names are public: they appear in `--json` and in the web UI's responses.
"""

from __future__ import annotations

from typing import Literal

from trimaran.structs import FrozenStruct

from .common import Diagnosis, JoinRole, NetworkPath, Role
from .files import (
    SharedFile,
)
from .groups import (
    Controller,
    UnconfirmedPeers,
)
from .replicas import RedundancyStatus
from .sync import SyncFolder


class LoginResult(FrozenStruct):
    """The result of `whoami`, `login` and `register`."""

    user: str
    peer_id: str


class OwnDevice(FrozenStruct):
    """One of the user's devices."""

    peer_id: str
    since: str
    running: bool
    current: bool  # Whether this is the calling device.
    addresses: list[str]
    name: str | None = None  # None if the device logged in without a name.
    copy_of: str | None = None  # The peer id of the device whose home was copied to create this one.
    # The peer id of the device whose invite added this one, or added `added_through`.
    added_by: str | None = None
    added_through: str | None = None  # The name of a removed device that added this one.
    node_ids: list[str] = []  # The trackers whose data the device has. It then has the CA's private key.
    is_removed: bool = False  # The device is listed, to operators, only because it still has that key.
    # The release that the device last ran. None if the trackers have not recorded one.
    version: str | None = None


class LostDevice(FrozenStruct):
    """The result of declaring a device lost."""

    user: str
    device: str
    # The device's trackers. Repeat the call if there are some and the CA was not rotated.
    node_ids: list[str]
    is_ca_rotated: bool
    # The device invite with which the replacement logs in as `user`. None if the device had been removed before, and
    # `user` has another one from which to invite the replacement.
    link: str | None
    expires_at: str | None
    warnings: list[str]  # What is left to do or to check, in whole sentences.


class ResidualAccess(FrozenStruct):
    """The access that a removed device may still have."""

    unconfirmed: UnconfirmedPeers  # The peers in all your groups that have not confirmed the removal.
    # The URLs of the trackers in your other homes, by node id. The removed device may have run one of them.
    trackers: dict[str, str]


class Tracker(FrozenStruct):
    """One node of the tracker cluster."""

    id: str
    address: str
    role: str
    reachable: bool
    applied: int  # The index of the last applied Raft log entry. 0 if it is unknown.
    committed: int


class Trackers(FrozenStruct):
    quorum: bool  # Whether a majority is reachable, so that changes are possible.
    leader: str | None
    term: int  # The Raft term, which increases with every election.
    version: str
    nodes: list[Tracker]


class StoppedTracker(FrozenStruct):
    """A tracker that has left the cluster."""

    tracker: str  # Its node id.
    remaining: list[str]  # The ids of the cluster's nodes.


class TakeOverResult(FrozenStruct):
    tracker: str  # The id of this device's node, which is now the only one.
    addresses: list[str]
    access_keys: list[str]  # As GROUP/ID. Those that were created before the move contain the old address.


class SavedAccount(FrozenStruct):
    user: str | None  # None if nobody is logged in.


class TrackerCount(FrozenStruct):
    answering: int
    all: int


class PendingRequest(FrozenStruct):
    """A request to join a group of which you are an admin."""

    group: str
    user: str
    role: JoinRole


class ConnectedPeer(FrozenStruct):
    """Another device to which this one has a connection now."""

    peer_id: str
    user: str  # Empty if it is unknown.
    path: NetworkPath
    version: str | None = None  # The release that the device runs. None if it has not said so yet.


class NetworkStep(FrozenStruct):
    """The result of one step of `netcheck`."""

    name: str
    is_ok: bool
    detail: str = ""
    hint: str = ""  # A warning, or what to do about a failure, in whole sentences.


class NetworkCheck(FrozenStruct):
    """The steps towards one tracker, up to the first failure, or all routes to one peer."""

    kind: Literal["tracker", "peer"]
    target: str  # A tracker's URL, or USER/PEER_ID with an abbreviated id.
    is_reachable: bool
    steps: list[NetworkStep]
    problems: list[Diagnosis] = []  # As in `Status`. Only the first check of a list has them.


class Status(FrozenStruct):
    """The status of this device.

    `pid`, `since` and `page` (the web UI's URL) are None while the daemon is not serving. `groups` and `trackers` are
    None while no tracker is reachable.
    """

    user: str
    signed_in: bool  # False if the login has ended.
    peer_id: str
    device: str | None = None  # The name in `devices.list`. None while no tracker is reachable.
    copied_home: str | None = None  # A warning if this home is a copy or has been copied.
    pid: int | None
    since: str | None
    listen: str | None
    page: str | None
    groups: list[str] | None
    reachable: bool | None  # True while other peers can connect through the trackers. Otherwise None.
    reachability: str  # A human-readable form of `reachable`.
    peers: list[ConnectedPeer] = []
    # The size of the history store. This and its budget are 0 while nothing is served.
    history_bytes: int = 0
    history_budget_bytes: int = 0
    history_pending_bytes: int = 0  # Published content that is still being copied into the history store.
    history_no_room_bytes: int = 0  # Published content that the budget or the disk has no room for.
    trackers: TrackerCount | None
    trackers_health: str  # Describes the quorum, and the effect of another failure.
    rollback_warning: str | None = (
        None  # Set if the trackers have gone back in time, until that is dealt with.
    )
    requests: list[PendingRequest]
    # Covers your first 50 groups, except where you are a reader or use an access key.
    redundancy: list[RedundancyStatus] = []
    key_warnings: list[str] = []  # Describes access keys that have expired or expire soon.
    tracker_reached_at: str | None = None  # When another member last reached this home's tracker.
    own_tracker: str = ""  # Says that this home runs a tracker, and when members last reached it.
    synced_folders: list[SyncFolder] = []  # The synced folders, with their failed hooks and skipped shares.
    daemon_problems: list[str] = []  # Describes the parts of the daemon that are failing or stalled now.
    version: str = ""  # The release that the daemon runs.
    # The former members of your first 50 groups who still control the cluster.
    former_controllers: list[Controller] = []
    problems: list[Diagnosis] = []  # Those that stop sync come first.


class DaemonTask(FrozenStruct):
    """A long-lived task or a running operation of the daemon."""

    name: str
    problem: str  # Empty unless the task is failing or stalled.
    stack: list[str]  # Where the task waits, as "FILE:LINE FUNCTION", outermost first.


class Diagnostics(FrozenStruct):
    """The daemon's part of a bug report."""

    build: str
    python: str
    is_on_demand: bool  # False for a daemon that runs with `--foreground`.
    overrides: dict[str, str]  # The settings that the daemon got from flags and environment variables.
    tasks: list[DaemonTask]  # At most 200, starting with those that have a problem.


class StartResult(FrozenStruct):
    """The result of `start`."""

    user: str
    peer_id: str
    pid: int  # The daemon's process id.
    listen: str  # HOST:PORT
    started: bool  # False if the daemon had been started already.
    has_tracker: bool  # Whether the daemon runs a tracker. False while the home's tracker is failing.
    outside_url: str | None  # The tracker's external URL, if the router forwards a port to it.
    is_cluster_new: bool = False  # Whether this call has created the tracker.
    login_file: str | None = None  # The service file that `at_login` installed.


class NewTracker(FrozenStruct):
    """The tracker that `join` created for a tracker invite."""

    tracker: str  # The node id.
    address: str
    raft: str  # The HOST:PORT at which the other trackers must reach this node.
    admitted: bool
    health: str


class JoinResult(FrozenStruct):
    """The result of `join`.

    A group invite sets `group` and the fields that describe it. A device invite sets only `user`, `device` and
    `groups`. A tracker invite sets those three and `tracker`.
    """

    user: str
    device: str | None = None
    groups: list[str] = []
    group: str | None = None
    role: Role | None = None
    asked: bool = False  # Whether you only requested to join, so that an admin must accept you.
    members: int | None = None
    files: list[SharedFile] = []
    # The home that later calls must use, if the group's name refers to another cluster.
    home: str | None = None
    tracker: NewTracker | None = None


SpaceKind = Literal["folder", "replica", "history", "trash", "unfinished", "cache", "read-cache", "home"]


class SpaceUse(FrozenStruct):
    """The disk space that one directory takes, without the other listed ones inside it."""

    kind: SpaceKind
    path: str  # "trash" and "unfinished" have many directories, so theirs is `disk`.
    size_bytes: int
    disk: str  # The mount point of its disk.
    disk_bytes: int
    free_bytes: int
    released_bytes: int = 0  # What `free` has just deleted.
