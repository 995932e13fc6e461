"""The RPC handlers of `rm` and `purge`, which delete a share or a path, or withdraw a version or a file's history.

The trackers see no manifests, so this device works out what a withdrawal covers. It never covers content that the
current version has, nor empty content.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import batched
from typing import Final, NamedTuple

from cluster.api import types as t
from peer.download.errors import share_label
from peer.manifest import FileEntry, Manifest
from peer.paths import conflict_original_path, covering_path
from peer.rpc.host import Count, Host, handles
from peer.rpc.shares.cached_versions import mark_removal
from peer.rpc.shares.edits import remove_paths
from peer.rpc.shares.history import earlier_paths, fetch_manifests
from peer.rpc.shares.references import resolve_reference
from peer.rpc.shares.versions import read_history
from peer.session.engine import Engine
from peer.sharing.file_rights import FilePermissions
from peer.storage.withdrawn import digests_of
from state_machine import commands as c
from state_machine.limits import DIGESTS_PER_WITHDRAWAL_MAX
from state_machine.schema.names import is_sha256, is_tag
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import DeniedError, NotFoundError, TrimaranError, usage_error
from trimaran.formatting import format_count, format_names, format_user
from trimaran.hints import command_line
from trimaran.values import parse_path_in_group, parse_shared_name

ATTEMPTS_MAX: Final = 5  # A withdrawal starts over if a version is published meanwhile.

log = logging.getLogger("trimaran.peer.sync")


class _History(NamedTuple):
    """A share's listed versions, oldest first, and the manifests that this device could get, by version number."""

    versions: Sequence[t.FileView]
    manifests: dict[int, Manifest]

    @property
    def unread(self) -> list[int]:
        return [version.version for version in self.versions if version.version not in self.manifests]


@handles(Client.rm)
async def remove(host: Host, shared: str) -> t.Done | r.Withdrawal:
    group, typed_name, path = parse_path_in_group(shared)
    name, number = await resolve_reference(host, group, typed_name)
    if number is not None and is_tag(tag := typed_name.removeprefix(f"{name}@")):
        raise usage_error(
            f"{tag} is a tag. Nothing was changed.",
            f"To delete the tag, run `{command_line('tag', f'{group}/{name}', tag, delete=True)}`. "
            f"To withdraw its version: {command_line('rm', f'{group}/{name}@{number}')}",
        )
    if number is not None and is_sha256(manifest_id := typed_name.removeprefix(f"{name}@")):
        same = [
            listed.version
            for listed in await read_history(host, group, name)
            if listed.manifest_id == manifest_id
        ]
        if len(same) > 1:
            raise usage_error(
                f"That is the hash of {_versions(same)}. Nothing was changed.",
                f"Withdraw each by its number: {command_line('rm', f'{group}/{name}@{same[0]}')}",
            )
    if path:
        _reject_version(number)
        return await remove_paths(host, group, name, [path], keeps_parents=False)
    parse_shared_name(shared)  # This rejects "NAME/", which may come from an empty variable in a script.
    result: t.Done | r.Withdrawal
    if number is None:
        result = await host.write(c.RemoveFile(group, name))
    else:
        result = await _until_head_is_stable(lambda: _withdraw_version(host, group, name, number))
    await mark_removal(host, group, name)
    return result


@handles(Client.purge)
async def purge(
    host: Host, shared: str, file_id: Count | None, orphaned: bool, on_note: r.OnNote
) -> r.Withdrawal | t.Done:
    group, typed_name, path = parse_path_in_group(shared)
    if path:
        name, number = await resolve_reference(host, group, typed_name)
        _reject_version(number)
        if file_id is not None or orphaned:
            raise usage_error("--file-id and --orphaned are for a whole share. Nothing was changed.")
        result = await _until_head_is_stable(lambda: _purge_paths(host, group, name, [path], on_note))
        await mark_removal(host, group, name)
        return result
    group, name = parse_shared_name(shared)
    if orphaned:
        await (await host.engine()).replicas.purge_orphans(group, name)
        return r.Withdrawal(revision=None)
    return await host.write(c.PurgeFile(group, name, file_id=file_id))


async def purge_paths(host: Host, group: str, name: str, paths: list[str]) -> r.Withdrawal:
    """Delete files or directories from a folder, and withdraw every state that they have had. Raises `TrimaranError`."""
    if not paths or not all(paths):
        raise usage_error("Name the paths to purge. Nothing was changed.")
    return await _until_head_is_stable(lambda: _purge_paths(host, group, name, paths, log.debug))


def _reject_version(number: int | None) -> None:
    if number is not None:
        raise usage_error(
            "Only a whole version can be withdrawn. Nothing was changed.",
            "To withdraw one file from all versions, leave out @N, and add --purge.",
        )


async def _until_head_is_stable(attempt: Callable[[], Awaitable[r.Withdrawal]]) -> r.Withdrawal:
    for _ in range(ATTEMPTS_MAX - 1):
        try:
            return await attempt()
        except TrimaranError as error:
            if error.code != "conflict" or error.outcome != "definite":
                raise
    return await attempt()


async def _read(host: Host, engine: Engine, group: str, name: str) -> _History:
    versions = await read_history(host, group, name)
    await fetch_manifests(engine, versions, includes_files=True)
    saved = {version.version: await engine.downloads.saved_manifest(version) for version in versions}
    return _History(versions, {number: manifest for number, manifest in saved.items() if manifest})


async def _may_enforce(host: Host, engine: Engine, head: t.FileView) -> bool:
    role = (await host.read(t.ShowGroup(head.group))).role
    return FilePermissions(engine.agent.user, role).may_manage(head)


def _files(manifests: Iterable[Manifest]) -> Iterator[FileEntry]:
    """Yield the files of the manifests that are not empty, reading a page that they share only once. Blocks."""
    pages = {page.hash: page for manifest in manifests for page in manifest.pages}
    return (file for page in pages.values() for file in page.entries.files if file.size_bytes)


async def _withdraw_version(host: Host, group: str, name: str, number: int) -> r.Withdrawal:
    """Remove a version, and record the content that no other version has."""
    engine = await host.engine()
    history = await _read(host, engine, group, name)
    head, manifest = history.versions[-1], history.manifests.get(number)
    others = {other: found for other, found in history.manifests.items() if other != number}
    # The entries of a share's first version have the stamp 0.
    own_stamps = {
        one.lineage.stamp if one.parent_id else 0 for one in history.versions if one.version == number
    }

    def compare() -> tuple[list[FileEntry], list[str]]:
        """Return the files that only this version has, and warnings about those that the history keeps."""
        files = list(_files([manifest] if manifest else []))
        elsewhere = {file.file_hash for file in _files(others.values())}
        exclusive = [file for file in files if file.file_hash not in elsewhere]
        if head.version not in others:
            return exclusive, []
        current = others[head.version]
        gone = elsewhere.difference(file.file_hash for file in _files([current]))
        withdrawn = engine.store.withdrawn_from(engine.agent.credentials.require_group(group), head.share_id)
        kept = [file for file in files if file.file_hash in gone]
        # An earlier state of a file that still exists is just history, unless this version wrote it.
        kept = [file for file in kept if file.stamp in own_stamps or not current.has_path(file.path)]
        kept = [file for file in kept if not withdrawn.blocks(file.file_hash, file.size_bytes)]
        return exclusive, _describe_kept_files(head, kept, others)

    exclusive, warnings = await asyncio.to_thread(compare)
    warnings += _describe_tags(
        head, [number], "Deleted its tags: {}. Mirrors that follow one keep their files"
    )
    unread = [other for other in history.unread if other != number]
    if manifest is None:
        warnings.append("No reachable device has its list of files, so a copy of them may be shared again.")
    elif unread:
        warnings.append(f"No reachable device has {_versions(unread)}, which may have the same files.")
    # A version that could not be read may have the same content, and must not lose it.
    is_enforced = not unread and await _may_enforce(host, engine, head)
    try:
        revision = await _record(host, engine, history, exclusive, number=number, is_enforced=is_enforced)
    except TrimaranError as error:
        if error.code != "over-limit" or not exclusive:
            raise
        revision, exclusive = await _record(host, engine, history, [], number=number, is_enforced=False), []
        warnings.append(
            f"Its files were not recorded, so a copy of them may be shared again. {error.message}"
        )
    return r.Withdrawal(
        revision=revision, files=_count(exclusive), unread_versions=history.unread, warnings=warnings
    )


def _versions_with(files: list[FileEntry], manifests: dict[int, Manifest]) -> list[int]:
    """Return the numbers of the versions that have the content of any of these files. Blocks."""
    fingerprints = {hash(file.file_hash) for file in files}
    return [
        number
        for number, manifest in manifests.items()
        if any(not fingerprints.isdisjoint(page.fingerprints) for page in manifest.pages)
    ]


def _describe_tags(head: t.FileView, numbers: list[int], effect: str) -> list[str]:
    """Warn if some versions have tags, whose names replace the braces in `effect`."""
    if not (tags := [tag for tag, number in head.tags.items() if number in numbers]):
        return []
    command = command_line("tag", f"{share_label(head)}@N", "TAG" if tags[1:] else tags[0], move=True)
    return [f"{effect.format(format_names(tags))} until it names another version: {command}"]


def _describe_kept_files(
    head: t.FileView, kept: list[FileEntry], manifests: dict[int, Manifest]
) -> list[str]:
    """Say which versions still have files of a withdrawn one that the head lacks. Blocks."""
    if not kept:
        return []
    # The file that was written last is the likeliest reason for the withdrawal.
    paths = [file.path or head.name for file in sorted(kept, key=lambda file: -file.stamp)]
    numbers = _versions_with(kept, manifests)
    command = command_line("rm", f"{share_label(head)}/{paths[0]}", purge=True)
    remedy = f"To withdraw a file from all versions: {command}"
    if head.kind == "file":
        remedy = f"To withdraw it: {command_line('rm', f'{share_label(head)}@{numbers[0]}')}"
    return [f"{format_names(paths)} can still be read in {_versions(numbers)}. {remedy}"]


async def _purge_paths(
    host: Host, group: str, name: str, paths: list[str], on_note: r.OnNote
) -> r.Withdrawal:
    engine = await host.engine()
    history = await _read(host, engine, group, name)
    head = history.versions[-1]
    if not await _may_enforce(host, engine, head):
        raise DeniedError(
            f"Only {format_user(head.owner)}, who shared {name}, or an admin may purge its files. Nothing was changed.",
            code="denied",
            hint=f"To delete it, and keep its history: {command_line('rm', f'{group}/{name}/{paths[0]}')}",
        )
    current = await engine.downloads.fetch_manifest(head, engine.timings.give_up_seconds)
    is_present = await asyncio.to_thread(any, map(current.has_path, paths))
    if is_present:
        await remove_paths(host, group, name, paths, keeps_parents=True)
        history = await _read(host, engine, group, name)
        head = history.versions[-1]
        current = await engine.downloads.fetch_manifest(head, engine.timings.give_up_seconds)

    def find() -> tuple[list[FileEntry], list[str]]:
        """Return the states to withdraw, and the paths at which the head has the content of the others."""
        purged = set(paths)
        states = [
            file
            for file in _files(history.manifests.values())
            if covering_path(file.path, purged) or conflict_original_path(file.path) in purged
        ]
        for path in paths:
            for manifest, old_path in earlier_paths(engine, history.versions, path):
                states += (entry for entry in manifest.subtree(old_path) if isinstance(entry, FileEntry))
        if not (states or is_present or history.unread):
            raise NotFoundError(
                f"No version of {group}/{name} has {format_names(paths)}. Nothing was changed.",
                code="not-found",
                hint=f"To list its deleted files: {command_line('ls', f'{group}/{name}', deleted=True)}",
            )
        file_hashes = {file.file_hash for file in states}
        kept = [file for file in _files([current]) if file.file_hash in file_hashes]
        file_hashes.difference_update(file.file_hash for file in kept)
        return [file for file in states if file.file_hash in file_hashes], sorted(file.path for file in kept)

    states, kept_paths = await asyncio.to_thread(find)
    revision = head.version_id
    if states:
        try:
            revision = await _record(
                host, engine, history, states, number=0, is_enforced=True, on_note=on_note
            )
        except TrimaranError as error:
            if is_present:
                error.message += " The path was deleted from the current version."
            raise
    affected = await asyncio.to_thread(_versions_with, states, history.manifests)
    warnings = _describe_tags(head, affected, "Tagged versions had it: {}. `cached_path` rejects such a tag")
    if kept_paths:
        command = command_line("rm", f"{group}/{name}/{kept_paths[0]}", purge=True)
        warnings.append(
            f"The current version has the same content as {format_names(kept_paths)}, so that content can still be read. "
            f"To withdraw it too: {command}"
        )
    if history.unread:
        warnings.append(
            f"No reachable device has {_versions(history.unread)}, which may have another state of it. "
            "Repeat the purge when one does."
        )
    return r.Withdrawal(
        revision=revision, files=_count(states), unread_versions=history.unread, warnings=warnings
    )


async def _record(
    host: Host,
    engine: Engine,
    history: _History,
    files: list[FileEntry],
    *,
    number: int,
    is_enforced: bool,
    on_note: r.OnNote = log.debug,
) -> int:
    """Withdraw the content of files, together with the version `number` unless that is 0. Return the revision."""
    head = history.versions[-1]
    group = engine.agent.credentials.require_group(head.group)
    loop = asyncio.get_running_loop()

    def report(done: int, total: int) -> None:
        loop.call_soon_threadsafe(on_note, f"Withdrawing file {done:,} of {total:,}.")

    digests = await asyncio.to_thread(digests_of, group, files, report)
    for index, batch in enumerate(list(batched(digests, DIGESTS_PER_WITHDRAWAL_MAX)) or [()]):
        version = 0 if index else number
        command = c.WithdrawContent(
            head.group,
            head.name,
            head.version_id,
            b"".join(batch),
            version,
            is_enforced,
            bool(history.unread),
        )
        try:
            revision = (await host.write(command)).revision
        except TrimaranError as error:
            if index and number:  # Another attempt could not read the version any more.
                error.code = "partly-withdrawn"
                error.message += f" Version {number} was withdrawn, but only its smaller files were recorded."
            raise
    log.info("withdrew %s from %s", format_count(len(digests), "file"), share_label(head))
    with suppress(TrimaranError):  # The withdrawal has taken effect, and the watch brings it here too.
        await engine.offers.withdrawals.refresh(group, head)
    return revision


def _count(files: Iterable[FileEntry]) -> int:
    return len({file.file_hash for file in files if file.size_bytes})


def _versions(numbers: Sequence[int]) -> str:
    return f"version{'s' if len(numbers) > 1 else ''} {format_names([str(number) for number in numbers])}"
