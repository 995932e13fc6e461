"""Snapshots as files: saving one, finding the newest, and removing old ones.

`trimaran cluster snapshot` and `trimaran tracker restore` call these functions.
"""

from __future__ import annotations

import os
import secrets
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO

from msgspec.structs import replace

from cluster.api.certificates import CertificateError
from cluster.api.durable_files import sync_all, sync_folder
from cluster.api.snapshot_file import SnapshotDescription, SnapshotFile, SnapshotFileError, encode
from cluster.client.client import TrackerClient
from cluster.node.certificates.authority import ClusterAuthority
from cluster.node.errors import NodeConflictError, NodeError, SnapshotError
from cluster.node.recovery.sealed_key import seal
from trimaran.hints import command_line

SUFFIX = ".snapshot"
PASSPHRASE_VARIABLE = "TRIMARAN_SNAPSHOT_PASSPHRASE"  # noqa: S105 - the name of a variable


async def save_snapshot(
    client: TrackerClient, target: Path, *, ca: Path | None, ca_key: Path | None = None, passphrase: str = ""
) -> tuple[Path, SnapshotDescription]:
    """Save a snapshot of the running cluster as the file `target`, or under the present time in the folder `target`.

    The file appears only when it is complete, checked and on the disk. It gets the certificate `ca`, and the key in the file
    `ca_key`, encrypted with the passphrase. Raises a `TrackerError`, `NodeError` and `OSError`.
    """
    if target.is_dir():
        target /= f"trimaran-{datetime.now(UTC):%Y%m%dT%H%M%SZ}{SUFFIX}"
    _check_replaceable(target)
    received, complete = (
        target.with_name(f".{target.name}.{secrets.token_hex(4)}.{end}") for end in ("part", "new")
    )
    try:
        with _create_private(received) as file:
            await client.download_snapshot(file)
        if ca is not None and ca_key is not None:
            _check_key(ca, ca_key)
        snapshot = SnapshotFile(received)
        about = replace(
            snapshot.description,
            ca_pem=ca.read_text() if ca is not None else "",
            sealed_ca_key=seal(ca_key.read_bytes(), passphrase) if ca_key is not None else "",
        )
        with _create_private(complete) as file:
            for part in encode(about, snapshot.state()):
                file.write(part)
            file.flush()
            sync_all(file.fileno())
        complete.replace(target)
        sync_folder(target.parent)
    except SnapshotFileError as error:
        raise NodeError(f"the snapshot did not arrive whole: {error}") from error
    finally:
        for path in (received, complete):
            path.unlink(missing_ok=True)
    return target, about


def _check_key(ca: Path, ca_key: Path) -> None:
    """Raise `NodeConflictError` if a restore would refuse the key."""
    try:
        ClusterAuthority.load(ca, ca_key)
    except CertificateError as error:
        raise NodeConflictError(
            f"{ca_key} is not the key of the cluster's present CA",
            hint=f"Nothing was saved. Use another node's folder, or finish a rotation: {command_line('cluster rotate-ca')}",
        ) from error


def _check_replaceable(target: Path) -> None:
    """Raise `NodeConflictError` if a file with other data than a snapshot is at `target`."""
    if not target.exists():
        return
    with suppress(SnapshotFileError):
        if target.is_file() and (not target.stat().st_size or SnapshotFile(target)):
            return
    raise NodeConflictError(
        f"{target} exists, and is no snapshot of this version", hint="Nothing was saved. Choose another name."
    )


def find_snapshot(path: Path) -> Path:
    """Return `path`; for a folder, the newest snapshot in it. Raises `SnapshotError`.

    A file whose description cannot be read is an error, because it may be the newest one.
    """
    if not path.is_dir():
        return path
    try:
        found = {file: SnapshotFile(file).description for file in path.iterdir() if file.suffix == SUFFIX}
    except (SnapshotFileError, OSError) as error:
        raise SnapshotError(str(error)) from error
    if not found:
        raise SnapshotError(f"there is no snapshot in {path}")
    oldest_first = sorted(found, key=lambda file: _progress(found[file]))
    newest_by_cluster = {found[file].cluster_id: file for file in oldest_first}
    return max(newest_by_cluster.values(), key=lambda file: (found[file].created_at_ms, file))


def _progress(about: SnapshotDescription) -> tuple[int, int]:
    """The order of one cluster's snapshots. The revision comes first, because a clock may have been wrong."""
    return about.revision, about.created_at_ms


def remove_older(newest: Path, cluster_id: str, keep: int) -> list[Path]:
    """Keep the `keep` newest snapshots of the cluster in the folder of `newest`, and return those that were removed."""
    found = []
    for path in newest.parent.glob(f"*{SUFFIX}"):
        with suppress(SnapshotFileError, OSError):
            about = SnapshotFile(path).description
            if about.cluster_id == cluster_id:
                found.append((_progress(about), path))
    older = [path for _, path in sorted(found, reverse=True)[keep:] if path != newest]
    for path in older:
        path.unlink(missing_ok=True)
    return older


def _create_private(path: Path) -> BinaryIO:
    """Create a file for its owner alone: a snapshot has the hashes of all passwords."""
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb")
