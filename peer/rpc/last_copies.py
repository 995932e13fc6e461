"""Finds the content of listed versions that a command would discard, for `CopyCheck`."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.errors import is_rejection
from peer.home.records import GroupKey, WorkingCopy
from peer.replica.inventory import Inventory
from peer.replica.objects import StoredShare
from peer.session.engine import Engine
from peer.sharing.copy_check import Content, DiscardedContent
from peer.storage.index import Index
from peer.storage.rows import ContentScope, FileStatus, TrashRow, is_file
from trimaran.reports import OnProgress
from trimaran.version_cache import StoredVersion


async def of_unshare(engine: Engine, group: str, name: str) -> list[DiscardedContent]:
    """Return the snapshots that this device would delete, and then the files that it would stop serving."""
    discards: list[DiscardedContent] = []
    for live in engine.sync.copies.by_name(group, name):
        copy = live.copy
        if copy.base is None or copy.is_removed or live.view.lost_reason or live.has_unfinished_download:
            continue
        # This device's replica continues to serve the share.
        if not engine.offers.is_replicated(copy.group, copy.share_id, copy.base.manifest_id):
            files = await asyncio.to_thread(_served_files, engine.store.index, copy)
            snapshots = {
                row.content: Content(f"{row.path} (version {row.version})", row.size_bytes)
                for row in await asyncio.to_thread(engine.store.index.snapshots, copy.group, copy.share_id)
                if row.content not in files
            }
            discards.insert(
                0, DiscardedContent(copy.group, name, snapshots, copy.base.version, lists_files=True)
            )
            discards.append(DiscardedContent(copy.group, name, files, copy.base.version))
    return discards


def _served_files(index: Index, copy: WorkingCopy) -> dict[bytes, Content]:
    return {
        row.content: Content(path, row.signature.size_bytes)
        for path, row in index.iter_rows(copy)
        if row.is_file and row.scope is ContentScope.GROUP and row.status is FileStatus.UNCHANGED
    }


async def of_replica(engine: Engine, group: str) -> list[DiscardedContent]:
    """Return the files of the listed versions in this device's replica of a group."""
    if (replica := engine.replicas.by_group.get(group)) is None:
        return []
    inventory = replica.inventory
    heads = engine.agent.views.get(inventory.group).shares
    return [
        DiscardedContent(
            inventory.group, share.record.name, await asyncio.to_thread(_stored_files, inventory, share)
        )
        for share in list(inventory.shares.values())
        if share.id in heads or not engine.agent.views.get(inventory.group).is_loaded
    ]


def _stored_files(inventory: Inventory, share: StoredShare) -> dict[bytes, Content]:
    files, older = {}, None
    for version in list(share.record.versions):
        if (
            version.is_orphaned
            or (manifest := inventory.objects.manifest(share, version.manifest_id)) is None
        ):
            continue
        for page in manifest.pages_not_in(older):
            for entry in page.entries.files:
                if share.has(entry.file_hash, entry.size_bytes):
                    path = f"{share.record.name}/{entry.path}".rstrip("/")
                    files[entry.file_hash] = Content(path, entry.size_bytes)
        older = manifest
    return files


async def in_trash(engine: Engine, rows: Sequence[TrashRow], on_progress: OnProgress) -> list[TrashRow]:
    """Return the entries with content of a listed version, of which no device confirms a persistent copy."""
    by_share: defaultdict[tuple[GroupKey, int], list[TrashRow]] = defaultdict(list)
    for row in rows:
        if row.scope is ContentScope.GROUP and is_file(row.content):
            by_share[row.group, row.share_id].append(row)
    last = []
    for (group, share_id), entries in by_share.items():
        head = engine.agent.views.get(group).shares.get(share_id)
        files = {row.content: Content(row.path, row.size_bytes) for row in entries}
        discard = DiscardedContent(group, (head or entries[-1]).name, files, entries[-1].version or None)
        unconfirmed = await engine.copy_check.last_copies(discard, on_progress)
        last += [row for row in entries if row.content in unconfirmed]
    return last


async def in_cache(
    engine: Engine, versions: Sequence[StoredVersion], on_progress: OnProgress
) -> tuple[list[StoredVersion], list[StoredVersion]]:
    """Return the cached versions with a file of which no device confirms a persistent copy, and the confirmed ones.

    A version that is known to be no longer listed is in neither list.
    """
    last, confirmed = list[StoredVersion](), list[StoredVersion]()
    for version in versions:
        record = version.record
        request = t.ListVersions(record.group, record.name, file_id=record.share_id)
        name = record.name
        try:
            history = (await engine.agent.fail_fast(engine.agent.client.send(request))).versions
            if not any(listed.version_id == record.version_id for listed in history):
                continue
            name = history[-1].name
        except TrackerError as error:
            if is_rejection(error):  # The share was deleted, or the user has left the group.
                continue
        cached = await asyncio.to_thread(record.files)
        files = {file.file_hash: Content(file.path, file.size_bytes) for file in cached}
        discard = DiscardedContent(GroupKey(record.group, record.group_id), name, files, record.version)
        (last if await engine.copy_check.last_copies(discard, on_progress) else confirmed).append(version)
    return last, confirmed
