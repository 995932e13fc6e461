"""Cluster backups: saving a snapshot file, finding the newest, and pruning old ones.

Revisions are comparable only within one cluster.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace

from cluster.api.certificates import CertificateError, parse_certificate, read_file
from cluster.api.snapshot_file import SnapshotDescription, SnapshotFile, SnapshotFileError, encode
from cluster.client.client import TrackerClient
from cluster.node.certificates.authority import ClusterAuthority
from cluster.node.errors import NodeConflictError, NodeError, SnapshotError
from cluster.node.recovery.sealed_key import seal
from trimaran.errors import UsageError
from trimaran.hints import command_line
from trimaran.system.durable_files import sync_all, sync_folder
from trimaran.system.entries import link_status
from trimaran.system.files import create_file
from trimaran.system.ownership import reject_planted

SUFFIX = ".snapshot"
PASSPHRASE_VARIABLE = "TRIMARAN_SNAPSHOT_PASSPHRASE"  # noqa: S105 - the name of a variable


async def save_snapshot(
    client: TrackerClient, target: Path, *, ca_key: Path | None = None, passphrase: str = ""
) -> tuple[Path, SnapshotDescription]:
    """Save a snapshot of the running cluster to `target`.

    If `target` is a folder, use a timestamped name in it.

    The file appears atomically, after its checksum is verified and it is synced to disk. It includes the CA
    certificate and, encrypted with `passphrase`, the CA key `ca_key`. Raises `TrackerError`, `NodeError`
    and `OSError`.
    """
    if target.is_dir():
        target /= f"trimaran-{datetime.now(UTC):%Y%m%dT%H%M%SZ}{SUFFIX}"
    _check_replaceable(target)
    received = target.with_name(f".{target.name}.{secrets.token_hex(4)}.part")
    complete = target.with_name(f".{target.name}.{secrets.token_hex(4)}.new")
    try:
        with create_file(received) as file:
            await client.download_snapshot(file)
        snapshot = SnapshotFile(received)
        description = snapshot.description
        if ca_key is not None:
            key_pem = _read_ca_key(ca_key, description.ca_pem)
            description = replace(description, sealed_ca_key=seal(key_pem, passphrase))
        # Reading `state()` to its end verifies the checksum of the download, which must happen before `target` is
        # replaced.
        with create_file(complete) as file:
            for part in encode(description, snapshot.state()):
                file.write(part)
            file.flush()
            sync_all(file.fileno())
        complete.replace(target)
        sync_folder(target.parent)
    except SnapshotFileError as error:
        raise NodeError(f"the downloaded snapshot is invalid: {error}") from error
    finally:
        for path in (received, complete):
            path.unlink(missing_ok=True)
    return target, description


def _read_ca_key(ca_key: Path, ca_pem: str) -> bytes:
    """Return the content of the file. Raises `NodeConflictError` if a restore would reject this CA key."""
    key_pem = read_file(ca_key, "CA key")
    try:
        return ClusterAuthority.parse(key_pem, parse_certificate(ca_pem)).key_pem
    except CertificateError as error:
        raise NodeConflictError(
            f"{ca_key} is not the key of the cluster's current CA",
            hint=f"Nothing was saved. Use another node's folder, or finish a rotation: {command_line('cluster rotate-ca')}",
        ) from error


def _check_replaceable(target: Path) -> None:
    """Raise `NodeConflictError` unless `target` is missing, empty or a snapshot."""
    if not target.exists():
        return
    with suppress(SnapshotFileError):
        # The constructor of `SnapshotFile` raises if the file is not a snapshot.
        if target.is_file() and (not target.stat().st_size or SnapshotFile(target)):
            return
    raise NodeConflictError(
        f"{target} exists and is not a snapshot of this version",
        hint="Nothing was saved. Choose another name.",
    )


def find_snapshot(path: Path) -> Path:
    """Return `path` itself or, if it is a folder, the newest snapshot in it. Raises `SnapshotError`.

    Snapshots of one cluster are compared by revision, and different clusters by creation time. An unreadable
    snapshot is an error, because it might be the newest. Raises `UsageError` if another user has planted one
    in a shared directory such as /tmp.
    """
    if not path.is_dir():
        return path
    try:
        found = {file: _describe(file) for file in path.iterdir() if file.suffix == SUFFIX}
    except (SnapshotFileError, OSError) as error:
        raise SnapshotError(str(error)) from error
    if not found:
        raise SnapshotError(f"there is no snapshot in {path}")
    oldest_first = sorted(found, key=lambda file: _sort_key(found[file]))
    # A later file overwrites an earlier one of the same cluster, so each cluster's newest file remains.
    newest_by_cluster = {found[file].cluster_id: file for file in oldest_first}
    return max(newest_by_cluster.values(), key=lambda file: (found[file].created_at_ms, file))


def _describe(path: Path) -> SnapshotDescription:
    """Read the description of a snapshot that was found in a folder. Raises `UsageError` if it was planted."""
    reject_planted(path, link_status(path))
    return SnapshotFile(path).description


def _sort_key(description: SnapshotDescription) -> tuple[int, int]:
    """Order the snapshots of one cluster by revision first, because a clock may have been wrong."""
    return description.revision, description.created_at_ms


def remove_older(newest: Path, cluster_id: str, keep: int) -> list[Path]:
    """Delete all but the `keep` newest snapshots of the cluster in `newest`'s folder.

    `newest` is the file that was just saved. It is never deleted, even if `keep` other files have a higher
    revision. Unreadable or planted files and snapshots of other clusters stay too. Return the deleted paths.
    """
    found = []
    for path in newest.parent.glob(f"*{SUFFIX}"):
        with suppress(SnapshotFileError, OSError, UsageError):
            description = _describe(path)
            if description.cluster_id == cluster_id:
                found.append((_sort_key(description), path))
    older = [path for _, path in sorted(found, reverse=True)[keep:] if path != newest]
    for path in older:
        path.unlink(missing_ok=True)
    return older
