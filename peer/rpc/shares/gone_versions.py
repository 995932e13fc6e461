"""Applies the verdicts of `GoneContent` to the versions of a history."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from cluster.api import types as t
from peer.download.history_manifests import fetch_missing
from peer.home.records import GroupKey
from peer.manifest import FileEntry, Manifest
from peer.session.engine import Engine
from peer.sharing.offer_rules import hashes_missing_from
from peer.storage.store import Store
from trimaran import reports as r


async def mark_gone(
    engine: Engine, history: Sequence[t.FileView], changes: list[r.HistoryEntry]
) -> list[r.HistoryEntry]:
    """Return the entries of a share's or a path's history, with `is_gone` set."""
    paths = {one.version: one.path for one in changes if one.available != "yes" and not one.is_deleted}
    gone = await gone_versions(engine, history, paths)
    return [replace(one, available="no", is_gone=True) if one.version in gone else one for one in changes]


async def gone_versions(engine: Engine, history: Sequence[t.FileView], paths: dict[int, str]) -> set[int]:
    """Return those of the version numbers that have a gone file at or below their path, or whose manifest is gone.

    Whole versions are compared by their pages, so that the work grows with the changes and not with the share.
    """
    asked = [version for version in history if version.version in paths]
    if not asked:
        return set()
    head, store = history[-1], engine.store
    key = engine.agent.credentials.require_group(head.group)
    unread = await _fetch_manifests(engine, key, asked)
    readable = [version for version in asked if version.manifest_id not in unread]
    seeded = [version.manifest_id for version in history if version.seeders]
    withdrawn = store.withdrawn_from(key, head.share_id)

    def suspects() -> Iterator[FileEntry]:
        files = set(_files(store, readable, paths, seeded))
        unseeded = hashes_missing_from(store, {file.file_hash for file in files}, seeded)
        for file in files:
            if file.file_hash in unseeded and not withdrawn.blocks(file.file_hash, file.size_bytes):
                yield file

    gone_hashes, gone_manifests = await asyncio.gather(
        engine.gone.files(key, head.name, suspects()), engine.gone.manifests(key, head.name, unread)
    )
    gone = {version.version for version in asked if version.manifest_id in gone_manifests}
    return gone | await asyncio.to_thread(_versions_with, store, readable, paths, gone_hashes)


async def _fetch_manifests(engine: Engine, group: GroupKey, versions: Sequence[t.FileView]) -> set[str]:
    """Fetch the missing manifests of single files, which a history does not need. Return the ids that remain missing."""
    files = [version for version in versions if version.kind == "file" and version.leechers]
    await fetch_missing(engine.fetcher, engine.downloads, group, files)
    return {version.manifest_id for version in versions if not await engine.downloads.saved_manifest(version)}


def _manifests(store: Store, versions: Sequence[t.FileView]) -> Iterator[tuple[int, Manifest]]:
    for version in versions:
        if manifest := store.manifest(version.manifest_id):
            yield version.version, manifest


def _files_below(manifest: Manifest, path: str) -> Iterator[FileEntry]:
    return (entry for entry in manifest.subtree(path) if isinstance(entry, FileEntry))


def _files(
    store: Store, versions: Sequence[t.FileView], paths: dict[int, str], seeded: Sequence[str]
) -> Iterator[FileEntry]:
    """Yield the files at the versions' paths. The pages of `seeded` manifests may be left out. Blocks."""
    seen = {page.hash for manifest in filter(None, map(store.manifest, seeded)) for page in manifest.pages}
    for number, manifest in _manifests(store, versions):
        if paths[number]:
            yield from _files_below(manifest, paths[number])
            continue
        for page in manifest.pages:
            if page.hash not in seen:
                seen.add(page.hash)
                yield from page.entries.files


def _versions_with(
    store: Store, versions: Sequence[t.FileView], paths: dict[int, str], file_hashes: set[bytes]
) -> set[int]:
    """Return the numbers of the versions that have one of these files at their path. Blocks."""
    fingerprints, found = set(map(hash, file_hashes)), set()
    affected: dict[bytes, bool] = {}  # By page hash.
    for number, manifest in _manifests(store, versions if file_hashes else ()):
        for page in manifest.pages:
            if page.hash not in affected:
                affected[page.hash] = not fingerprints.isdisjoint(page.fingerprints)
        if not any(affected[page.hash] for page in manifest.pages):
            continue
        path = paths[number]
        if not path or any(file.file_hash in file_hashes for file in _files_below(manifest, path)):
            found.add(number)
    return found
