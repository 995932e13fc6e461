"""The RPC handlers of `restore`, which bring back a share, a version or one path."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from cluster.api import types as t
from peer.download.errors import BlockedFileError
from peer.errors import translated_errors
from peer.rpc.host import Count, Host, handles
from peer.rpc.shares.collection import (
    collect_available,
    collect_entries,
    collect_files,
    suggesting_available_version,
)
from peer.rpc.shares.edits import publish_restore, update_send_only_folders, with_entries, withdrawn_content
from peer.rpc.shares.files import announce_all_versions, check_message
from peer.rpc.shares.gone_versions import gone_versions
from peer.rpc.shares.history import history as path_history
from peer.rpc.shares.history import last_states
from peer.rpc.shares.references import resolve_reference
from peer.rpc.shares.versions import read_history
from peer.session.engine import Engine
from peer.sharing.gone import GONE, ContentGoneError
from state_machine import commands as c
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
from trimaran.values import parse_path_in_group, split_version

POLL_SECONDS: Final = 0.2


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
    on_note: r.OnNote,
) -> t.FileView | r.RestoredFile:
    group, typed_name, path = parse_path_in_group(shared)
    try:
        name, number = await resolve_reference(host, group, typed_name)
    except NotFoundError:  # `logo@2x.png` may be a deleted share, rather than a tag of `logo`.
        if not (orphaned or any(share.name == typed_name for share in await list_deleted(host, group))):
            raise
        name, number = typed_name, None
    if previous and number is not None:
        raise usage_error("Specify either NAME@N or --previous. Nothing was restored.")
    is_plain = number is None and not (previous or orphaned or file_id is not None)
    if deleted_in and not is_plain:
        raise usage_error("--deleted-in takes no other version. Nothing was restored.")
    if is_plain and (path or deleted_in or await _is_only_a_listed_folder(host, group, name)):
        return await _undelete(host, group, name, path, message, _parse_versions(deleted_in), on_note)
    if number is None and path:
        number = await _earlier_state(host, f"{group}/{name}", path, on_note)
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
        restored = await update_send_only_folders(
            host, await _restore_path(host, history, number, path, message, on_note)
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
        return await update_send_only_folders(host, restored)
    with suggesting_available_version(history, number):
        if version is not None and not version.seeders:
            await _try_to_seed(await host.engine(), history, version)
        response = await host.write(c.RevertFile(group, name, number, message=message))
    return await update_send_only_folders(host, response.file)


async def _try_to_seed(engine: Engine, history: Sequence[t.FileView], version: t.FileView) -> None:
    """Collect a version from the devices that have parts of it. Raises `ConflictError` if it is gone."""
    is_gone = bool(await gone_versions(engine, history, {version.version: ""}))
    if version.leechers and not is_gone:
        # If an offline device has the rest, the trackers reject the revert, with an error that says what to do.
        try:
            with translated_errors():
                await collect_files(engine, version)
                await engine.offers.flush()
        except UnfinishedError as error:
            is_gone = error.code == GONE
    if is_gone:
        gone = ContentGoneError(version.group, version.name)
        raise ConflictError(f"{gone.message} Nothing was restored.", code=GONE, hint=gone.hint)


async def _restore_without_blocked(
    host: Host, history: Sequence[t.FileView], version: t.FileView, message: str
) -> t.FileView | None:
    """Publish the other files of a version that has blocked ones. Return None if it has none, and so can be reverted to."""
    if not history[-1].withdrawn_revision:
        return None
    engine, head = await host.engine(), history[-1]
    withdrawn = await withdrawn_content(engine, head)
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
    await collect_entries(engine, history, version, "", entries)
    return await publish_restore(host, history, manifest, entries, message)


async def _previous_number(host: Host, group: str, name: str) -> int:
    """Return the number of the version before the head. Half-written versions are skipped, as mirrors skip them."""
    history = await read_history(host, group, name)
    for version in reversed(history[:-1]):
        if not version.is_busy:
            return version.version
    raise NotFoundError(f"{group}/{name} has no earlier version. Nothing was restored.", code="not-found")


async def _earlier_state(host: Host, share: str, path: str, on_note: r.OnNote) -> int:
    """Return the number of the version that wrote a path's previous content."""
    changes = (await path_history(host, f"{share}/{path}", None, None, on_note)).changes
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
    host: Host, history: Sequence[t.FileView], number: int, path: str, message: str, on_note: r.OnNote
) -> t.FileView:
    """Publish the current version with one file or directory as it was in an earlier version."""
    engine = await host.engine()
    downloads, group, name = engine.downloads, history[-1].group, history[-1].name
    earlier, head = (
        await downloads.find_version(group, name, number),
        await downloads.find_version(group, name),
    )
    with suggesting_available_version(history, number, path):
        is_online = earlier.seeders or earlier.leechers
        patience_seconds = (
            engine.timings.give_up_seconds if is_online else engine.timings.restore_wait_seconds
        )
        earlier_manifest = await downloads.fetch_manifest(earlier, patience_seconds)
    head_manifest = await downloads.fetch_manifest(head, engine.timings.give_up_seconds)
    withdrawn = await withdrawn_content(engine, head)
    earlier_manifest = await asyncio.to_thread(withdrawn.without_blocked, earlier_manifest)
    old_path = path
    if not any(earlier_manifest.subtree(path)):  # It may have been renamed since.
        changes = (await path_history(host, f"{group}/{name}/{path}", None, None, on_note)).changes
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
    await collect_entries(engine, history, earlier, old_path, entries)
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
    host: Host, group: str, name: str, path: str, message: str, deleted_in: range | None, on_note: r.OnNote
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
    states, warnings = await last_states(engine, history, head, path, deleted_in, on_note)
    if not states:
        if path and deleted_in is None and (head.find(path) or not head.has_path(path)):
            raise _version_required(f"{group}/{name}", path)
        return convert_struct(history[-1], r.RestoredFile, is_unchanged=True, warnings=warnings)
    collected = await collect_available(engine, history, states, path)
    problems = []
    if collected.gone:
        problems.append(f"The content of {format_names(sorted(collected.gone))} is gone: no device has it.")
    if offline := collected.unavailable - collected.gone:
        problems.append(f"No reachable device has {format_names(sorted(offline))}.")
    if collected.failure is not None and not collected.entries:
        collected.failure.message = " ".join([*problems, "Nothing was restored."])
        raise collected.failure
    source = next(version for version in reversed(history) if version.version in states)
    manifest = await asyncio.to_thread(with_entries, head, collected.entries, path, source)
    published = await publish_restore(
        host, history, manifest, collected.entries, message or "Restore deleted files"
    )
    restored = await update_send_only_folders(host, published)
    if problems:
        warnings.append(" ".join([*problems, "Repeat the restore when one does."] if offline else problems))
    return replace(
        restored,
        source_version=source.version,
        unavailable_count=len(collected.unavailable),
        warnings=(*warnings, *restored.warnings),
    )
