"""RPC handlers that derive the history of each file by comparing the manifests of a share's listed versions."""

from __future__ import annotations

import asyncio
import functools
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.api import types as t
from peer.download.history_manifests import fetch_missing
from peer.home.records import GroupKey
from peer.manifest import Entry, FileEntry, FolderEntry, Manifest
from peer.paths import conflict_original_path, covering_path, with_ancestors
from peer.rpc.host import Count, Host, handles
from peer.rpc.shares import files
from peer.rpc.shares.gone_versions import mark_gone
from peer.rpc.shares.references import resolve_reference, tags_of, unix_time
from peer.rpc.shares.versions import differences, read_history
from peer.session.engine import Engine
from peer.storage.rows import FileStatus
from state_machine import limits
from state_machine.schema.timestamps import rfc3339
from trimaran import reports as r
from trimaran.client import Client
from trimaran.formatting import format_count, format_names, format_size, format_time, format_user
from trimaran.rpc.files import ENTRIES_MAX, Files
from trimaran.structs import convert_struct
from trimaran.values import parse_path_in_group, parse_shared_name

_VERBS: Final = {"added": "added", "changed": "edited", "removed": "deleted", "renamed": "renamed"}
_EMPTY: Final = Manifest.of("folder", ())


class _Step(NamedTuple):
    """How a version differs from the newest readable version that it includes, if there is one."""

    version: t.FileView
    manifest: Manifest
    previous: t.FileView | None
    changes: list[r.Difference]
    own: list[r.Difference]  # The changes that were not made by a pruned, unreadable or merged version.


@handles(Client._log)
async def history(
    host: Host, shared: str, count: Count | None, since: float | None, on_note: r.OnNote
) -> r.History:
    group, typed_name, path = parse_path_in_group(shared)
    name, last = await resolve_reference(host, group, typed_name)
    engine = await host.engine()
    versions = await files.current_versions(host, group, name)
    listed_versions, head = versions, versions[-1]

    def selected[V: (t.FileView, r.HistoryEntry)](listed: list[V]) -> list[V]:
        listed = [
            version
            for version in listed
            if version.version <= (last or head.version) and (since is None or unix_time(version) >= since)
        ]
        return listed if count is None else listed[max(0, len(listed) - count) :]

    if not path and (
        wanted := selected(versions)
    ):  # The version before shows what the first one has changed.
        versions = versions[max(0, versions.index(wanted[0]) - 1) :]
    warnings = await fetch_manifests(engine, versions, on_note)
    key = engine.agent.credentials.require_group(group)
    # The size of each file that the result concerns. For a whole folder, those are its current files.
    sizes = {version.size_bytes for version in versions if version.kind == "file"}

    def of_share() -> list[r.HistoryEntry]:
        if head := engine.store.manifest(versions[-1].manifest_id):
            sizes.update(*(page.sizes for page in head.pages))
        return _describe_versions(engine, versions)

    def of_path() -> list[r.HistoryEntry]:
        changes: list[r.HistoryEntry] = []
        written = None  # The version of the last change.
        for step, old_path in _steps_across_renames(engine, versions, path):
            if not step.changes:
                # A restore can take the content from any seeded version that has it.
                if written and step.version.seeders and step.version.includes(written):
                    changes[-1] = replace(changes[-1], available="yes")
                continue
            written = step.version
            entries = list(step.manifest.subtree(old_path))
            contents = [entry for entry in entries if isinstance(entry, FileEntry) and entry.size_bytes]
            sizes.update(entry.size_bytes for entry in contents)
            size_bytes = sum(entry.size_bytes for entry in contents)
            change = replace(
                _history_entry(step.version, step.own),
                size_bytes=size_bytes,
                path=old_path,
                is_deleted=not entries,
                copies=None,
            )
            if not step.own:
                change = replace(change, changed_by="", summary=_summary("someone", step.changes), message="")
            statuses = engine.store.index.statuses(key, {entry.file_hash for entry in contents})
            if all(statuses.get(entry.file_hash) == FileStatus.UNCHANGED for entry in contents):
                change = replace(change, available="yes")
            changes.append(change)
        return changes

    changes = [
        replace(change, tags=tags_of(head, change.version))
        for change in selected(await asyncio.to_thread(of_path if path else of_share))
    ]
    changes = await mark_gone(engine, listed_versions, changes)
    bytes_max = await asyncio.to_thread(engine.history.file_bytes_max)
    if head.is_automatic and max(sizes, default=0) > bytes_max:
        warnings.append(
            f"Files over {format_size(bytes_max)} are too large for this device's history. "
            "To keep their earlier versions, the group needs a device that stores its whole history."
        )
    return r.History(changes=changes, warnings=warnings)


async def recent_changes(host: Host, group: str, name: str, count: int) -> list[r.HistoryEntry]:
    """Describe the last `count` versions of a share, oldest first. Raises `TrimaranError`."""
    engine = await host.engine()
    versions = (await read_history(host, group, name))[-count - 1 :]
    await fetch_manifests(engine, versions)
    return (await asyncio.to_thread(_describe_versions, engine, versions))[-count:]


def _describe_versions(engine: Engine, versions: Sequence[t.FileView]) -> list[r.HistoryEntry]:
    """Return an entry for each version of a share. Blocks."""
    entries = {version.version: _history_entry(version, []) for version in versions}
    for step in _steps(engine, versions):
        deleted_count = sum(
            change.change == "removed" and change.old_bytes is not None for change in step.own
        )
        entries[step.version.version] = _history_entry(step.version, _by_directory(step), deleted_count)
    return list(entries.values())


def _by_directory(step: _Step) -> list[r.Difference]:
    """Return a step's own changes, in which a directory that was deleted or renamed stands for its files."""
    has_path = functools.cache(step.manifest.has_path)
    changes = {}
    for change in step.own:
        summarized, old_path = change, change.old_path or change.path
        if change.change in ("removed", "renamed"):
            gone = next(
                (outer for outer in reversed(with_ancestors([old_path])) if not has_path(outer)), old_path
            )
            below = old_path.removeprefix(gone)
            if change.path.endswith(below):
                summarized = replace(
                    change, path=change.path.removesuffix(below), old_path=change.old_path and gone
                )
        changes[summarized.change, summarized.path] = summarized
    return list(changes.values())


def _is_chosen_conflict_copy(engine: Engine, step: _Step, path: str) -> bool:
    """Return whether a removed path is a conflict copy that has taken its original's place. Blocks."""
    original = conflict_original_path(path)
    previous = engine.store.manifest(step.previous.manifest_id) if original and step.previous else None
    if original is None or previous is None:
        return False
    copy, kept = previous.find(path), step.manifest.find(original)
    return copy is not None and kept is not None and copy.file_hash == kept.file_hash


@handles(Files.deleted_from)
async def deleted_files(host: Host, shared: str, on_note: r.OnNote) -> r.DeletedFiles:
    engine = await host.engine()
    versions = await read_history(host, *parse_shared_name(shared))
    warnings = await fetch_manifests(engine, versions, on_note)
    head = await engine.downloads.manifest_of(versions[-1])

    def find() -> list[r.DeletedFile]:
        found = {}
        for step in _steps(engine, versions):
            sizes: Counter[str] = Counter()
            for change in step.changes:
                if change.change != "removed" or _is_chosen_conflict_copy(engine, step, change.path):
                    continue
                # A directory that was deleted as a whole stands for its files.
                for path in reversed(with_ancestors([change.path])):
                    if path in sizes or not (any(step.manifest.subtree(path)) or any(head.subtree(path))):
                        sizes[path] += change.old_bytes or 0
                        break
            is_own = any(change.change == "removed" for change in step.own)
            for path, size_bytes in sizes.items():
                assert step.previous is not None
                found[path] = r.DeletedFile(
                    path=path,
                    version=step.previous.version,
                    size_bytes=size_bytes,
                    removed_by=step.version.shared_by if is_own else "",
                    removed_at=step.version.shared_at,
                )
        if len(found) > ENTRIES_MAX:
            warnings.append(f"Only the last {ENTRIES_MAX:,} deletions are listed.")
        return sorted(found.values(), key=lambda file: file.version)[-ENTRIES_MAX:]

    return r.DeletedFiles(files=await asyncio.to_thread(find), warnings=warnings)


async def last_states(
    engine: Engine,
    versions: Sequence[t.FileView],
    head: Manifest,
    path: str,
    deleted_in: range | None,
    on_note: r.OnNote,
) -> tuple[dict[int, list[Entry]], list[str]]:
    """Return the last state of each entry that was deleted at or below a path, by version number, and warnings.

    An entry is left out if its place is taken, either in `head` or by an entry that was deleted later.
    `deleted_in` has the numbers of the versions whose deletions count, or is None for all.
    """
    warnings = await fetch_manifests(engine, versions, on_note)

    def find() -> dict[int, list[Entry]]:
        deleted = []
        for step in _steps(engine, versions, path):
            if deleted_in is not None and step.version.version not in deleted_in:
                continue
            if step.previous and (old := engine.store.manifest(step.previous.manifest_id)):
                removed = (change.path for change in step.changes if change.change == "removed")
                deleted += [(step.previous.version, old.entry_at(inner)[0]) for inner in removed]
        newest_first = ((number, entry) for number, entry in reversed(deleted) if entry is not None)
        return fitting_entries(newest_first, head.subtree(path))

    return await asyncio.to_thread(find), warnings


def fitting_entries(
    candidates: Iterable[tuple[int, Entry]], present: Iterable[Entry]
) -> dict[int, list[Entry]]:
    """Return the entries whose place is taken neither by a `present` entry nor by an earlier candidate.

    Each candidate has a number that identifies its version, and the result is grouped by that number.
    """
    taken: set[str] = set()
    files: set[str] = set()

    def take_place(entry: Entry) -> None:
        taken.update(with_ancestors([entry.path]))
        if not isinstance(entry, FolderEntry):
            files.add(entry.path)

    for entry in present:
        take_place(entry)
    found: defaultdict[int, list[Entry]] = defaultdict(list)
    for number, entry in candidates:
        if entry.path not in taken and not covering_path(entry.path, files):
            found[number].append(entry)
            take_place(entry)
    return found


async def fetch_manifests(
    engine: Engine,
    versions: Sequence[t.FileView],
    on_note: r.OnNote = lambda _: None,
    *,
    includes_files: bool = False,
) -> list[str]:
    """Fetch a folder's missing manifests from online peers, newest first. Return warnings about gaps in the history.

    With `includes_files`, those of a single file's versions are fetched too.
    """
    head = versions[-1]
    await engine.agent.ensure_token(head.group)
    group = engine.agent.credentials.require_group(head.group)
    if head.withdrawn_revision:
        await engine.offers.withdrawn_content(group, head.share_id)
    wanted = [version for version in versions if includes_files or version.kind != "file"]
    missing = await fetch_missing(engine.fetcher, engine.downloads, group, wanted, on_note)
    warnings = []
    if missing:
        warnings.append(
            f"The changes in {format_count(len(missing), 'version')} are unknown, because no device has sent them."
        )
    if head.evicted_until:
        warnings.append(
            f"The history has reached a limit, and is complete only since {format_time(head.evicted_until)}."
        )
    return warnings


def _readable_manifest(engine: Engine, version: t.FileView) -> Manifest | None:
    """Return a version's saved manifest, as if it had never had its blocked files. Blocks."""
    manifest, group_id = (
        engine.store.manifest(version.manifest_id),
        engine.agent.credentials.group_id(version.group),
    )
    withdrawn = engine.store.withdrawn_from(GroupKey(version.group, group_id or 0), version.share_id)
    return manifest and withdrawn.without_blocked(manifest)


def earlier_paths(engine: Engine, versions: Sequence[t.FileView], path: str) -> list[tuple[Manifest, str]]:
    """Return each manifest in which a file or directory had another name, with that name. Blocks."""
    steps = _steps_across_renames(engine, versions, path)
    return [(step.manifest, old_path) for step, old_path in steps if old_path != path]


def _steps(engine: Engine, versions: Sequence[t.FileView], path: str = "") -> Iterator[_Step]:
    """Yield the readable versions of a folder with their changes at or below `path`, oldest first. Blocks."""
    # Since this time, the retention policy has kept the versions that deleted files.
    retained_since = max(
        rfc3339(int(time.time() * 1000) - limits.HISTORY_RETENTION_MS), versions[-1].evicted_until or ""
    )
    readable: list[t.FileView] = []
    for index, version in enumerate(versions):
        manifest = _readable_manifest(engine, version)
        if manifest is None or manifest.kind == "file":
            continue
        previous = next(filter(version.includes, reversed(readable)), None)
        readable.append(version)
        if previous is None and not path:
            continue
        old = _readable_manifest(engine, previous) if previous else None
        changes = differences(old or _EMPTY, manifest, version.name, path)
        is_next = previous is versions[index - 1] and version.continues(previous)
        is_child = is_next and version.parent_id == versions[index - 1].version_id
        stamp = version.lineage.stamp
        own = []
        for change in changes:
            entry, _ = manifest.entry_at(change.path)
            if entry is None:
                is_own = is_child or (is_next and version.shared_at > retained_since)
            else:
                is_own = not version.parent_id or stamp in (entry.stamp, version.lineage.revert_stamp)
            if is_own:
                own.append(change)
        yield _Step(version, manifest, previous, changes, own)


def _steps_across_renames(
    engine: Engine, versions: Sequence[t.FileView], path: str
) -> Iterator[tuple[_Step, str]]:
    """Yield the steps of a path, after those of the path that it was renamed from, each with its path. Blocks."""
    steps = _steps(engine, versions, path)
    if (first := next((step for step in steps if step.changes), None)) is None:
        return
    if old_path := _renamed_from(engine, first, path):
        yield from _steps_across_renames(engine, versions[: versions.index(first.version)], old_path)
        rename = [r.Difference(path=path, change="renamed", old_path=old_path)]
        first = first._replace(changes=rename, own=rename if first.own else [])
    yield from ((step, path) for step in chain([first], steps))


def _renamed_from(engine: Engine, step: _Step, path: str) -> str:
    """Return the path that a file or directory had before the step that added it, or "" if it is new. Blocks."""
    previous = engine.store.manifest(step.previous.manifest_id) if step.previous else None
    if previous is None:
        return ""
    for change in differences(previous, step.manifest, step.version.name):
        below = change.path.removeprefix(path)
        if not (change.old_path and change.old_path.endswith(below) and covering_path(change.path, {path})):
            continue
        old_path = change.old_path.removesuffix(below)
        # A directory that still exists was not renamed, although one of its files has moved.
        if not any(step.manifest.subtree(old_path)):
            return old_path
    return ""


def _history_entry(
    version: t.FileView, own: Sequence[r.Difference], deleted_count: int = 0
) -> r.HistoryEntry:
    available = "no"
    if version.seeders or version.leechers:
        available = "yes" if version.seeders else "maybe"
    verb = "changed" if version.parent_id else "shared"
    summary = (
        _summary(version.shared_by, own, deleted_count)
        if own
        else f"{format_user(version.shared_by)} {verb} {version.name}"
    )
    if version.is_restore:
        restored = [change.path for change in own if change.change != "removed"]
        summary = f"{format_user(version.shared_by)} restored {format_names(restored or [version.name], 2)}"
    return convert_struct(
        version, r.HistoryEntry, available=available, changed_by=version.shared_by, summary=summary
    )


def _summary(author: str, changes: Sequence[r.Difference], deleted_count: int = 0) -> str:
    """Return a sentence such as "ben edited a.md, b.md and 3 more; deleted c.md".

    `deleted_count` is the number of deleted files, including those in the directories among the changes.
    """
    resolved = {
        change.path: conflict_original_path(change.path) for change in changes if change.change == "removed"
    }
    originals = set(resolved.values())
    paths = defaultdict(list)
    for change in changes:
        if original := resolved.get(change.path):
            paths["resolved the conflict in"].append(original)
        elif change.change != "changed" or change.path not in originals:
            paths[_VERBS[change.change]].append(
                f"{change.old_path} to {change.path}" if change.old_path else change.path
            )
    clauses = {verb: f"{verb} {format_names(names, 2)}" for verb, names in paths.items()}
    if "deleted" in clauses and deleted_count > len(resolved):
        clauses["deleted"] += f" ({deleted_count:,} files)"
    return f"{format_user(author)} " + "; ".join(clauses.values())
