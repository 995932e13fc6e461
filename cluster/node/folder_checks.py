"""The health checks that `tracker doctor` runs on a node's data folder: certificates, keys and disk.

The checks are read-only, except for a temporary file that is used to measure fsync latency.
"""

from __future__ import annotations

import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from statistics import median
from tempfile import TemporaryFile
from typing import Final

from cluster.api import certificates
from cluster.api.certificates import CertificateError
from cluster.node.certificates.authority import ClusterAuthority
from cluster.node.data_folder import DataFolder
from trimaran.formatting import format_count, format_size, format_time
from trimaran.hints import command_line, shell_line
from trimaran.system.durable_files import sync_data
from trimaran.system.files import is_readable_by_others
from trimaran.system.other_users import require_access

_LOG_BYTES: Final = 64 << 20  # The least space that is assumed for the Raft log.
_SYNCS: Final = 5  # The number of fsync samples.
_SLOW_SYNC_SECONDS: Final = 0.05  # Every write waits for an fsync on a majority of the nodes.
_BROKEN_SYNC_SECONDS: Final = 0.5  # At this latency, each change takes seconds under load.
_SYNCS_SECONDS_MAX: Final = 10.0  # The time allowed for all samples.
# Renewal is due 121 days before expiry, so fewer days left means that it has failed.
_RENEWAL_DAYS: Final = 110
# The days before expiry at which an operator's certificate and the CA certificate cause a warning.
OPERATOR_DAYS: Final = 90
_CA_DAYS: Final = 730


class Severity(StrEnum):
    """The severity of a finding. The position of a member is the exit code of `tracker doctor`."""

    OK = "fine"
    WARNING = "soon"  # A warning: the node works, but may fail soon or is not ready for an emergency.
    BROKEN = "broken"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check. `hint` gives the next step, and is empty if the check passed."""

    name: str
    state: Severity
    detail: str
    hint: str = ""


def check_folder(folder: DataFolder, now: datetime) -> Iterator[Finding]:
    """Run all checks and yield their findings. Blocks for several fsyncs. Raises `UsageError` for a wrong owner."""
    # A node starts without these files, so `DataFolder.require_access` leaves them out.
    require_access(
        folder.path, (folder.ca_key.parent, folder.ca_key, folder.operator.parent, folder.operator_key)
    )
    yield from _check_certificates(folder, now)
    yield _check_keys(folder)
    yield _check_free_space(folder)
    yield _check_fsync_latency(folder.path)


def certificate_finding(name: str, ends: datetime, now: datetime, soon_days: int, advice: str) -> Finding:
    """Check a certificate that expires at `ends`. Warn if fewer than `soon_days` days are left."""
    title = f"certificate: {name}"
    if ends <= now:
        return Finding(title, Severity.BROKEN, f"expired on {format_time(ends)}", advice)
    days = (ends - now).days
    detail = f"{format_count(days, 'day')} left"
    if days < soon_days:
        return Finding(title, Severity.WARNING, detail, advice)
    return Finding(title, Severity.OK, detail)


def _check_certificates(folder: DataFolder, now: datetime) -> Iterator[Finding]:
    renewal = "A running node with ca/ca.key renews it automatically. See the node's log for the error."
    for name, path, soon_days, advice in (
        ("CA", folder.ca, _CA_DAYS, "See docs/guides/cluster.md"),
        ("this node", folder.certificate, _RENEWAL_DAYS, renewal),
        ("this node's authority for peers", folder.peer_authority, _RENEWAL_DAYS, renewal),
    ):
        try:
            expires_at = certificates.load_certificate(path).not_valid_after_utc
        except CertificateError as error:
            yield Finding(
                f"certificate: {name}",
                Severity.BROKEN,
                str(error),
                f"Replace this node: {command_line('cluster remove', 'NODE')}",
            )
        else:
            yield certificate_finding(name, expires_at, now, soon_days, advice)


def _check_keys(folder: DataFolder) -> Finding:
    pairs = [(folder.certificate, folder.key), (folder.peer_authority, folder.peer_authority_key)]
    if folder.ca_key.exists():
        with suppress(OSError, CertificateError):  # The loop below reports these errors.
            # A rotation replaces the key first, and publishes the matching `ca.pem` last.
            if ClusterAuthority.load(folder.ca, folder.ca_key).pem != folder.ca.read_text():
                return Finding(
                    "keys",
                    Severity.WARNING,
                    "a rotation of the CA is not finished",
                    command_line("cluster rotate-ca"),
                )
        pairs.append((folder.ca, folder.ca_key))
    if folder.operator.exists():
        pairs.append((folder.operator, folder.operator_key))
    for certificate, key in pairs:
        try:
            certified_key = certificates.load_certificate(certificate).public_key()
            actual_key = certificates.load_key(key).public_key()
        except CertificateError as error:
            return Finding("keys", Severity.BROKEN, str(error), "Restore the file from a backup.")
        if certified_key != actual_key:
            return Finding(
                "keys",
                Severity.BROKEN,
                f"{key} is not the key of {certificate}",
                "Restore the matching file.",
            )
        if is_readable_by_others(key):
            return Finding(
                "keys", Severity.BROKEN, f"other users can read {key}", shell_line("chmod", "600", key)
            )
    if not folder.ca_key.exists():
        return Finding(
            "keys",
            Severity.WARNING,
            "this node does not have the CA key, so it cannot invite nodes or renew its certificates",
            f"Copy ca/ca.key from another node to {folder.ca_key}",
        )
    return Finding("keys", Severity.OK, "all present and private")


def _check_free_space(folder: DataFolder) -> Finding:
    """Compare the free space with what the node needs: the log, and three snapshots."""
    free = shutil.disk_usage(folder.path).free
    largest = max((path.stat().st_size for path in folder.raft.glob("*.snap")), default=0)
    needed = max(_LOG_BYTES, largest) + 3 * largest
    detail = f"{format_size(free)} free, and the node needs up to {format_size(needed)}"
    if free >= 4 * needed:
        return Finding("disk space", Severity.OK, detail)
    state = Severity.BROKEN if free < needed else Severity.WARNING
    return Finding("disk space", state, detail, f"Free up space on the disk of {folder.path}")


def _check_fsync_latency(folder: Path) -> Finding:
    """Measure the latency in a thread that may be abandoned, because an fsync on a stalled disk never returns."""
    findings: list[Finding] = []
    thread = threading.Thread(target=lambda: findings.append(_measure_fsync_latency(folder)), daemon=True)
    thread.start()
    thread.join(_SYNCS_SECONDS_MAX)
    if findings:
        return findings[0]
    detail = f"the disk is stalled: {_SYNCS} small writes did not finish within {_SYNCS_SECONDS_MAX:g} s"
    return Finding("sync", Severity.BROKEN, detail, "Check the disk.")


def _measure_fsync_latency(folder: Path) -> Finding:
    seconds = []
    try:
        with TemporaryFile(buffering=0, prefix=".doctor.", dir=folder) as file:
            for _ in range(_SYNCS):
                file.write(bytes(4096))
                begin = time.perf_counter()
                sync_data(file.fileno())
                seconds.append(time.perf_counter() - begin)
    except OSError as error:
        return Finding(
            "sync", Severity.BROKEN, f"{folder} cannot be written: {error.strerror}", "Check the disk."
        )
    latency = median(seconds)
    detail = f"{latency * 1000:.1f} ms"
    if latency <= _SLOW_SYNC_SECONDS:
        return Finding("sync", Severity.OK, detail)
    state = Severity.BROKEN if latency > _BROKEN_SYNC_SECONDS else Severity.WARNING
    advice = "Every write waits for an fsync. Use a faster disk, or reduce other load on this one."
    return Finding("sync", state, detail, advice)
