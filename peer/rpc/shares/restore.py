"""The RPC handlers of `restore`, which bring back a share, a version or one path, and the deletion of paths.

Peers exchange content only within the swarm of one version. A restored version therefore needs a seeder. If it would
have none, this device first collects the content from the peers that have parts of it, and keeps it as hidden trash
entries (snapshots) in its home.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, pairwise
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.api import types as t
from peer.download.download import Download
from peer.download.errors import BlockedFileError, share_label
from peer.errors import translated_errors
from peer.home.records import GroupKey
from peer.manifest import Entry, FileEntry, FolderEntry, Manifest, ManifestError, Page
from peer.paths import covering_path, parent_of, path_in_share, temporary_name, with_ancestors
from peer.rpc.host import Count, Host, handles
from peer.rpc.shares.files import announce_all_versions, check_message, get_with_consent
from peer.rpc.shares.history import history as path_history
from peer.rpc.shares.history import last_states
from peer.rpc.shares.versions import read_history
from peer.session.engine import Engine
from peer.sharing.publish import publish_manifest
from peer.storage.index import FileStatus, Signature
from peer.storage.store import Store
from peer.storage.trash import Origin, Trash, as_snapshot
from peer.storage.withdrawn import WithdrawnContent
from peer.sync.planning.situation import Presence
from state_machine import commands as c
from state_machine.schema.lineage import next_lineage
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import (
    ConflictError,
    NotFoundError,
    TrimaranError,
    UnfinishedError,
    usage_error,
)
from trimaran.formatting import format_names
from trimaran.hints import command_line
from trimaran.rpc.files import Files
from trimaran.structs import convert_struct
from trimaran.system.entries import link_status, remove_tree
from trimaran.tasks import finish_in_thread
from trimaran.values import parse_path_in_group, split_version

POLL_SECONDS: Final = 0.2

log = logging.getLogger("trimaran.peer.sync")


async def remove_paths(
    host: Host, group: str, name: str, paths: list[str], *, keeps_parents: bool = True
) -> t.Done:
    """Publish one version of a folder without these paths. Raises `TrimaranError` if it has none of them.

    With `keeps_parents`, a directory that loses its last entry stays, as it does in a file manager.
    """
    if not paths or not all(paths):
        raise usage_error("Name the paths to delete. Nothing was changed.")
    engine, history = await host.engine(), await read_history(host, group, name)
    parent = await engine.downloads.fetch_manifest(history[-1], engine.timings.give_up_seconds)
    deletions = await asyncio.to_thread(
        lambda: {entry.path: None for path in paths for entry in parent.subtree(path)}
    )
    if not deletions:
        raise _no_such_path(history[-1], paths[0])
    manifest = await asyncio.to_thread(parent.edited, deletions, parent.busy)
    if keeps_parents:
        manifest = await asyncio.to_thread(_with_emptied_parents, parent, manifest, set(paths))
    published = await _publish_edit(
        engine, history, parent, manifest, "", is_restore=False, is_seeded_by_replica=False
    )
    await _update_send_only_folders(host, published)
    return t.Done(revision=published.version_id)


def _with_emptied_parents(before: Manifest, after: Manifest, removed: set[str]) -> Manifest:
    """Add to `after` the directories that have lost their last entry, unless they were removed too. Blocks."""
    parents = {parent_of(path) for path in removed if before.has_path(path)} - {""}
    emptied = {path for path in parents if not after.has_path(path) and not covering_path(path, removed)}
    innermost = emptied.difference(with_ancestors(map(parent_of, emptied)))
    return after.edited({path: FolderEntry(path) for path in innermost}, before.busy)


@handles(Files.deleted)
async def list_deleted(host: Host, group: str) -> list[t.RemovedView]:
    return [file for file in (await host.read(t.ListRemoved(group))).files if not file.purged]


@handles(Client.restore)
async def restore(
    host: Host,
    shared: str,
    previous: bool,
    message: str,
    file_id: Count | None,
    orphaned: bool,
    deleted_in: str,
) -> t.FileView | r.RestoredFile:
    group, typed_name, path = parse_path_in_group(shared)
    name, number = split_version(typed_name)
    if previous and number is not None:
        raise usage_error("Specify either NAME@N or --previous. Nothing was restored.")
    is_plain = number is None and not (previous or orphaned or file_id is not None)
    if deleted_in and not is_plain:
        raise usage_error("--deleted-in takes no other version. Nothing was restored.")
    if is_plain and (path or deleted_in or await _is_only_a_listed_folder(host, group, name)):
        return await _undelete(host, group, name, path, message, _parse_versions(deleted_in))
    if number is None and path:
        number = await _earlier_state(host, f"{group}/{name}", path)
    elif previous:
        number = await _previous_number(host, group, name)
    if number is None and not message:
        if orphaned:
            return await (await host.engine()).replicas.publish_orphans(group, name)
        return await _restore_deleted(host, group, name, file_id)
    if number is None or file_id is not None or orphaned:
        raise usage_error(
            "--message needs an earlier version (NAME@N). "
            "--file-id and --orphaned are for a deleted share (NAME).",
            f"To list the versions: {command_line('log', f'{group}/{name}')}",
        )
    check_message(message)
    await announce_all_versions(host, group, name)
    history = await read_history(host, group, name)
    if path:
        restored = await _update_send_only_folders(
            host, await _restore_path(host, history, number, path, message)
        )
    else:
        restored = await _restore_version(host, history, number, message or f"Restore version {number}")
    return replace(restored, source_version=number, is_unchanged=restored.version == history[-1].version)


async def _restore_version(
    host: Host, history: Sequence[t.FileView], number: int, message: str
) -> r.RestoredFile:
    group, name = history[-1].group, history[-1].name
    version = next((listed for listed in history[:-1] if listed.version == number), None)
    if version is not None and (restored := await _restore_without_blocked(host, history, version, message)):
        return await _update_send_only_folders(host, restored)
    if version is not None and version.leechers and not version.seeders:
        engine = await host.engine()
        # If some content is missing, the trackers reject the revert, with an error that says what to do.
        with suppress(UnfinishedError), translated_errors():
            await _collect(engine, version)
            await engine.offers.flush()
    with _suggesting_available_version(history, number):
        response = await host.write(c.RevertFile(group, name, number, message=message))
    return await _update_send_only_folders(host, response.file)


async def _restore_without_blocked(
    host: Host, history: Sequence[t.FileView], version: t.FileView, message: str
) -> t.FileView | None:
    """Publish the other files of a version that has blocked ones. Return None if it has none, and so can be reverted to."""
    if not history[-1].withdrawn_revision:
        return None
    engine, head = await host.engine(), history[-1]
    withdrawn = await _withdrawn_from(engine, head)
    if not withdrawn.is_enforced or not (version.seeders or version.leechers):
        return None
    listed = await engine.downloads.fetch_manifest(version, engine.timings.give_up_seconds)
    if not await asyncio.to_thread(withdrawn.blocked_in, listed):
        return None
    if "file" in (version.kind, head.kind):
        raise BlockedFileError(version, "")
    manifest = await asyncio.to_thread(withdrawn.without_blocked, listed)
    if manifest.has_content_of(await engine.downloads.fetch_manifest(head, engine.timings.give_up_seconds)):
        return head
    entries = await asyncio.to_thread(list, manifest.subtree(""))
    await _collect_entries(engine, history, version, "", entries)
    return await publish_restore(host, history, manifest, entries, message)


async def _withdrawn_from(engine: Engine, head: t.FileView) -> WithdrawnContent:
    """Return the withdrawn content of a share, at least as new as a head that was just read. Raises `TrimaranError`."""
    with translated_errors():
        await engine.agent.ensure_token(head.group)
    key = engine.agent.credentials.require_group(head.group)
    engine.agent.views.apply(key, head)
    return await engine.offers.withdrawals.current(key, head.share_id)


@contextmanager
def _suggesting_available_version(
    history: Sequence[t.FileView], number: int, path: str = ""
) -> Iterator[None]:
    """If the block fails while version `number` has no seeder, suggest the newest earlier version that has one."""
    try:
        yield
    except (ConflictError, UnfinishedError) as error:
        if isinstance(error, UnfinishedError):
            error.hint = f"Try again when a device that has version {number} is online."
        seeded = [version for version in history if version.seeders and version.version <= number]
        if seeded and seeded[-1].version != number:
            other = f"{share_label(seeded[-1])}@{seeded[-1].version}/{path}".rstrip("/")
            error.hint = f"Start a device that has version {number}, or go back further: {command_line('restore', other)}"
        raise


async def _previous_number(host: Host, group: str, name: str) -> int:
    """Return the number of the version before the head. Half-written versions are skipped, as mirrors skip them."""
    history = await read_history(host, group, name)
    for version in reversed(history[:-1]):
        if not version.is_busy:
            return version.version
    raise NotFoundError(f"{group}/{name} has no earlier version. Nothing was restored.", code="not-found")


async def _earlier_state(host: Host, share: str, path: str) -> int:
    """Return the number of the version that wrote a path's previous content."""
    changes = (await path_history(host, f"{share}/{path}")).changes
    writes = changes[:1] + [change for before, change in pairwise(changes) if change.path == before.path]
    earlier = [change.version for change in writes[:-1] if not change.is_deleted]
    if earlier:
        return earlier[-1]
    if changes:
        raise NotFoundError(f"{share}/{path} has no earlier version. Nothing was restored.", code="not-found")
    raise _version_required(share, path)


def _version_required(share: str, path: str) -> TrimaranError:
    path, typed_number = split_version(path)
    return usage_error(
        "To restore this path, put the version after the share's name. Nothing was restored.",
        f"List the versions with `{command_line('log', f'{share}/{path}')}`, then run: "
        + command_line("restore", f"{share}@{typed_number or 'N'}/{path}"),
    )


async def _update_send_only_folders(host: Host, head: t.FileView) -> r.RestoredFile:
    """Apply a restore to this device's send-only folders, which would otherwise stop publishing.

    A folder with unpublished changes is left as it is, with a warning.
    """
    if (engine := host.running_engine) is None:
        return convert_struct(head, r.RestoredFile)
    warnings = []
    for live in engine.sync.copies.by_name(head.group, head.name):
        copy, folder = live.copy, live.synced_folder
        if folder is None or folder.receives or copy.share_id != head.share_id:
            continue
        await engine.sync.scanner.scan(live)
        changes = sorted(repr(path_in_share(path) or path) for path in live.local.observation.modified)
        if not changes and live.local.disk.presence is Presence.PRESENT:
            with suppress(TrimaranError, TimeoutError):
                async with asyncio.timeout(engine.timings.restore_wait_seconds):
                    await get_with_consent(host, head.group, head.name, copy.output, (), "", lambda _: None)
                continue
        why = f", because it has unshared changes ({format_names(changes)})" if changes else ""
        update = command_line("get", share_label(head), output=copy.output, replace=True)
        warnings.append(f"{copy.path} was not updated{why}. It is not shared again until you run: {update}")
    return convert_struct(head, r.RestoredFile, warnings=warnings)


async def _restore_deleted(
    host: Host, group: str, name: str, file_id: int | None
) -> t.FileView | r.RestoredFile:
    """Restore a deleted share, and warn if no device offers it soon afterwards.

    The trackers cannot know in advance who still has the content, because devices stop announcing a deleted share.
    """
    restored = (await host.write(c.RestoreFile(group, name, file_id=file_id))).file
    # The restore has taken effect, so a failure from here on only causes the warning.
    with suppress(TimeoutError, TrimaranError):
        async with asyncio.timeout(host.settings.timings.restore_wait_seconds):
            while not (await read_history(host, group, name))[-1].seeders:  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
            return restored
    warning = (
        "No reachable device has all of it yet. It becomes available when a device that has it is online."
    )
    return convert_struct(restored, r.RestoredFile, warnings=[warning])


async def _restore_path(
    host: Host, history: Sequence[t.FileView], number: int, path: str, message: str
) -> t.FileView:
    """Publish the current version with one file or directory as it was in an earlier version."""
    engine = await host.engine()
    downloads, group, name = engine.downloads, history[-1].group, history[-1].name
    earlier, head = (
        await downloads.find_version(group, name, number),
        await downloads.find_version(group, name),
    )
    with _suggesting_available_version(history, number, path):
        is_online = earlier.seeders or earlier.leechers
        patience_seconds = (
            engine.timings.give_up_seconds if is_online else engine.timings.restore_wait_seconds
        )
        earlier_manifest = await downloads.fetch_manifest(earlier, patience_seconds)
    head_manifest = await downloads.fetch_manifest(head, engine.timings.give_up_seconds)
    withdrawn = await _withdrawn_from(engine, head)
    earlier_manifest = await asyncio.to_thread(withdrawn.without_blocked, earlier_manifest)
    old_path = path
    if not any(earlier_manifest.subtree(path)):  # It may have been renamed since.
        changes = (await path_history(host, f"{group}/{name}/{path}")).changes
        old_path = next((change.path for change in reversed(changes) if change.version <= number), path)
    entries = await asyncio.to_thread(
        lambda: [
            replace(entry, path=path + entry.path.removeprefix(old_path))
            for entry in earlier_manifest.subtree(old_path)
        ]
    )
    manifest = await asyncio.to_thread(with_entries, head_manifest, entries, path, earlier)
    if manifest.has_content_of(head_manifest):
        return head
    await _collect_entries(engine, history, earlier, old_path, entries)
    message = message or f"Restore a path from version {number}"
    return await publish_restore(host, [*history, head], manifest, entries, message)


async def _is_only_a_listed_folder(host: Host, group: str, name: str) -> bool:
    """Whether a name is that of a shared folder, and of no deleted share that the user could mean instead."""
    if any(share.name == name for share in await list_deleted(host, group)):
        return False
    try:
        return (await host.read(t.ShowFile(group, name))).file.kind == "folder"
    except NotFoundError:
        return False


def _parse_versions(text: str) -> range | None:
    """Return the version numbers "N" or "N-M", or None for "". Raises `UsageError`."""
    if not text:
        return None
    match = re.fullmatch(r"([0-9]{1,18})(?:-([0-9]{1,18}))?", text)
    numbers = range(int(match[1]), int(match[2] or match[1]) + 1) if match else None
    if not numbers:
        raise usage_error(
            f"{text!r} is not a version, such as 14, or a range, such as 14-16. Nothing was restored."
        )
    return numbers


async def _undelete(
    host: Host, group: str, name: str, path: str, message: str, deleted_in: range | None
) -> r.RestoredFile:
    """Bring back a deleted file, or every file that was deleted from a directory, each in its last state.

    With `deleted_in`, only the deletions of those versions are undone.
    """
    check_message(message)
    await announce_all_versions(host, group, name)
    engine, history = await host.engine(), await read_history(host, group, name)
    if deleted_in is not None and all(version.version not in deleted_in for version in history):
        raise NotFoundError(
            f"The history of {group}/{name} has no version {deleted_in.start}. Nothing was restored.",
            code="not-found",
            hint=f"To list the versions: {command_line('log', f'{group}/{name}')}",
        )
    head = await engine.downloads.fetch_manifest(history[-1], engine.timings.give_up_seconds)
    states, warnings = await last_states(engine, history, head, path, deleted_in)
    if not states:
        if path and deleted_in is None and (head.find(path) or not head.has_path(path)):
            raise _version_required(f"{group}/{name}", path)
        return convert_struct(history[-1], r.RestoredFile, is_unchanged=True, warnings=warnings)
    collected = await collect_available(engine, history, states, path)
    unavailable = f"No reachable device has {format_names(sorted(collected.unavailable))}."
    if collected.failure is not None and not collected.entries:
        collected.failure.message = f"{unavailable} Nothing was restored."
        raise collected.failure
    source = next(version for version in reversed(history) if version.version in states)
    manifest = await asyncio.to_thread(with_entries, head, collected.entries, path, source)
    published = await publish_restore(
        host, history, manifest, collected.entries, message or "Restore deleted files"
    )
    restored = await _update_send_only_folders(host, published)
    if collected.unavailable:
        warnings.append(f"{unavailable} Repeat the restore when one does.")
    return replace(
        restored,
        source_version=source.version,
        unavailable_count=len(collected.unavailable),
        warnings=(*warnings, *restored.warnings),
    )


class Collected(NamedTuple):
    """The result of `collect_available`."""

    entries: list[Entry]  # This device has their content.
    unavailable: set[str]  # The paths of the other files.
    failure: UnfinishedError | None  # Why the last of those could not be collected.


async def collect_available(
    engine: Engine, history: Sequence[t.FileView], wanted: Mapping[int, Sequence[Entry]], path: str
) -> Collected:
    """Collect what online devices have of the entries at or below `path`, which are given by the number of their version.

    A file whose content is gone must not keep the others from being restored. Raises NoSpaceError.
    """
    available: list[Entry] = []
    unavailable: set[str] = set()
    failure = None
    for version in history:
        if not (entries := wanted.get(version.version)):
            continue
        try:
            await _collect_entries(engine, history, version, path, entries)
        except UnfinishedError as error:
            failure, key = error, engine.agent.credentials.require_group(version.group)
            unavailable |= await asyncio.to_thread(_paths_without_content, engine.store, key, entries)
        available += (entry for entry in entries if entry.path not in unavailable)
    return Collected(available, unavailable, failure)


def _paths_without_content(store: Store, group: GroupKey, entries: Sequence[Entry]) -> set[str]:
    """Return the paths of the files whose content this device cannot serve. Blocks."""
    files = [entry for entry in entries if isinstance(entry, FileEntry) and entry.size_bytes]
    statuses = store.index.statuses(group, {file.file_hash for file in files})
    return {file.path for file in files if statuses.get(file.file_hash) != FileStatus.UNCHANGED}


async def _collect_entries(
    engine: Engine, history: Sequence[t.FileView], version: t.FileView, path: str, entries: Sequence[Entry]
) -> None:
    """Collect the content of entries that a version has at or below `path`. Raises like `_collect`.

    A device serves a file only in the swarms of the versions that it has received. Each file is therefore taken from a
    seeded version that has it under any name, and from `version` only if there is none.
    """
    missing = _file_hashes(entries)
    searched: Manifest | None = None
    without_path = set()  # Version ids.
    for source in (version, *reversed(history)):
        if missing and source.seeders and (manifest := await engine.downloads.saved_manifest(source)):
            if found := await asyncio.to_thread(_find_hashes, missing, manifest.pages_not_in(searched)):
                await _collect(engine, source, found)
                missing -= found
            searched = manifest
            if path and not manifest.has_path(path):
                without_path.add(source.version_id)
    if missing:
        alternatives = [other for other in history if other.version_id not in without_path]
        with _suggesting_available_version(alternatives, version.version, path):
            await _collect(engine, version, missing)


def _find_hashes(file_hashes: set[bytes], pages: Sequence[Page]) -> set[bytes]:
    """Return those of the hashes that a file on one of these pages has. Blocks."""
    return file_hashes.intersection(file.file_hash for page in pages for file in page.entries.files)


async def publish_restore(
    host: Host, history: Sequence[t.FileView], manifest: Manifest, entries: Sequence[Entry], message: str
) -> t.FileView:
    engine, head = await host.engine(), history[-1]
    # A replica of the current version completes the new one, provided that it finds this device in the swarm.
    copies = (await host.read(t.ListCopies(head.group, head.name, version=head.version))).copies
    is_seeded = copies.replicas > 0 and bool(_file_hashes(entries))
    parent = await engine.downloads.manifest_of(head)
    return await _publish_edit(
        engine, history, parent, manifest, message, is_restore=True, is_seeded_by_replica=is_seeded
    )


def _file_hashes(entries: Sequence[Entry]) -> set[bytes]:
    return {entry.file_hash for entry in entries if isinstance(entry, FileEntry) and entry.size_bytes}


async def _publish_edit(
    engine: Engine,
    history: Sequence[t.FileView],
    parent: Manifest,
    manifest: Manifest,
    message: str,
    *,
    is_restore: bool,
    is_seeded_by_replica: bool,
) -> t.FileView:
    """Publish an edited copy of the head's manifest `parent`.

    Unless a replica or a synced folder will seed the new version, its files are collected on this device first.
    """
    head = history[-1]
    manifest = await asyncio.to_thread((await _withdrawn_from(engine, head)).without_blocked, manifest)
    # Synced folders bring their files to the new swarm automatically.
    if not is_seeded_by_replica and not any(version.is_automatic for version in history):
        await _collect(engine, head, {entry.file_hash for entry in manifest.files})
    key = engine.agent.credentials.require_group(head.group)
    while True:
        lineage = next_lineage(engine.agent.views.timeline(key), head.lineage, [head.lineage])
        stamped = await asyncio.to_thread(manifest.stamped, parent, lineage.stamp)
        try:
            published = await publish_manifest(
                engine.agent,
                engine.store,
                engine.offers,
                key,
                head.name,
                stamped,
                parent_id=head.version_id,
                message=message,
                is_restore=is_restore,
                lineage=lineage,
                withdrawn_revision=head.withdrawn_revision,
            )
            break
        except TrimaranError as error:
            # If a tracker has restarted meanwhile, the version only needs a stamp of the new timeline.
            if error.code != "conflict" or lineage.stamp >= engine.agent.views.timeline(key):
                raise
    command = "`restore`" if is_restore else "`rm`"
    log.info("published %s/%s@%d for %s: %r", head.group, head.name, published.version, command, message)
    await engine.offers.offer(key, published, stamped)
    await engine.offers.flush()
    return published


def with_entries(head: Manifest, restored: Sequence[Entry], path: str, version: t.FileView) -> Manifest:
    """Return `head` with the entries that an earlier `version` has at and below `path`. Raises TrimaranError.

    Files that were added since stay, as with `git checkout REV -- PATH`.
    """
    shared = f"{share_label(version)}@{version.version}"
    if not restored:
        raise _no_such_path(version, path)
    entries = {entry.path: entry for entry in chain(head.subtree(""), restored)}
    parents = set(with_ancestors(map(parent_of, entries)))
    # A manifest lists a directory only while it is empty.
    listed = [
        entry for entry in entries.values() if not (isinstance(entry, FolderEntry) and entry.path in parents)
    ]
    try:
        return Manifest.of(head.kind, listed, busy=head.busy)
    except ManifestError as error:
        raise ConflictError(
            f"{path} does not fit into the current version: {error}. Nothing was restored.",
            code="conflict",
            hint=f"Download it instead: {command_line('get', f'{shared}/{path}')}",
        ) from error


def _no_such_path(version: t.FileView, path: str) -> NotFoundError:
    shared = f"{share_label(version)}@{version.version}"
    return NotFoundError(
        f"{shared} has no {path}.", code="not-found", hint=f"To list its files: {command_line('ls', shared)}"
    )


async def _collect(engine: Engine, version: t.FileView, only: Container[bytes] | None = None) -> None:
    """Download the files of a version that this device lacks, or `only` those with these hashes, as snapshots.

    Raises UnfinishedError if no peer has some of them, and NoSpaceError.
    """
    await engine.agent.ensure_token(version.group)
    key, folder = engine.agent.credentials.require_group(version.group), engine.home.restored
    origin = Origin(key, version.share_id, version.name, folder, version.version)
    staging_path = folder / temporary_name()

    def missing_files(manifest: Manifest) -> dict[int, bytes]:
        wanted = {
            entry.file_hash: number
            for number, entry in enumerate(manifest.files)
            if entry.size_bytes and (only is None or entry.file_hash in only)
        }
        for file_hash in engine.store.withdrawn_from(key, version.share_id).blocked_hashes(manifest):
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

            if missing := await asyncio.to_thread(missing_files, manifest):
                await keep(await download.fetch_files(missing, keep))
    finally:
        engine.store.stagings.pop(staging_path.as_posix(), None)
        await asyncio.to_thread(remove_tree, staging_path)
    await engine.offers.offer(key, version, manifest)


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
