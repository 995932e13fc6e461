"""The RPC handler that compares this device's copies of a share with their versions."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from cluster.api import types as t
from peer.manifest import Manifest
from peer.manifest_folder import ManifestFolder
from peer.paths import covering_path, parent_of, with_ancestors
from peer.rpc.host import Host, handles
from peer.rpc.shares.references import resolve_reference
from peer.session.engine import Engine
from peer.storage.plan import Selector, TargetEntry, target_entries
from peer.storage.rows import FOLDER, FileStatus
from peer.storage.threads import OnRead
from peer.storage.tree_check import Difference, TreeCheck
from peer.sync.privacy.scan_options import saved_scan_options
from peer.sync.scan.comparison import ALL_PATHS
from peer.sync.state.live_copy import LiveCopy
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import IntegrityError, NotFoundError
from trimaran.formatting import format_count
from trimaran.hints import command_line
from trimaran.values import parse_shared_name
from trimaran.version_cache import FILES, MANIFEST, REVOKED, StoredVersion, split_hash

type Differences = dict[Path, Difference]

_FAULTY: Final = (r.State.CHANGED, r.State.MISSING, r.State.FAILED)


@handles(Client.verify)
async def verify(host: Host, shared: str) -> r.Transfer:
    engine = await host.engine()
    group, typed = parse_shared_name(shared)
    (name, manifest_id), number = split_hash(typed), None
    if not manifest_id:  # A hash identifies a local copy even without a tracker.
        name, number = await resolve_reference(host, group, typed)

    def is_meant(version: int, version_manifest_id: str) -> bool:
        return number in (None, version) and manifest_id in ("", version_manifest_id)

    is_replicated = await engine.replicas.verify(group, name)
    rows = []
    in_copies: Differences = {}
    for live in [live for live in engine.sync.copies.by_name(group, name) if live.is_saved]:
        base = live.copy.base
        if name == typed or (base is not None and is_meant(base.version, base.manifest_id)):
            row, differences = await _verify_copy(engine, live)
            rows.append(row)
            in_copies |= differences
    cached = await engine.cached_versions.find(group, name)
    cached = await asyncio.to_thread(
        lambda: [
            version
            for version in cached
            if is_meant(version.record.version, version.record.manifest_id)
            and REVOKED not in engine.cached_versions.marks.of(version)
        ]
    )
    in_cache, cached_bytes = await engine.file_threads.run(
        lambda on_read: _verify_cached(cached, on_read), author=None
    )
    if in_copies or in_cache:
        raise _differences_error(shared, in_copies, in_cache)
    if faulty := next((row for row in rows if row.state in _FAULTY), None):
        raise IntegrityError(
            f"{shared} has changed on this device: {faulty.reason or faulty.state.value}.",
            code="integrity",
            hint="If the change is intended, share it again. Otherwise, repair it by downloading it with --replace.",
        )
    if rows:
        return rows[-1]
    if cached:
        newest = max(cached, key=lambda version: version.record.version)
        size_bytes, path = cached_bytes, newest.files_root.as_posix()
        number, manifest_id = newest.record.version, newest.record.manifest_id
    elif is_replicated and (head := await _replicated_version(host, group, typed)):
        size_bytes, path, number, manifest_id = head.size_bytes, "", head.version, head.manifest_id
    else:
        raise NotFoundError(
            f"This device has no copy of {shared}.",
            code="not-downloading",
            hint=f"To see what it has, run `{command_line('transfer list')}` and `{command_line('cache list')}`.",
        )
    return r.Transfer(
        group=group,
        name=name,
        state=r.State.COMPLETE,
        done_bytes=size_bytes,
        size_bytes=size_bytes,
        manifest_id=manifest_id,
        path=path,
        version=number,
    )


async def _replicated_version(host: Host, group: str, typed: str) -> t.FileView | None:
    """Return the version that a name refers to, if this device's replica has it."""
    engine = await host.engine()
    version = await engine.downloads.find_version(group, *await resolve_reference(host, group, typed))
    key = engine.agent.credentials.require_group(group)
    return version if engine.offers.is_replicated(key, version.share_id, version.manifest_id) else None


async def _verify_copy(engine: Engine, live: LiveCopy) -> tuple[r.Transfer, Differences]:
    """Hash a working copy, and compare it with its version unless that is still being downloaded."""
    # A download that is restarted hashes its staged files.
    async with engine.sync.copies.suspended(live, cancels=live.download is not None):
        await engine.sync.scanner.scan(live, suspect=ALL_PATHS)
        row, copy = engine.sync.transfers.transfer_row(live), live.copy
        if copy.base is None or live.has_unfinished_download:
            return row, {}
        manifest = await engine.downloads.manifest_of(copy.base)

        def compare(on_read: OnRead) -> Differences:
            found = _check_of_copy(engine, live, manifest).differences(on_read)
            return {copy.parent / path: difference for path, difference in found.items()}

        return row, await engine.file_threads.run(compare, author=None)


def _check_of_copy(engine: Engine, live: LiveCopy, manifest: Manifest) -> TreeCheck:
    """Prepare the comparison of a working copy that was just hashed. Blocks."""
    copy, folder, store = live.copy, live.synced_folder, engine.store
    entries, rows = target_entries(manifest, copy.top), dict(store.index.iter_rows(copy))
    selector = Selector(copy.selection if folder is None else folder.selection)
    selected = target_entries(manifest, copy.top, selector) if manifest.kind == "folder" else entries
    blocked = store.withdrawn_from(copy.group, copy.share_id).blocked_hashes(manifest)

    def is_skipped(path: str, is_folder: bool) -> bool:
        if path in entries and entries[path].content in blocked:
            return True
        if folder is None or path in selected:
            return False
        # A directory that is not included may have files that are.
        is_left_out = selector.excludes(path, is_folder=True) if is_folder else not selector.selects(path)
        return is_left_out or covering_path(path, copy.hook_output) is not None

    def is_intact(path: str) -> bool | None:
        row = rows.get(path)
        if row is None or row.content != entries[path].content:
            return None
        return row.status is FileStatus.UNCHANGED

    return TreeCheck(
        Path(copy.path),
        entries,
        saved_scan_options(store, copy, folder),
        is_required=lambda path: path in selected or (folder is None and path in rows),
        is_skipped=is_skipped,
        is_intact=is_intact,
        writable_folder=copy.storage_root,
    )


def _verify_cached(versions: Sequence[StoredVersion], on_read: OnRead) -> tuple[Differences, int]:
    """Hash cached versions, and return their differences and their total size. Blocks."""
    # Versions with the same content have a common directory, of which each may list another part.
    by_root: defaultdict[Path, list[StoredVersion]] = defaultdict(list)
    for version in versions:
        by_root[version.files_root].append(version)
    differences: Differences = {}
    size_bytes = 0
    for root, same in by_root.items():
        recorded = {
            f"{FILES}/{file.path}": TargetEntry(file.file_hash, file.size_bytes, file.executable)
            for version in same
            for file in version.record.files()
        }
        found = _check_of_cached(same, recorded).differences(on_read)
        if root.parent.exists():  # It may have been evicted meanwhile.
            differences |= {root.parent / path: difference for path, difference in found.items()}
            size_bytes += sum(entry.size_bytes for entry in recorded.values())
    for path in [path for path, difference in differences.items() if difference is Difference.CHANGED]:
        with suppress(OSError):  # A new time makes the next hit hash the file, and have it repaired.
            if _is_file(path):
                os.utime(path)
    return differences, size_bytes


def _check_of_cached(same: Sequence[StoredVersion], recorded: Mapping[str, TargetEntry]) -> TreeCheck:
    """Prepare the comparison of a content directory, given its versions and the files in their records. Blocks."""
    first, root = same[0], same[0].files_root
    manifest = ManifestFolder(first.directory / MANIFEST).load(first.record.manifest_id)
    entries = {
        **dict.fromkeys(with_ancestors({FILES, *map(parent_of, recorded)}), TargetEntry(FOLDER)),
        **recorded,
    }
    if manifest is not None and manifest.kind == "folder":
        entries = target_entries(manifest, FILES)
    is_whole = any(not version.record.selections for version in same)
    return TreeCheck(
        root,
        entries,
        is_required=lambda path: is_whole or path in recorded,
        # Release 1.0 has stored no manifest, so the links and the empty directories are unknown.
        is_skipped=lambda path, _: (
            manifest is None and path not in entries and not _is_file(root.parent / path)
        ),
        writable_folder=root.parents[1],
    )


def _is_file(path: Path) -> bool:
    return path.is_file(follow_symlinks=False)


def _differences_error(shared: str, in_copies: Differences, in_cache: Differences) -> IntegrityError:
    differences, hints = in_copies | in_cache, []
    if Difference.ADDED in differences.values():
        hints.append("Added files stay until you share them or move them away.")
    if set(in_copies.values()) - {Difference.ADDED}:
        hints.append(
            "If a change is intended, share it again. Otherwise, repair it by downloading it with --replace."
        )
    if set(in_cache.values()) - {Difference.ADDED}:
        hints.append(
            "The next request repairs the files of a writable cache. "
            f"For any other difference: {command_line('cache clear', in_use=True)}"
        )
    first = _printable(next(iter(differences)))
    return IntegrityError(
        f"{shared} has changed on this device: {format_count(len(differences), 'difference')}, first at {first}.",
        code="integrity",
        hint=" ".join(hints),
        details=tuple(f"{difference}: {_printable(path)}" for path, difference in differences.items()),
    )


def _printable(path: Path) -> str:
    """Return a path as text that can be sent, even if an added name is not UTF-8."""
    return path.as_posix().encode(errors="backslashreplace").decode()
