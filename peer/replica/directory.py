"""The on-disk format of a replica.

The directory describes itself, and needs neither the home nor the trackers.

    DIR/NAME                                   the newest stored version, as read-only hard links to objects
    DIR/.trimaran/replica                      the format, the group, and the peer that uses the directory
    DIR/.trimaran/trimaran-release             the latest release that has used the directory
    DIR/.trimaran/shares/ID/index.json         the `ShareRecord`: the share's name and versions
    DIR/.trimaran/shares/ID/manifests/HASH     the manifest of each version; see `ManifestFolder`
    DIR/.trimaran/shares/ID/objects/HASH       the content of each file, named by its file hash
    DIR/.trimaran/shares/ID/lost+found/HASH    objects that may belong to a version whose manifest is corrupt
    DIR/.trimaran/trash/                       content that has left the history, and local changes

Each share has its own objects, so deleting one share cannot damage another. A version is recorded before any
of its objects arrive.

All functions block, and raise OSError.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from peer.home.records import GroupKey
from peer.manifest import Manifest
from peer.manifest_folder import ManifestFolder, file_sizes
from peer.paths import METADATA_FOLDER
from peer.replica.rules import StoredVersion
from peer.storage.rows import disk_bytes
from peer.storage.trash import make_trash
from trimaran.stored_format import RELEASE_FILE, MigrationSteps, StoredFormat
from trimaran.system.durable_files import sync_folder, write_durably

log = logging.getLogger("trimaran.peer.replica")

SHARES: Final = f"{METADATA_FOLDER}/shares"
_OWNER: Final = f"{METADATA_FOLDER}/replica"


class Owner(NamedTuple):
    """The content of the marker file, which keeps two replicas from using one directory."""

    group_key: str
    peer_id: str


class PlainFiles(Struct, kw_only=True):
    """The state of a share's plain files."""

    name: str = ""  # The entry of the replica's directory that belongs to this share, or "".
    manifest_id: str = ""  # The version that the entry shows, or "" if it needs an update.
    is_complete: bool = False  # False if a path was left out.
    size_bytes: int = 0  # The disk space that it takes in addition to the objects.


class ShareRecord(Struct, kw_only=True):
    """The index of one share. Times are Unix times by this device's clock."""

    share_id: int
    name: str
    # The versions, oldest first. Replace this list instead of modifying it, because other threads read it.
    versions: list[StoredVersion] = []
    tags: dict[str, int] = {}  # The number of each tagged version, for `replica export`.
    plain: PlainFiles = msgspec.field(default_factory=PlainFiles)
    object_count: int = 0  # The count at the last save. A mismatch at startup reveals outside changes.
    damaged: set[bytes] = set()  # The objects that failed verification. Their intact chunks are still served.
    unevictable: set[bytes] = set()  # Objects that must stay in the trash for its whole retention period.
    withdrawn_revision: int = 0  # The last withdrawal of a version that has been applied here.
    # The authors of the withdrawn and pruned versions that were stored here. `Inventory.add_version` uses
    # them to decide whether objects may be recovered from the trash.
    retired_authors: set[str] = set()
    scrubbed_at: float = 0.0  # When the last scrub finished, or 0 if one is needed urgently.
    scrub_position: bytes = b""  # The last object hash that the current scrub has verified, or b"".
    released_at: float | None = None  # When the trackers granted the release of the share.
    removed_at: float | None = None  # When the replica learned that the share was deleted.
    removed_era: int = 0  # The era in which the trackers last listed the share as deleted.
    is_orphaned: bool = False  # The trackers list the share neither as current nor as deleted.

    def orphaned_versions(self) -> list[StoredVersion]:
        """Return the versions that the trackers have lost, oldest first."""
        return [
            version
            for version in self.versions
            if self.is_orphaned or (version.is_orphaned and not version.is_purged)
        ]


class ShareDirectory:
    def __init__(self, replica_folder: Path, share_id: int) -> None:
        self.path = replica_folder / SHARES / str(share_id)
        self.index_file = self.path / "index.json"
        self.objects = self.path / "objects"
        self.lost_and_found = self.path / "lost+found"
        self._manifests = self.path / "manifests"
        self.manifest_bytes = 0  # The disk space of the saved manifests, once they have been measured.

    def object_path(self, file_hash: bytes) -> str:
        return f"{self.objects}/{file_hash.hex()}"

    def create(self) -> None:
        """Create the directories if they are missing. Fails if the replica's disk is not mounted."""
        if not self.objects.is_dir():
            self.path.mkdir(exist_ok=True)
            self.objects.mkdir()
            sync_folder(self.path.parent)

    def save_record(self, record: ShareRecord) -> None:
        self.create()
        write_durably(self.index_file, msgspec.json.encode(record))

    def save_manifest(self, manifest: Manifest) -> None:
        self.create()
        ManifestFolder(self._manifests).save(manifest)
        self.measure_manifests()

    def measure_manifests(self) -> None:
        self.manifest_bytes = sum(disk_bytes(file.stat().st_size) for file in self._manifests.glob("*"))

    def unsaved_bytes(self, manifest: Manifest) -> int:
        """Return the disk space that `save_manifest` would add."""
        sizes = file_sizes(manifest)
        return sum(disk_bytes(sizes[name]) for name in sizes if not (self._manifests / name).exists())

    def load_manifest(self, manifest_id: str) -> Manifest | None:
        """Return a manifest, or None if it is missing or corrupt. A new `ManifestFolder` reads every page."""
        return ManifestFolder(self._manifests).load(manifest_id)

    def delete_manifests(self, manifest_ids: Iterable[str]) -> None:
        """Delete manifests, and the pages that only they use. Must not run at the same time as `save_manifest`."""
        for manifest_id in manifest_ids:
            (self._manifests / manifest_id).unlink(missing_ok=True)
        ManifestFolder(self._manifests).delete_unused_pages()
        self.measure_manifests()


def _read_marker(folder: Path) -> tuple[str, str]:
    """Return the two lines of the marker file: the format number and the owner."""
    number, _, owner = (folder / _OWNER).read_text(errors="replace").strip().partition("\n")
    return number, owner


def _read_format_number(folder: Path) -> int | None:
    try:
        return int(_read_marker(folder)[0])
    except OSError:
        return None
    except ValueError:  # The first development builds wrote no number.
        return 0


def _write_format_number(folder: Path, number: int) -> None:
    write_durably(folder / _OWNER, f"{number}\n{_read_marker(folder)[1]}\n".encode())


REPLICA_FORMAT: Final = StoredFormat(
    description="replica",
    error_code="replica-format",
    oldest=2,
    current=2,
    read_number=_read_format_number,
    release_file=f"{METADATA_FOLDER}/{RELEASE_FILE}",
)
MIGRATION_STEPS: Final[MigrationSteps] = {}


def migrate(folder: Path) -> None:
    """Bring a replica's directory to the current format. It has no lock of its own, and relies on that of the home."""
    REPLICA_FORMAT.migrate(folder, MIGRATION_STEPS, _write_format_number)


def read_owner(folder: Path) -> Owner | None:
    """Return the owner of a replica's directory, or None if `folder` is not one or is not mounted.

    Raises UsageError (`replica-format`) if this release can neither read nor migrate the directory.
    """
    REPLICA_FORMAT.check(folder)
    try:
        _, owner = _read_marker(folder)
    except OSError:
        return None
    group_key, _, peer_id = owner.rpartition(" ")
    return Owner(group_key, peer_id) if os.path.isdir(folder / SHARES) else None  # noqa: PTH112 - raises no OSError


def is_empty(folder: Path) -> bool:
    """Return whether a folder is missing or empty. A file system's own `lost+found` is ignored."""
    return not folder.exists() or all(entry.name == "lost+found" for entry in folder.iterdir())


def take_ownership(folder: Path, group: GroupKey, peer_id: str) -> None:
    """Create a replica's directory, or adopt one. Raises TrimaranError if another user owns it."""
    folder.mkdir(parents=True, exist_ok=True)
    previous_owner = read_owner(folder)
    make_trash(folder)
    migrate(folder)
    if previous_owner is not None and previous_owner.peer_id != peer_id:
        # The directory may come from another cluster that used the same ids. Its versions are therefore
        # orphans, which are never deleted automatically, until these trackers list them.
        for record in read_records(folder):
            for version in record.versions:
                version.is_orphaned = True
            ShareDirectory(folder, record.share_id).save_record(record)
    (folder / SHARES).mkdir(exist_ok=True)
    write_durably(folder / _OWNER, f"{REPLICA_FORMAT.current}\n{group} {peer_id}\n".encode())


def read_records(folder: Path) -> list[ShareRecord]:
    """Return the records of all shares. One with a missing or corrupt index is skipped, and keeps its files."""
    records = []
    for index_file in (folder / SHARES).glob("*/index.json"):
        try:
            record = msgspec.json.decode(index_file.read_bytes(), type=ShareRecord)
            # The directory's name is authoritative, because `ObjectStore.reassign` only renames it.
            record.share_id = int(index_file.parent.name)
            records.append(record)
        except (OSError, ValueError) as error:
            log.warning("cannot read %s: %s", index_file, error)
    return sorted(records, key=lambda record: record.share_id)
