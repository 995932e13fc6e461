"""The RPC handler that downloads a version into the version cache.

The cache is never served to other peers, so it may keep a version that was withdrawn. Staged files are served, so
they reuse only the chunks of versions that the trackers still list.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from cluster.api import types as t
from peer.download.download import Download
from peer.download.errors import share_label
from peer.rpc import offline
from peer.rpc.host import Count, Host, handles
from peer.rpc.shares.versions import read_history
from peer.storage.cache_builder import CacheBuilder, unmodified_files
from peer.storage.index import ContentLocation, FileStatus
from peer.version_fates import has_withdrawal_since
from trimaran import reports as r
from trimaran.errors import ConflictError, NotFoundError, UnavailableError
from trimaran.hints import command_line
from trimaran.rpc.cache import Cache
from trimaran.tasks import cancel_and_wait, finish_in_thread
from trimaran.version_cache import BUILDING, FILES, STAGING, StoredVersion, VersionCache

PROGRESS_SECONDS: Final = 0.5
LINK_SOURCES_MAX: Final = 8  # The most recently used versions in which unchanged files are looked for.


@handles(Cache._fetch)
async def fetch(host: Host, group: str, name: str, number: Count | None, on_progress: r.OnProgress) -> str:
    engine, cache = await host.engine(), VersionCache(host.home.folder)
    try:
        version, is_from_tracker = await engine.downloads.look_up_version(group, name, number)
    except NotFoundError:
        if number is None:  # The share was deleted, and must not reappear during an outage.
            for cached in await asyncio.to_thread(cache.versions, cache.share_directory(group, name)):
                await asyncio.to_thread(cache.set_withdrawn, cached.directory, is_withdrawn=True)
        raise
    if number is None and version.is_busy:  # Half-written versions are skipped, as mirrors skip them.
        history = await read_history(host, group, name)
        version = next((listed for listed in reversed(history) if not listed.is_busy), version)
    directory = cache.version_directory(group, name, version.version, version.manifest_id)
    if not await asyncio.to_thread(cache.use, directory):
        async with engine.lock(("cache", group, name)):
            if not await asyncio.to_thread(cache.use, directory):  # Another call may have added it meanwhile.
                await _download(host, cache, version, directory, on_progress, is_pinned=number is not None)
    if is_from_tracker:  # The share may have been deleted and restored.
        await asyncio.to_thread(cache.set_withdrawn, directory, is_withdrawn=False)
    elif number is None:  # The caller falls back to the cache, and warns that a newer version may exist.
        raise UnavailableError("No tracker with a quorum is reachable.", code="cluster-unavailable")
    return str(directory / FILES)


async def _download(
    host: Host,
    cache: VersionCache,
    version: t.FileView,
    directory: Path,
    on_progress: r.OnProgress,
    *,
    is_pinned: bool,
) -> None:
    engine = await host.engine()
    key, staging = engine.agent.credentials.require_group(version.group), directory.with_name(STAGING)
    cached = await asyncio.to_thread(cache.versions, directory.parent)
    if any(other.record.group_id != key.id for other in cached):
        raise ConflictError(
            f"The cache has {share_label(version)} of an earlier group with the same name. Nothing was downloaded.",
            code="group-replaced",
            hint=f"If you trust the new group: {command_line('cache clear', in_use=True)}",
        )
    is_offline = await offline.is_outage_confirmed(host)
    listed = await _still_listed(host, version, cached) if cached and not is_offline else []
    patience_seconds = engine.timings.give_up_seconds
    if cached and not is_pinned and (is_offline or not version.seeders):
        # The caller can use an earlier version meanwhile.
        patience_seconds = engine.timings.unavailable_seconds
    manifest = await engine.downloads.fetch_manifest(version, patience_seconds)
    builder = CacheBuilder(version, key.id, manifest, directory)
    missing = await finish_in_thread(builder.begin, cached[-LINK_SOURCES_MAX:])
    # Versions that have expired since the last download make room for this one.
    await _evict(host, cache)
    try:
        async with engine.downloads.open(key, version, staging, account="sync") as download:
            download.give_up_seconds = download.missing_pieces_seconds = patience_seconds
            reporting = asyncio.create_task(_report_progress(download, on_progress))
            try:
                await download.fetch_manifest()
                download.reusable = await asyncio.to_thread(_locate_files, listed[-LINK_SOURCES_MAX:])
                await download.fetch_files(missing, _leave_staged)
            finally:
                await cancel_and_wait(reporting)
            assert download.staging is not None
            await finish_in_thread(download.staging.sync)
            await finish_in_thread(builder.finish, staging)
    finally:
        engine.store.stagings.pop(str(staging), None)
        await engine.offers.refresh(key, version.share_id, is_thorough=True)
    await _evict(host, cache)


async def _leave_staged(_file_hashes: set[bytes]) -> None:
    """Keep complete files in the staging folder, where an interrupted download finds them again."""


async def _report_progress(download: Download, on_progress: r.OnProgress) -> None:
    """Report progress until cancelled, and keep the download's directories from looking abandoned."""
    while True:
        on_progress(download.progress())
        for name in (BUILDING, STAGING):
            with suppress(OSError):
                await asyncio.to_thread(os.utime, download.staging_path.with_name(name))
        await asyncio.sleep(PROGRESS_SECONDS)


async def _still_listed(host: Host, version: t.FileView, cached: list[StoredVersion]) -> list[StoredVersion]:
    """Return the cached versions of a share that the trackers list, and mark exactly those that may be withdrawn."""
    history = await read_history(host, version.group, version.name)
    known, listed = {(found.version, found.manifest_id) for found in history}, []
    cache = VersionCache(host.home.folder)
    for other in cached:
        if (other.record.version, other.record.manifest_id) in known:
            listed.append(other)
            await asyncio.to_thread(cache.set_withdrawn, other.directory, is_withdrawn=False)
        elif other.record.share_id != version.share_id or has_withdrawal_since(
            history[-1], other.record.version_id
        ):
            await asyncio.to_thread(cache.set_withdrawn, other.directory, is_withdrawn=True)
    return listed


def _locate_files(versions: list[StoredVersion]) -> dict[bytes, list[ContentLocation]]:
    return {
        file.file_hash: [ContentLocation(None, str(path), FileStatus.CHANGED, file.size_bytes)]
        for version in versions
        for file, path in unmodified_files(version)
    }


async def _evict(host: Host, cache: VersionCache) -> None:
    entries = await asyncio.to_thread(host.options.entries)
    if budget_bytes := entries["cache_size"].parse():
        await finish_in_thread(cache.evict, budget_bytes)
