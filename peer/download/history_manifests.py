"""Fetches the manifests of many versions of a share, for the commands that compare them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from cluster.api import types as t
from peer.download.download import checked_manifest
from peer.download.downloads import Downloads
from peer.home.records import GroupKey
from peer.sharing.fetch_batch import FetchBatch
from peer.sharing.fetcher import BATCH_FETCHES_MAX, Fetcher, FetchRequest, ManifestReservation
from trimaran.errors import TrimaranError, UnfinishedError
from trimaran.reports import OnNote
from trimaran.tasks import cancel_and_wait

PATIENCE_SECONDS: Final = 1.0  # How long the peers of one version are retried. A busy one gets longer.
NOTE_SECONDS: Final = 1.0  # Progress is reported from this time on.


async def fetch_missing(
    fetcher: Fetcher,
    downloads: Downloads,
    group: GroupKey,
    versions: Sequence[t.FileView],
    on_note: OnNote = lambda _: None,
) -> list[t.FileView]:
    """Fetch and save the manifests that the home lacks, newest first. Return the versions that remain without one.

    There is no overall timeout, so each version that an online device offers is asked for. A device that does not respond
    is waited for only once. Raises `OSError`.
    """
    batch, started_at = FetchBatch(), time.monotonic()
    missing: dict[str, t.FileView] = {}  # By manifest id. A restore repeats that of an earlier version.
    for version in versions:
        if (manifest := await downloads.saved_manifest(version)) is None:
            missing[version.manifest_id] = version
        elif fetcher.is_known(group, manifest.id):
            batch.add(manifest)
    queue = [version for version in missing.values() if version.seeders or version.leechers]
    total, done = len(queue), 0

    async def work() -> None:
        nonlocal done
        while queue:
            version = queue.pop()
            with suppress(TrimaranError):
                await _fetch(fetcher, group, version, batch)
            done += 1
            if time.monotonic() - started_at >= NOTE_SECONDS:
                on_note(f"Fetching the file lists: {done:,} of {total:,} versions.")

    workers = [asyncio.create_task(work()) for _ in range(2 * BATCH_FETCHES_MAX)]
    try:
        await asyncio.gather(*workers)
    finally:
        await cancel_and_wait(*workers)
    asked = [version for version in versions if version.manifest_id in missing]
    return [version for version in asked if await downloads.saved_manifest(version) is None]


async def _fetch(fetcher: Fetcher, group: GroupKey, version: t.FileView, batch: FetchBatch) -> None:
    """Raises `TrimaranError` and `OSError`."""
    request = FetchRequest(
        group, version.name, version.manifest_id, patience_seconds=PATIENCE_SECONDS, batch=batch
    )
    async with ManifestReservation(fetcher.memory_budget, version.shared_by) as request.reservation:
        try:
            async with fetcher.batch_slots:
                manifest = await checked_manifest(fetcher, request, version, saves=False)
        except UnfinishedError:
            batch.silent_peer_ids |= request.unresponsive_peer_ids
            batch.note_failure(request.answered.peers)
            raise
        batch.note_success(request.answered.peer_ids)
        await fetcher.save(manifest)  # Another fetch has the slot while the disk is flushed.
