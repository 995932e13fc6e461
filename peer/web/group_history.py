"""The web UI's two views of a group's past: its recent changes, and its trash.

Both read the history of each share, so they cover only the `shares` that changed last. The browser asks for more.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from typing import Annotated, Final

from msgspec import Meta, Struct

from cluster.api import types as t
from peer.errors import OutageError
from peer.paths import conflict_original_path, covering_path, path_in_share
from peer.rpc import offline
from peer.rpc.host import Host
from peer.rpc.shares import history, restore, versions
from peer.storage.rows import TrashReason, TrashRow
from trimaran.errors import TrimaranError
from trimaran.formatting import format_user

ShareCount = Annotated[int, Meta(ge=1, le=10_000)]

ROWS_MAX: Final = 200
CONCURRENT_SHARES: Final = 4


class HistoryRow(Struct, kw_only=True):
    """One change, or one item in the trash."""

    name: str  # The share's name.
    at: str  # RFC 3339.
    text: str  # What happened, and who did it.
    path: str = ""  # Relative to the share.
    size_bytes: int = 0
    file_id: int = 0  # Set for a deleted share.
    id: str = ""  # Set for an entry of this device's trash.
    is_on_disk: bool = False  # Whether that entry is a plain file, which a file manager can show.

    @property
    def full_path(self) -> str:
        return f"{self.name}/{self.path}".removesuffix("/")


class Listing(Struct):
    rows: list[HistoryRow] = []  # Newest first.
    total: int = 0  # Including the rows beyond `ROWS_MAX`.
    warnings: list[str] = []
    has_more_shares: bool = False

    def with_rows(self, rows: list[HistoryRow]) -> Listing:
        newest_first = sorted(rows, key=lambda row: row.at)[::-1]
        return Listing(newest_first[:ROWS_MAX], len(rows), self.warnings, self.has_more_shares)


async def list_changes(host: Host, group: str, shares: ShareCount = 20) -> Listing:
    """Return the recent versions and deletions of a group's shares. Raises `TrimaranError`."""
    heads = await _newest_first(host, group)
    listing = Listing(has_more_shares=len(heads) > shares)

    async def read(name: str) -> list[HistoryRow]:
        changes = await history.recent_changes(host, group, name, ROWS_MAX)
        return [HistoryRow(name=name, at=change.shared_at, text=change.summary) for change in changes]

    rows = await _read_each(heads[:shares], read, listing.warnings)
    for share in await restore.list_deleted(host, group):
        rows.append(
            HistoryRow(
                name=share.name,
                at=share.removed_at,
                text=f"{format_user(share.removed_by)} deleted {share.name}",
            )
        )
    # Before the last change of the first share that was left out, the list would have gaps.
    since = heads[shares].shared_at if listing.has_more_shares else ""
    return listing.with_rows([row for row in rows if row.at >= since])


async def list_trash(host: Host, group: str, search: str = "", shares: ShareCount = 20) -> Listing:
    """Return what was deleted in a group, and what only this device's trash has, each once. Raises `TrimaranError`."""
    listing = Listing()
    try:
        rows = await _deleted_in_group(host, group, shares, listing)
    except TrimaranError as error:
        rows = []
        listing.warnings.append(f"Only this device's files are listed. {error.message}")
    _, trashed = await versions.find_trash(host, None)
    in_group = [row for row in trashed if row.group.name == group]
    rows += await asyncio.to_thread(_only_on_this_device, in_group, {row.full_path for row in rows})
    return listing.with_rows([row for row in rows if search.casefold() in row.full_path.casefold()])


async def _deleted_in_group(host: Host, group: str, shares: int, listing: Listing) -> list[HistoryRow]:
    """Return the deleted shares, and the deleted paths of some folders. Note in `listing` what is left out."""
    folders = [head for head in await _newest_first(host, group) if head.kind == "folder" and head.parent_id]
    listing.has_more_shares = len(folders) > shares

    async def read(name: str) -> list[HistoryRow]:
        deleted = await history.deleted_files(host, f"{group}/{name}", lambda _: None)
        listing.warnings += [f"{name}: {warning}" for warning in deleted.warnings]
        return [
            HistoryRow(
                name=name,
                path=file.path,
                at=file.removed_at,
                text=_deleted_by(file.removed_by),
                size_bytes=file.size_bytes,
            )
            for file in deleted.files
        ]

    return await _read_each(folders[:shares], read, listing.warnings) + [
        HistoryRow(
            name=share.name,
            at=share.removed_at,
            text=_deleted_by(share.removed_by),
            size_bytes=share.size_bytes,
            file_id=share.file_id,
        )
        for share in await restore.list_deleted(host, group)
    ]


def _deleted_by(user: str) -> str:
    return f"Deleted by {format_user(user)}" if user else "Deleted"


def _only_on_this_device(trashed: list[TrashRow], deleted: set[str]) -> list[HistoryRow]:
    """Return the trash entries that neither the `deleted` paths nor the versions of an existing file stand for. Blocks."""
    rows = {}
    for stored in trashed:
        entry = versions.trash_entry(stored)
        exists = os.path.lexists(entry.path)
        row = HistoryRow(
            name=stored.name,
            path=path_in_share(stored.path),
            at=entry.trashed_at,
            text="Replaced on this device" if exists else "Removed from this device",
            size_bytes=entry.size_bytes,
            id=entry.id,
            is_on_disk=not entry.is_in_history,
        )
        is_listed = bool(covering_path(row.full_path, deleted))
        if stored.reason is not TrashReason.CHANGED:
            # A conflict copy that is not listed as deleted was kept, under another name.
            if not (exists or is_listed or conflict_original_path(stored.path)):
                rows[entry.path] = row  # Its last state replaces the earlier ones.
        elif not (is_listed and conflict_original_path(stored.path)):
            rows[entry.id] = row  # The group may never have had this content.
    return list(rows.values())


async def _newest_first(host: Host, group: str) -> list[t.FileView]:
    if await offline.is_outage_confirmed(host):
        raise OutageError("The trackers are unreachable or have no quorum.", code="cluster-unavailable")
    async with host.account() as account:
        return sorted((await account.trackers.list_files(group)).files, key=lambda head: -head.version_id)


async def _read_each(
    heads: Sequence[t.FileView], read: Callable[[str], Awaitable[list[HistoryRow]]], warnings: list[str]
) -> list[HistoryRow]:
    """Read the rows of several shares by name. A share that fails only adds to `warnings`."""
    slots = asyncio.Semaphore(CONCURRENT_SHARES)

    async def try_to_read(name: str) -> list[HistoryRow]:
        try:
            async with slots:
                return await read(name)
        except TrimaranError as error:
            warnings.append(f"{name} is left out. {error.message}")
            return []

    results = await asyncio.gather(*(try_to_read(head.name) for head in heads))
    return [row for rows in results for row in rows]
