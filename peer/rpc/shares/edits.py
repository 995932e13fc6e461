"""Publishes an edit of a folder's current version without a working copy, for `rm PATH` and `restore PATH`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain

from cluster.api import types as t
from peer.download.errors import share_label
from peer.errors import translated_errors
from peer.manifest import Entry, FolderEntry, Manifest, ManifestError
from peer.paths import covering_path, parent_of, path_in_share, with_ancestors
from peer.rpc.host import Host
from peer.rpc.shares.collection import collect_files, hashes_of_files
from peer.rpc.shares.files import get_with_consent
from peer.rpc.shares.versions import read_history
from peer.session.engine import Engine
from peer.sharing.pending_edits import PendingEdit
from peer.sharing.publish import publish_manifest
from peer.storage.withdrawn import WithdrawnContent
from peer.sync.planning.situation import Presence
from state_machine.schema.lineage import next_lineage
from trimaran import reports as r
from trimaran.errors import (
    ConflictError,
    NotFoundError,
    TrimaranError,
    usage_error,
)
from trimaran.formatting import format_names
from trimaran.hints import command_line
from trimaran.structs import convert_struct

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
    await update_send_only_folders(host, published)
    return t.Done(revision=published.version_id)


def _with_emptied_parents(before: Manifest, after: Manifest, removed: set[str]) -> Manifest:
    """Add to `after` the directories that have lost their last entry, unless they were removed too. Blocks."""
    parents = {parent_of(path) for path in removed if before.has_path(path)} - {""}
    emptied = {path for path in parents if not after.has_path(path) and not covering_path(path, removed)}
    innermost = emptied.difference(with_ancestors(map(parent_of, emptied)))
    return after.edited({path: FolderEntry(path) for path in innermost}, before.busy)


async def publish_restore(
    host: Host, history: Sequence[t.FileView], manifest: Manifest, entries: Sequence[Entry], message: str
) -> t.FileView:
    engine, head = await host.engine(), history[-1]
    # A replica of the current version completes the new one, provided that it finds this device in the swarm.
    copies = (await host.read(t.ListCopies(head.group, head.name, version=head.version))).copies
    is_seeded = copies.replicas > 0 and bool(hashes_of_files(entries))
    parent = await engine.downloads.manifest_of(head)
    return await _publish_edit(
        engine, history, parent, manifest, message, is_restore=True, is_seeded_by_replica=is_seeded
    )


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
    manifest = await asyncio.to_thread((await withdrawn_content(engine, head)).without_blocked, manifest)
    # Synced folders bring their files to the new swarm automatically.
    if not is_seeded_by_replica and not any(version.is_automatic for version in history):
        await collect_files(engine, head, {entry.file_hash for entry in manifest.files})
    key = engine.agent.credentials.require_group(head.group)
    while True:
        lineage = next_lineage(engine.agent.views.timeline(key), head.lineage, [head.lineage])
        stamped = await asyncio.to_thread(manifest.stamped, parent, lineage.stamp)
        try:
            async with engine.pending_edits.recording(PendingEdit(engine.agent.user, key, head, stamped.id)):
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
                await engine.offers.offer(key, published, stamped)
            break
        except TrimaranError as error:
            # If a tracker has restarted meanwhile, the version only needs a stamp of the new timeline.
            if error.code != "conflict" or lineage.stamp >= engine.agent.views.timeline(key):
                raise
    command = "`restore`" if is_restore else "`rm`"
    log.info("published %s/%s@%d for %s: %r", head.group, head.name, published.version, command, message)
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


async def withdrawn_content(engine: Engine, head: t.FileView) -> WithdrawnContent:
    """Return the withdrawn content of a share, at least as new as a head that was just read. Raises `TrimaranError`."""
    with translated_errors():
        await engine.agent.ensure_token(head.group)
    key = engine.agent.credentials.require_group(head.group)
    engine.agent.views.apply(key, head)
    return await engine.offers.withdrawals.current(key, head.share_id)


async def update_send_only_folders(host: Host, head: t.FileView) -> r.RestoredFile:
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
