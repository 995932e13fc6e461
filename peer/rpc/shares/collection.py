"""Collects the content of an earlier version on this device, so that a restored version has a seeder.

Peers exchange content only within the swarm of one version. This device therefore fetches it from the peers that have
parts of it, and keeps it as hidden trash entries (snapshots) in its home.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from cluster.api import types as t
from peer.download.download import Download
from peer.download.errors import share_label
from peer.home.records import GroupKey
from peer.manifest import Entry, FileEntry, Manifest, Page
from peer.paths import temporary_name
from peer.session.engine import Engine
from peer.sharing.gone import GONE, ContentGoneError
from peer.storage.rows import FileStatus, Signature
from peer.storage.store import Store
from peer.storage.trash import Origin, Trash, as_snapshot
from trimaran.errors import (
    ConflictError,
    UnfinishedError,
)
from trimaran.hints import command_line
from trimaran.system.entries import link_status, remove_tree
from trimaran.tasks import finish_in_thread


class Collected(NamedTuple):
    """The result of `collect_available`."""

    entries: list[Entry]  # This device has their content.
    unavailable: set[str]  # The paths of the other files.
    gone: set[str]  # Those of them whose content is on no device.
    failure: UnfinishedError | None  # Why the last of those could not be collected.


async def collect_available(
    engine: Engine, history: Sequence[t.FileView], wanted: Mapping[int, Sequence[Entry]], path: str
) -> Collected:
    """Collect what online devices have of the entries at or below `path`, which are given by the number of their version.

    A file whose content is gone must not keep the others from being restored. Raises NoSpaceError.
    """
    available: list[Entry] = []
    unavailable: set[str] = set()
    gone: set[str] = set()
    failure = None
    for version in history:
        if not (entries := wanted.get(version.version)):
            continue
        try:
            await collect_entries(engine, history, version, path, entries)
        except UnfinishedError as error:
            failure, key = error, engine.agent.credentials.require_group(version.group)
            lacking = await asyncio.to_thread(_files_without_content, engine.store, key, entries)
            gone_hashes = await engine.gone.files(key, version.name, lacking)
            unavailable.update(file.path for file in lacking)
            gone.update(file.path for file in lacking if file.file_hash in gone_hashes)
        available += (entry for entry in entries if entry.path not in unavailable)
    return Collected(available, unavailable, gone, failure)


def _files_without_content(store: Store, group: GroupKey, entries: Sequence[Entry]) -> list[FileEntry]:
    """Return the files whose content this device cannot serve. Blocks."""
    files = [entry for entry in entries if isinstance(entry, FileEntry) and entry.size_bytes]
    statuses = store.index.statuses(group, {file.file_hash for file in files})
    return [file for file in files if statuses.get(file.file_hash) != FileStatus.UNCHANGED]


async def collect_entries(
    engine: Engine, history: Sequence[t.FileView], version: t.FileView, path: str, entries: Sequence[Entry]
) -> None:
    """Collect the content of entries that a version has at or below `path`. Raises like `collect_files`.

    A device serves a file only in the swarms of the versions that it has received. Each file is therefore taken from a
    seeded version that has it under any name, and from `version` only if there is none.
    """
    missing = hashes_of_files(entries)
    searched: Manifest | None = None
    without_path = set()  # Version ids.
    for source in (version, *reversed(history)):
        if missing and source.seeders and (manifest := await engine.downloads.saved_manifest(source)):
            if found := await asyncio.to_thread(_find_hashes, missing, manifest.pages_not_in(searched)):
                await collect_files(engine, source, found)
                missing -= found
            searched = manifest
            if path and not manifest.has_path(path):
                without_path.add(source.version_id)
    if missing:
        alternatives = [other for other in history if other.version_id not in without_path]
        with suggesting_available_version(alternatives, version.version, path):
            await collect_files(engine, version, missing)


def _find_hashes(file_hashes: set[bytes], pages: Sequence[Page]) -> set[bytes]:
    """Return those of the hashes that a file on one of these pages has. Blocks."""
    return file_hashes.intersection(file.file_hash for page in pages for file in page.entries.files)


def hashes_of_files(entries: Sequence[Entry]) -> set[bytes]:
    return {entry.file_hash for entry in entries if isinstance(entry, FileEntry) and entry.size_bytes}


@contextmanager
def suggesting_available_version(
    history: Sequence[t.FileView], number: int, path: str = ""
) -> Iterator[None]:
    """If the block fails while version `number` has no seeder, suggest the newest earlier version that has one."""
    try:
        yield
    except (ConflictError, UnfinishedError) as error:
        is_gone = error.code == GONE
        if isinstance(error, UnfinishedError) and not is_gone:
            error.hint = f"Try again when a device that has version {number} is online."
        seeded = [version for version in history if version.seeders and version.version <= number]
        if seeded and seeded[-1].version != number:
            other = f"{share_label(seeded[-1])}@{seeded[-1].version}/{path}".rstrip("/")
            advice = "To go" if is_gone else f"Start a device that has version {number}, or go"
            error.hint = f"{advice} back further: {command_line('restore', other)}"
        raise


async def collect_files(engine: Engine, version: t.FileView, only: Container[bytes] | None = None) -> None:
    """Download the files of a version that this device lacks, or `only` those with these hashes, as snapshots.

    Raises UnfinishedError if no online device has some of them, which may be a `ContentGoneError`, and NoSpaceError.
    """
    await engine.agent.ensure_token(version.group)
    key, folder = engine.agent.credentials.require_group(version.group), engine.home.restored
    origin = Origin(key, version.share_id, version.name, folder, version.version)
    staging_path = folder / temporary_name()
    gone: list[FileEntry] = []

    def missing_files(manifest: Manifest) -> dict[int, bytes]:
        wanted = {
            entry.file_hash: number
            for number, entry in enumerate(manifest.files)
            if entry.size_bytes and (only is None or entry.file_hash in only)
        }
        blocked = engine.store.withdrawn_from(key, version.share_id).blocked_hashes(manifest)
        for file_hash in (*blocked, *(file.file_hash for file in gone)):
            wanted.pop(file_hash, None)
        entries = (entry for entry in manifest.files if entry.file_hash in wanted)
        for file_hash, places in engine.store.locations(key, entries).items():
            if any(place.status is FileStatus.UNCHANGED for place in places):
                del wanted[file_hash]
        return {number: file_hash for file_hash, number in wanted.items()}

    await asyncio.to_thread(folder.mkdir, exist_ok=True)
    try:
        async with engine.downloads.open(key, version, staging_path, account="sync") as download:
            download.missing_pieces_seconds = engine.timings.restore_wait_seconds
            manifest = await download.fetch_manifest()

            async def keep(file_hashes: set[bytes]) -> None:
                await finish_in_thread(_keep_staged, engine.trash, origin, download, file_hashes)

            while missing := await asyncio.to_thread(missing_files, manifest):
                try:
                    await keep(await download.fetch_files(missing, keep))
                    break
                except ContentGoneError as error:  # The caller may want the other files.
                    gone += error.files
    finally:
        engine.store.stagings.pop(staging_path.as_posix(), None)
        await asyncio.to_thread(remove_tree, staging_path)
    await engine.offers.offer(key, version, manifest)
    if gone:
        raise ContentGoneError(version.group, version.name, gone)


def _keep_staged(trash: Trash, origin: Origin, download: Download, file_hashes: set[bytes]) -> None:
    """Move the completely staged files to the trash, as snapshots. Blocks. Raises OSError."""
    staging = download.staging
    assert staging is not None
    staging.sync()
    rows = {}
    for entry in staging.manifest.files:
        if entry.file_hash in file_hashes:
            source = staging.path / entry.file_hash.hex()
            row = origin.entry(entry.path or "file", Signature.from_stat(link_status(source)))
            rows[source] = as_snapshot(row, entry.file_hash)
    trash.add(origin.folder, rows)
