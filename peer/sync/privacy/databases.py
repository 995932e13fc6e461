"""Lets the password databases that the group already has, and their conflict copies, be published."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from peer.home.records import WorkingCopy
from peer.storage.rows import ContentScope, Row
from peer.storage.secret_files import ENCRYPTED_SUFFIX
from peer.sync.state.live_copy import LiveCopy
from trimaran.system.entries import link_status

DATABASE_COPIES_MAX: Final = 64


def allow_database_copies(live: LiveCopy, paths: Iterable[str]) -> None:
    """Let the password databases among these conflict copies be published. Blocks. Raises `OSError`."""
    if identities := database_identities(live.copy, paths):
        latest = (*live.holds.database_copies, *identities)[-DATABASE_COPIES_MAX:]
        live.save_holds(replace(live.holds, database_copies=latest))


def is_shared(row: Row | None) -> bool:
    """Whether a row is that of a file that has been synced with the group."""
    return row is not None and row.is_file and row.scope is ContentScope.GROUP


def database_identities(copy: WorkingCopy, paths: Iterable[str]) -> list[tuple[int, int]]:
    """Return the inode and mtime of each password database among these paths. A rename changes neither. Blocks."""
    identities = []
    for path in paths:
        if path.endswith(ENCRYPTED_SUFFIX):
            with suppress(OSError):
                status = link_status(copy.parent / path)
                identities.append((status.st_ino, status.st_mtime_ns))
    return identities
