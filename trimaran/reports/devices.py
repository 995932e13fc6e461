"""The user's account and devices, and the status of this device."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from .common import Role
from .files import (
    SharedFile,
)
from .groups import (
    UnawarePeers,
)
from .replicas import Safety
from .sync import FollowReport


class WhoReport(Struct, frozen=True, kw_only=True):
    """The result of `whoami`, `login` and `register`."""

    user: str
    peer_id: str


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
