"""Checks of a node's data folder for `tracker doctor`: certificates, keys, and the disk.

They change nothing, except that the time of a sync is measured with a small file, which is removed.
"""

from __future__ import annotations

import os
import secrets
import shutil
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from statistics import median
from typing import Final

from cluster.api import certificates
from cluster.api.certificates import CertificateError
from cluster.api.durable_files import sync_data
from cluster.node.certificates.authority import ClusterAuthority
from cluster.node.data_folder import DataFolder
from trimaran.formatting import format_count, format_size, format_time
from trimaran.hints import command_line, shell_line

_LOG_BYTES: Final = 64 << 20
_SYNCS: Final = 5
_SLOW_SYNC_SECONDS: Final = 0.05  # every change waits for one sync of a majority
_BROKEN_SYNC_SECONDS: Final = 0.5  # the other nodes elect a new leader before a sync of this one ends
_RENEWAL_DAYS: Final = 110  # nodes renew their certificates 121 days before the end
OPERATOR_DAYS: Final = 90
_CA_DAYS: Final = 730


class State(StrEnum):
    FINE = "fine"
    SOON = "soon"  # it works, but it will not for long, or something is missing for an emergency
    BROKEN = "broken"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check. `hint` says what to do; "" when it is fine."""

    name: str
    state: State
    detail: str
    hint: str = ""


def check_folder(folder: DataFolder, now: datetime, *, insecure: bool) -> Iterator[Finding]:
    """Yield the findings for a node's data folder. Blocks for some syncs of the disk."""
    if not insecure:
        yield from _certificates(folder, now)
        yield _keys(folder)
    yield _room(folder)
    yield _sync_time(folder.path)


def certificate_finding(name: str, ends: datetime, now: datetime, soon_days: int, advice: str) -> Finding:
    days = (ends - now).days
    state = State.BROKEN if ends <= now else State.SOON if days < soon_days else State.FINE
    found = f"ended on {format_time(ends)}" if ends <= now else f"{format_count(days, 'day')} left"
    return Finding(f"certificate: {name}", state, found, "" if state is State.FINE else advice)


def _certificates(folder: DataFolder, now: datetime) -> Iterator[Finding]:
    renewal = "Keep the node running, with the CA's key in ca/ca.key. Its log says why it is not renewed."
    for name, path, soon_days, advice in (
        ("CA", folder.ca, _CA_DAYS, "See docs/operating/certificates.md"),
        ("this node", folder.certificate, _RENEWAL_DAYS, renewal),
        ("this node's authority for peers", folder.peer_authority, _RENEWAL_DAYS, renewal),
    ):
        try:
            ends = certificates.load_certificate(path).not_valid_after_utc
        except CertificateError as error:
            yield Finding(
                f"certificate: {name}",
                State.BROKEN,
                str(error),
                f"Replace this node: {command_line('cluster remove', 'NODE')}",
            )
        else:
            yield certificate_finding(name, ends, now, soon_days, advice)


def _keys(folder: DataFolder) -> Finding:
    pairs = [(folder.certificate, folder.key), (folder.peer_authority, folder.peer_authority_key)]
    if folder.ca_key.exists():
        with suppress(OSError, CertificateError):  # the loop below reports them
            if ClusterAuthority.load(folder.ca, folder.ca_key).pem != folder.ca.read_text():
                return Finding(
                    "keys",
                    State.SOON,
                    "a rotation of the CA is not finished",
                    command_line("cluster rotate-ca"),
                )
        pairs.append((folder.ca, folder.ca_key))
    if folder.operator.exists():
        pairs.append((folder.operator, folder.operator_key))
    for certificate, key in pairs:
        try:
            of_certificate = certificates.load_certificate(certificate).public_key()
            of_key = certificates.load_key(key).public_key()
        except CertificateError as error:
            return Finding("keys", State.BROKEN, str(error), "Put the file back from a copy.")
        if certificates.spki(of_certificate) != certificates.spki(of_key):
            return Finding(
                "keys", State.BROKEN, f"{key} is not the key of {certificate}", "Put the right file back."
            )
        if stat.S_IMODE(key.stat().st_mode) & 0o077:
            return Finding(
                "keys", State.BROKEN, f"other users can read {key}", shell_line("chmod", "600", key)
            )
    if not folder.ca_key.exists():
        return Finding(
            "keys",
            State.SOON,
            "this node has no key of the CA, so it cannot invite nodes or renew its certificates",
            f"Copy ca/ca.key of another node to {folder.ca_key}",
        )
    return Finding("keys", State.FINE, "all there, and private")


def _room(folder: DataFolder) -> Finding:
    """Compare the free space with what the node needs: the log, and three snapshots."""
    free = shutil.disk_usage(folder.path).free
    largest = max((path.stat().st_size for path in folder.raft.glob("*.snap")), default=0)
    needed = max(_LOG_BYTES, largest) + 3 * largest
    state = State.BROKEN if free < needed else State.SOON if free < 4 * needed else State.FINE
    return Finding(
        "room",
        state,
        f"{format_size(free)} free, and the node needs up to {format_size(needed)}",
        "" if state is State.FINE else f"Make room on the disk of {folder.path}",
    )


def _sync_time(folder: Path) -> Finding:
    path = folder / f".doctor.{secrets.token_hex(4)}"
    seconds = []
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            for _ in range(_SYNCS):
                os.write(descriptor, bytes(4096))
                begin = time.perf_counter()
                sync_data(descriptor)
                seconds.append(time.perf_counter() - begin)
        finally:
            os.close(descriptor)
            path.unlink()
    except OSError as error:
        return Finding(
            "sync", State.BROKEN, f"{folder} cannot be written: {error.strerror}", "Check the disk."
        )
    usual = median(seconds)
    state = (
        State.BROKEN
        if usual > _BROKEN_SYNC_SECONDS
        else State.SOON
        if usual > _SLOW_SYNC_SECONDS
        else State.FINE
    )
    advice = "Every change waits for it. Use a faster disk, or stop what else writes to it."
    return Finding("sync", state, f"{usual * 1000:.1f} ms", "" if state is State.FINE else advice)
