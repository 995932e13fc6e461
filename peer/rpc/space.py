"""What takes up this device's disks: for `trimaran space`, and for the advice in every message about a full disk."""

from __future__ import annotations

import asyncio
import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from peer.home.ballast import drop_ballast_if_full, keep_ballast
from peer.rpc import last_copies
from peer.rpc.host import Host, handles
from peer.session.engine import Engine
from peer.storage.rows import ContentScope
from peer.storage.trash import TRASH
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import TrimaranError
from trimaran.formatting import format_size
from trimaran.hints import command_line
from trimaran.home import nested_homes
from trimaran.system.disk_usage import DiskUsage
from trimaran.system.mounts import mount_point_of
from trimaran.system.paths import existing_ancestor
from trimaran.version_cache import StoredVersion, VersionCache, is_unused


@handles(Client.space)
async def space(host: Host, free: bool, on_progress: r.OnProgress) -> list[r.SpaceUse]:
    engine = await host.engine()
    uses = await _measure(engine)
    if not free:
        return uses
    await _release(engine, on_progress)
    before: dict[tuple[str, str], int] = {
        (use.kind, use.path): use.size_bytes
        for use in uses
        if use.kind in ("history", "trash", "cache", "read-cache")
    }
    return [
        replace(use, released_bytes=max(0, before.get((use.kind, use.path), 0) - use.size_bytes))
        for use in await _measure(engine)
    ]


async def _measure(engine: Engine) -> list[r.SpaceUse]:
    copies, store = list(engine.store.copies.values()), engine.store
    # A file with several hard links counts for the first of these directories.
    roots: dict[Path, r.SpaceKind] = {
        Path(folder.path): "folder" for folder in engine.sync.copies.all_folders()
    }
    roots |= dict.fromkeys(
        (replica.inventory.folder for replica in engine.replicas.by_group.values()), "replica"
    )
    trashes = {root / TRASH for root in (*roots, *(copy.storage_root for copy in copies))}
    roots |= dict.fromkeys(trashes, "trash")
    roots |= dict.fromkeys((copy.staging_path for copy in copies if copy.staging), "unfinished")
    roots |= {store.history_chunks.folder: "history", _cache_root(engine): "cache"}
    roots |= {store.cache.folder: "read-cache", store.home.folder: "home"}

    def measure() -> list[r.SpaceUse]:
        # Each nested home reports itself.
        usage = DiskUsage({*roots, *nested_homes(store.home.folder)})
        sizes = Counter[tuple[r.SpaceKind, Path, Path]]()
        for root, kind in roots.items():
            disk = mount_point_of(existing_ancestor(root))
            sizes[kind, disk if kind in ("trash", "unfinished") else root, disk] += usage.of(root)
        return [
            r.SpaceUse(
                kind=kind, path=path.as_posix(), size_bytes=size_bytes, disk=disk.as_posix(),
                disk_bytes=shutil.disk_usage(disk).total, free_bytes=shutil.disk_usage(disk).free,
            )
            for (kind, path, disk), size_bytes in sizes.most_common()
        ]  # fmt: skip

    return await asyncio.to_thread(measure)


async def _release(engine: Engine, on_progress: r.OnProgress) -> None:
    await asyncio.to_thread(drop_ballast_if_full, engine.home.folder)
    await asyncio.to_thread(engine.store.cache.release_disk)
    cache, _ = await asyncio.to_thread(engine.cached_versions.open, _cache_root(engine))
    unused = await asyncio.to_thread(_unused_versions, cache)
    _, copied = await last_copies.in_cache(engine, unused, on_progress)
    kept = {version.content_directory for version in unused if version not in copied}
    await asyncio.to_thread(
        cache.remove_unused, [version for version in copied if version.content_directory not in kept]
    )
    # What is in no listed version can only be restored from here.
    rows = [
        row
        for row in await asyncio.to_thread(engine.history.dispensable_rows)
        if row.scope is ContentScope.GROUP
    ]
    confirmed = set(rows).difference(await last_copies.in_trash(engine, rows, on_progress))
    await asyncio.to_thread(engine.history.release, confirmed)
    await asyncio.to_thread(keep_ballast, engine.home.folder)


def _cache_root(engine: Engine) -> Path:
    return engine.settings.cache_root or engine.home.default_cache


def _unused_versions(cache: VersionCache) -> list[StoredVersion]:
    """Return the versions whose files no version uses that is in use, or that belongs to another cluster. Blocks."""
    own = {version.directory: version for version in cache.versions() if is_unused(version)}
    used = {
        version.content_directory
        for version in VersionCache(cache.root).versions()
        if version.directory not in own
    }
    return [version for version in own.values() if version.content_directory not in used]


async def advice(engine: Engine, path: str) -> tuple[str, ...]:
    """Return a sentence that says what would free the most on the disk of a path, or of the home for ""."""
    folders = {
        folder.path: [live.copy for live in engine.sync.copies.in_folder(folder)]
        for folder in engine.sync.copies.all_folders()
        if folder.receives and not folder.check and not folder.undoes_local_changes
    }
    store, place = engine.store, Path(path or engine.home.folder)

    @cache
    def device_of(path: Path) -> int:
        return existing_ancestor(path).stat().st_dev

    def remedies() -> Iterator[tuple[str, float]]:
        """Yield sentences, each with a gap for a size, and parts of those sizes."""
        device, is_beside_home = device_of(place), device_of(place) == device_of(store.home.folder)
        caches = f"Caches take {{}} of this disk. To release them: {command_line('space', free=True)}"
        history = f"The history takes {{}} of this disk. To limit it: {command_line('config', 'history_size', 'SIZE')}"
        trash = f"The trash takes {{}} of this disk. To delete it: {command_line('trash empty')}"
        for folder, is_snapshot, is_chunked, is_spare, size_bytes in store.index.trash_totals():
            if is_beside_home if is_chunked else device_of(Path(folder)) == device:
                yield caches if is_spare else history if is_snapshot else trash, size_bytes
        yield caches, store.cache.disk_bytes if is_beside_home else 0
        if device_of(_cache_root(engine)) == device:
            sizes = {
                found.content_directory: found.record.size_bytes
                for found in _unused_versions(VersionCache(_cache_root(engine)))
            }
            yield caches, sum(sizes.values())
        synced = f"Synced folders take {{}} of this disk. To keep a part only in the group: {command_line('sync free', 'PATH')}"
        for folder, copies in folders.items():
            for copy in copies if device_of(Path(folder)) == device else ():
                yield synced, store.index.count_files_and_bytes(copy)[1]

    def choose() -> str:
        sizes = Counter[str]()
        for sentence, size_bytes in remedies():
            sizes[sentence] += int(size_bytes)
        ((sentence, size_bytes),) = sizes.most_common(1)
        if size_bytes > shutil.disk_usage(existing_ancestor(place)).total // 100:
            return sentence.replace("{}", format_size(size_bytes), 1)
        return f"Trimaran can free little of this disk. To see what it takes: {command_line('space')}"

    with suppress(OSError, TrimaranError):
        return (await asyncio.to_thread(choose),)
    return ()


async def with_space_advice[Report: (r.SyncFolder, r.LocalReplica)](engine: Engine, report: Report) -> Report:
    """Add the `advice` to a report that mentions a full disk."""
    codes = [report.reason_code, *(share.code for share in report.skipped)]
    if isinstance(report, r.SyncFolder):
        codes += [question.kind for question in report.questions]
    is_full = "no-space" in codes
    return replace(report, advice="".join(await advice(engine, report.folder))) if is_full else report
