"""The layout of a node's data folder, its format version, and the cluster identity stored in it.

    .gitignore      keeps the folder out of Git
    node.toml       the configuration
    cluster.json    the data format, cluster id and initial members
    begun           marks that the node has run, so it must never start with an empty log again
    lock            locked while the node runs
    trackers.txt    the URLs of all members, for operator commands while this node is down
    members.json    the members with their keys, which `tracker rejoin` trusts
    old-trackers.txt  after `tracker restore`, the URLs of the old cluster's other nodes
    addresses.json  the address book: the known URLs of the nodes in homes, by key
    raft/           the Raft log and snapshots, and the stamp that tells whether they are a copy
    signing/        the keys that sign tokens
    ca.pem          the cluster's CA certificate, for clients
    ca/ca.key       the CA key, needed to invite nodes and renew certificates
    tls/            this node's certificates and keys
    operator/       an operator's certificate and key
    invite-only     marks that the node must close registration before it first serves
    trimaran-release  the latest release that has used the folder

An embedded tracker (one that the daemon runs inside a user's home) also has:

    owner.json      the user who owns the tracker
    outside.txt     the URL that the owner advertises or the router has mapped; empty if the router provided none
    external        marks that the node has joined under the URL in `outside.txt`, and stays listed under it
    lan-discovery   marks that the node may use multicast DNS
    dht-discovery   marks that the node may announce itself in the BitTorrent DHT
    dht-nodes/      DHT nodes that have responded
    hints.txt       the tracker URLs that the daemon knows, which the node dials while it has no quorum
    reached         the node's first URL at the last request from a member, whose time is the file's mtime
    handover.txt    the signature with which the previous tracker has named this one as its successor
    successor.txt   the key fingerprint of the tracker to which this one has handed over
    removed         marks that a member has told the node of its removal, so the daemon must not start it again
    device.txt      the id of the device on which the tracker last started
    new-device      marks that the folder came from another device, and no member has connected since

"Member" means a Raft node in the first list, and a user in the second. Other modules test for files: `cluster.json`
is written last and so marks a complete folder, and `owner.json` marks an embedded tracker.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from cluster.consensus import NodeInfo
from cluster.node.errors import ConfigError
from cluster.raft.disk import FolderDisk
from cluster.raft.storage.stamp import find_stamps, has_conflict
from state_machine.commands import ClaimTracker
from trimaran.hints import command_line
from trimaran.stored_format import MigrationSteps, StoredFormat
from trimaran.structs import FrozenStruct
from trimaran.system.durable_files import write_durably
from trimaran.system.other_users import require_access


class DataFolder:
    """The paths of the files in a data folder. Only the methods do I/O."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.settings = path / "node.toml"
        self.cluster = path / "cluster.json"
        self.has_run_marker = path / "begun"
        self.trackers = path / "trackers.txt"
        self.members_file = path / "members.json"
        self.old_trackers = path / "old-trackers.txt"
        self.address_book_file = path / "addresses.json"
        self.lock = path / "lock"
        self.raft = path / "raft"
        self.invite_only_marker = path / "invite-only"
        self.owner = path / "owner.json"
        self.external_url_file = path / "outside.txt"
        self.external_marker = path / "external"
        self.last_contact_file = path / "reached"
        self.device = path / "device.txt"
        self.new_device_marker = path / "new-device"
        self.lan_discovery_marker = path / "lan-discovery"
        self.dht_discovery_marker = path / "dht-discovery"
        self.dht_nodes = path / "dht-nodes"
        self.hints_file = path / "hints.txt"
        self.handover_file = path / "handover.txt"
        self.successor_file = path / "successor.txt"
        self.removed_marker = path / "removed"
        self.ca = path / "ca.pem"
        self.ca_key = path / "ca" / "ca.key"
        self.certificate = path / "tls" / "node.pem"
        self.key = path / "tls" / "node.key"
        self.peer_authority = path / "tls" / "peer-authority.pem"
        self.peer_authority_key = path / "tls" / "peer-authority.key"
        self.operator = path / "operator" / "operator.pem"
        self.operator_key = path / "operator" / "operator.key"

    def require_access(self) -> None:
        """Raise `UsageError` if this user cannot use a file that the node needs, because of the file's owner.

        The error of the code that reads the file would suggest that the data is lost or damaged.
        """
        require_access(self.path, (self.path, self.cluster, self.settings, self.ca))
        for directory in (self.key.parent, self.path / "signing"):
            require_access(self.path, _with_entries(directory))
        require_access(self.path, (self.lock, *_with_entries(self.raft)), writes=True)

    def has_conflict(self) -> bool:
        """Return whether the node has stopped permanently, because its log conflicts with the leader's."""
        return has_conflict(path.name for path in self.raft.glob("*"))

    def mark_as_copied(self) -> None:
        """Give the Raft folder another origin, so that the node catches up before it votes. Raises OSError."""
        with suppress(FileNotFoundError):
            (self.raft / FolderDisk.LOCK).touch()

    def can_vote(self) -> bool:
        """Return whether the node had complete data when it last ran."""
        return all(stamp.origin.isdigit() for stamp in find_stamps(path.name for path in self.raft.glob("*")))

    def save_members(self, members: list[NodeInfo]) -> None:
        write_durably(self.members_file, msgspec.json.encode(members))
        write_durably(self.trackers, "".join(f"{member.http}\n" for member in members).encode())

    def members(self) -> list[NodeInfo]:
        """Return the cluster's nodes as last saved, or an empty list."""
        try:
            return msgspec.json.decode(self.members_file.read_bytes(), type=list[NodeInfo])
        except OSError, msgspec.DecodeError:
            return []

    def member_urls(self) -> list[str]:
        """Return the URLs of the cluster's nodes as last saved, or an empty list. Raises OSError."""
        return self.trackers.read_text(encoding="utf-8").split() if self.trackers.exists() else []

    def address_book(self) -> dict[str, list[str]]:
        """Return the saved URLs by key fingerprint. They are only hints, so an unreadable file counts as empty."""
        try:
            return msgspec.json.decode(self.address_book_file.read_bytes(), type=dict[str, list[str]])
        except OSError, msgspec.DecodeError:
            return {}

    def hints(self) -> list[str]:
        """Return the URLs in `hints_file`. Raises OSError."""
        return self.hints_file.read_text(encoding="utf-8").split() if self.hints_file.exists() else []

    def handover(self) -> str:
        """Return the previous tracker's signature, or "" if this node has not taken over. Raises OSError."""
        return self.handover_file.read_text(encoding="utf-8") if self.handover_file.exists() else ""

    def external_url(self) -> str | None:
        """Return the external URL, "" if the router provided none, or None if it was not asked.

        Raises OSError.
        """
        try:
            return self.external_url_file.read_text(encoding="utf-8")
        except FileNotFoundError:
            return None


def _with_entries(directory: Path) -> list[Path]:
    """Return a directory, followed by its entries if it can be listed."""
    try:
        return [directory, *directory.iterdir()]
    except OSError:
        return [directory]


class _FormatHeader(msgspec.Struct):
    """The one field of `cluster.json` that every version can read."""

    format: int = 1  # A file without this field has the first format.


def _read_format_number(path: Path) -> int | None:
    """Return the format in `cluster.json`, or None if that is missing or damaged, which `ClusterIdentity.load` reports."""
    try:
        return msgspec.json.decode(DataFolder(path).cluster.read_bytes(), type=_FormatHeader).format
    except OSError, msgspec.DecodeError:
        return None


def _write_format_number(path: Path, number: int) -> None:
    folder = DataFolder(path)
    write_durably(folder.cluster, replace(ClusterIdentity.load(folder), format=number).encode())


# The format of everything in a data directory, including the meaning of the commands in its log. A log of another
# format must never be replayed, because the same commands could produce a different state.
DATA_FORMAT: Final = StoredFormat(
    description="data directory",
    error_code="data-format",
    oldest=8,
    current=8,
    read_number=_read_format_number,
)
# `node.toml` and `cluster.json` are read before the folder is locked, so no step may change their meaning.
MIGRATION_STEPS: Final[MigrationSteps] = {}


def migrate(folder: DataFolder) -> None:
    """Bring a data folder that this process has locked to the current format. Raises `UsageError` and `OSError`."""
    DATA_FORMAT.migrate(folder.path, MIGRATION_STEPS, _write_format_number)


class ClusterIdentity(FrozenStruct):
    """The content of `cluster.json`: the cluster id, and the initial members that the node contacts."""

    format: int = DATA_FORMAT.current
    cluster_id: str
    members: list[NodeInfo]

    def encode(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self)) + b"\n"

    @classmethod
    def load(cls, folder: DataFolder) -> ClusterIdentity:
        """Read `cluster.json`. Raises `ConfigError` if the folder is not a data folder, and `UsageError` for its format or owner."""
        folder.require_access()
        DATA_FORMAT.check(folder.path)
        try:
            return msgspec.json.decode(folder.cluster.read_bytes(), type=cls)
        except (FileNotFoundError, NotADirectoryError) as error:
            advice = (
                "restore that file from a backup, or replace the node"
                if folder.has_run_marker.exists()
                else f"to add this node to a cluster, run `{command_line('tracker init', join='INVITE', data_dir=folder.path)}`. "
                f"If it has lost its data, first run `{command_line('cluster remove', 'NODE')}` on another node. "
                "Omit --join only to create a new, empty cluster"
            )
            raise ConfigError(
                f"{folder.path} is not a node's data folder ({folder.cluster.name}: {error.strerror}); {advice}",
                field="data_dir",
            ) from error
        except OSError as error:
            raise ConfigError(f"cannot read {folder.cluster}: {error.strerror}", field="data_dir") from error
        except msgspec.DecodeError as error:
            raise ConfigError(f"{folder.cluster} is damaged: {error}", field="data_dir") from error


def load_tracker_owner(folder: DataFolder) -> ClaimTracker | None:
    """Read the owner of an embedded tracker. Return None for a standalone node. Raises `ConfigError`."""
    try:
        return msgspec.json.decode(folder.owner.read_bytes(), type=ClaimTracker)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"{folder.owner} cannot be read: {error}", field="data_dir") from error
