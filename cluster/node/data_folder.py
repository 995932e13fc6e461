"""The files in a node's data folder, and which cluster they belong to.

The other modules of this folder get the paths of the files from `DataFolder`.

node.toml       the settings            ca.pem           the cluster's CA, for users
cluster.json    the format, cluster id  ca/ca.key        its key: this node may invite and renew
                and first members       tls/             this node's certificates and keys
begun           this node has run       operator/        an operator's certificate and key
trackers.txt    the URLs of all members, for operators while this node does not run
lock            locked while it runs    owner.json       the user, if this is a home's tracker
raft/           log and snapshots       signing/         keys that sign sessions and tokens
outside.txt     the URL at which the router forwards to a home's tracker; empty if it was asked and does not
reached         empty; its time is when a member last reached a home's tracker
computer.txt    the id of the computer on which a home's tracker last started
new-computer    it came from another computer, and no member has reached it here yet
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from cluster.consensus import NodeInfo
from cluster.node.errors import ConfigError, DataFormatError
from state_machine.commands import ClaimTracker
from trimaran.hints import command_line

# The format of everything in a data directory, including the meaning of the commands in its log. A log of another
# format must never be replayed, because the same commands could produce a different state.
DATA_FORMAT: Final = 3


class DataFolder:
    """The paths in a data folder. Only `outside_url` reads."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.settings = path / "node.toml"
        self.cluster = path / "cluster.json"
        self.has_run_marker = path / "begun"
        self.trackers = path / "trackers.txt"
        self.lock = path / "lock"
        self.raft = path / "raft"
        self.owner = path / "owner.json"
        self.outside = path / "outside.txt"
        self.reached = path / "reached"
        self.computer = path / "computer.txt"
        self.new_computer_marker = path / "new-computer"
        self.ca = path / "ca.pem"
        self.ca_key = path / "ca" / "ca.key"
        self.certificate = path / "tls" / "node.pem"
        self.key = path / "tls" / "node.key"
        self.peer_authority = path / "tls" / "peer-authority.pem"
        self.peer_authority_key = path / "tls" / "peer-authority.key"
        self.operator = path / "operator" / "operator.pem"
        self.operator_key = path / "operator" / "operator.key"

    def outside_url(self) -> str | None:
        """Return the content of `outside.txt`; None if the router was not asked. Raises OSError."""
        try:
            return self.outside.read_text(encoding="utf-8")
        except FileNotFoundError:
            return None


class _FormatHeader(msgspec.Struct):
    """The one field of `cluster.json` that every version can read."""

    format: int = 1


def check_data_format(folder: DataFolder) -> None:
    """Raise `DataFormatError` if the directory has another format. Changes no file.

    A missing or damaged `cluster.json` passes, and is reported by `ClusterIdentity.load`.
    """
    try:
        found = msgspec.json.decode(folder.cluster.read_bytes(), type=_FormatHeader).format
    except (OSError, msgspec.DecodeError):
        return
    if found != DATA_FORMAT:
        raise DataFormatError(
            f"The data directory {folder.path} was written by another version of Trimaran: it has format {found}, "
            f"and this version reads format {DATA_FORMAT}. Nothing was changed."
        )


class ClusterIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `cluster.json`: what a node must know before it can ask another node."""

    format: int = DATA_FORMAT
    cluster_id: str
    members: list[NodeInfo]

    def encode(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self)) + b"\n"

    @classmethod
    def load(cls, folder: DataFolder) -> ClusterIdentity:
        """Read `cluster.json`. Raises `ConfigError` when the folder is no node's data folder, or has another format."""
        check_data_format(folder)
        try:
            return msgspec.json.decode(folder.cluster.read_bytes(), type=cls)
        except OSError as error:
            is_lost = isinstance(error, FileNotFoundError) and folder.has_run_marker.exists()
            advice = (
                "put that file back from a copy, or replace the node"
                if is_lost
                else f"make one with `{command_line('tracker init', data_dir=folder.path)}`"
            )
            raise ConfigError(
                f"{folder.path} is not a node's data folder ({folder.cluster.name}: {error.strerror}); {advice}",
                field="data_dir",
            ) from error
        except msgspec.DecodeError as error:
            raise ConfigError(f"{folder.cluster} is damaged: {error}", field="data_dir") from error


def load_claim(folder: DataFolder) -> ClaimTracker | None:
    """Read `owner.json`; None for a node that runs in no home. Raises `ConfigError`."""
    try:
        return msgspec.json.decode(folder.owner.read_bytes(), type=ClaimTracker)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"{folder.owner} cannot be read: {error}", field="data_dir") from error
