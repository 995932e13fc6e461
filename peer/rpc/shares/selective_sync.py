"""Selective sync: chooses which paths of a synced folder this device stores. See docs/design/sync.md.

A deselected path is an `exclude` pattern that matches only that path.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from msgspec.structs import replace

from peer.home.records import FolderConfig
from peer.paths import (
    aliases_of,
    base_name,
    composed,
    covering_path,
    is_housekeeping,
    parent_of,
    with_ancestors,
)
from peer.patterns import DEFAULT_IGNORES, Patterns, path_of_pattern
from peer.rpc.host import Host, handles
from peer.rpc.shares.browse import resolve_version
from peer.rpc.shares.files import list_or_cached
from peer.rpc.shares.freeing import changing_selection, download_anyway, require_selectable
from peer.rpc.shares.sync import find_folders
from peer.rpc.shares.sync_wait import NAMED_MAX, no_space_error, settle
from peer.session.engine import Engine
from peer.storage.plan import Selector
from peer.sync.planning.situation import Update
from peer.sync.planning.versions import has_selection, has_version
from peer.sync.status.space_question import waiting_for_space
from trimaran.errors import ConflictError, NoSpaceError, NotFoundError, UnfinishedError, usage_error
from trimaran.hints import command_line
from trimaran.reports import Freed, OnProgress, SyncFolder, SyncState
from trimaran.rpc.sync import Sync
from trimaran.system.entries import scan_folder
from trimaran.system.paths import real_path
from trimaran.values import exact_pattern


@handles(Sync.select)
async def select(
    host: Host,
    shared: str,
    path: Path,
    add: tuple[str, ...],
    remove: tuple[str, ...],
    share: bool,
    on_progress: OnProgress,
) -> list[str]:
    engine = await host.engine()
    (folder,) = await find_folders(engine, shared, path)
    async with changing_selection(engine, folder, add, remove, on_progress) as changed:
        if not share:
            await _reject_local_files(changed, add)
    await download_anyway(engine, changed, add)
    return [name for name in remove if await asyncio.to_thread(os.path.lexists, f"{folder.path}/{name}")]


@handles(Sync.free)
async def free(host: Host, path: Path, on_progress: OnProgress) -> Freed:
    folder, tree, inner = await _locate(host, path)
    remove = [inner] if inner else await tree.names("")
    if not remove:
        raise usage_error(
            f"{folder.target} has no parts to free.",
            f"To stop syncing it: {command_line('sync remove', folder.target)}",
        )
    engine = await host.engine()
    before_bytes = await asyncio.to_thread(engine.space.trash_bytes, Path(folder.path))
    staying = await select(host, folder.target, Path(folder.path), (), tuple(remove), False, on_progress)
    trashed_bytes = await asyncio.to_thread(engine.space.trash_bytes, Path(folder.path)) - before_bytes
    return Freed(staying=[f"{folder.path}/{name}" for name in staying], trashed_bytes=max(0, trashed_bytes))


@handles(Sync.keep)
async def keep(host: Host, path: Path, share: bool, on_progress: Callable[[SyncFolder], None]) -> list[str]:
    engine, (folder, tree, inner) = await host.engine(), await _locate(host, path)
    deselected = {found: pattern for pattern in folder.exclude if (found := path_of_pattern(pattern))}
    selected = [found for found in deselected if covering_path(composed(inner), {composed(found)})]
    siblings = []
    # The rest of a deselected directory stays so. That includes the user's own entries, which must not be published.
    for level in with_ancestors([inner]):
        if covering_path(composed(parent_of(level)), set(map(composed, selected))):
            names = {*await tree.names(parent_of(level)), *await _local_names(folder, parent_of(level))}
            siblings += [f"{parent_of(level)}/{name}" for name in sorted(names - {base_name(level)})]
    staying: list[str] = []
    for found in deselected.keys() - selected:
        if not inner or covering_path(composed(found), {composed(inner)}):
            is_own = await asyncio.to_thread(os.path.lexists, f"{folder.path}/{found}")
            (staying if is_own or await tree.find(found) is None else selected).append(found)
    dropped = {deselected[found] for found in selected}
    exclude = [pattern for pattern in folder.exclude if pattern not in dropped]
    changed = replace(folder, exclude=tuple(dict.fromkeys((*exclude, *map(exact_pattern, siblings)))))
    await _require_selected(changed, tree, inner)
    if not share:
        await _reject_local_files(changed, selected)
    await engine.sync.folders.check(changed)
    await engine.sync.folders.change(folder, changed)
    await download_anyway(engine, changed, [inner])
    await _wait_for(engine, changed, f"{folder.path}/{inner}".removesuffix("/"), on_progress)
    return sorted(f"{folder.path}/{found}" for found in staying)


class _GroupTree:
    """The paths that the group has for a synced folder, relative to it. Methods raise `TrimaranError`."""

    def __init__(self, host: Host, folder: FolderConfig) -> None:
        self._host, self._folder = host, folder
        self._names: dict[str, dict[str, str]] = {}  # Those of each directory, by their composed form too.

    async def names(self, path: str) -> list[str]:
        return sorted(set((await self._spellings(path)).values()))

    async def find(self, path: str) -> str | None:
        """Return a path as the group spells it, or None if the group lacks it."""
        found = ""
        for name in path.split("/") if path else ():
            spellings = await self._spellings(found)
            if (spelled := spellings.get(name) or spellings.get(composed(name))) is None:
                return None
            found = f"{found}/{spelled}".removeprefix("/")
        return found

    async def _spellings(self, path: str) -> dict[str, str]:
        if path not in self._names:
            folder = self._folder
            if folder.is_group_folder and not path:
                names = [share.name for share in await list_or_cached(self._host, folder.group.name)]
            else:
                target = f"{folder.target}@{folder.tag}" if folder.tag else folder.target
                names = await (
                    await resolve_version(self._host, f"{target}/{path}".removesuffix("/"))
                ).names()
            self._names[path] = {composed(name): name for name in names} | {name: name for name in names}
        return self._names[path]


async def _locate(host: Host, path: Path) -> tuple[FolderConfig, _GroupTree, str]:
    """Return the innermost synced folder that has a local path, and the path in it. Raises `TrimaranError`."""
    folders = (await host.engine()).sync.copies.all_folders()
    # A link in a synced folder is an entry of its own, whereas one outside may lead into the folder.
    for real in await asyncio.to_thread(
        lambda: (Path(real_path(path.parent), path.name), Path(real_path(path)))
    ):
        around = [folder for folder in folders if real.is_relative_to(folder.path) and real.name != ".."]
        if folder := max(around, key=lambda folder: len(folder.path), default=None):
            require_selectable(folder)
            tree = _GroupTree(host, folder)
            typed = "/".join(real.relative_to(folder.path).parts)
            inner = await tree.find(typed)
            if inner is None and exact_pattern(typed) in folder.exclude:  # It has only the user's own files.
                inner = typed
            if inner is None:
                raise usage_error(
                    f"The group does not have {real}. Nothing was changed.",
                    f"To list what it has: {command_line('ls', folder.target)}",
                    code="no-such-path",
                )
            return folder, tree, inner
    raise NotFoundError(
        f"{path} is not in a synced folder.",
        code="not-synced",
        hint=f"To list the synced folders: {command_line('sync list')}",
    )


async def _local_names(folder: FolderConfig, path: str) -> list[str]:
    with suppress(FileNotFoundError, NotADirectoryError):
        entries = await asyncio.to_thread(Path(folder.path, path).iterdir)
        return [entry.name for entry in entries]
    return []


async def _reject_local_files(folder: FolderConfig, paths: Sequence[str]) -> None:
    """Raise `ConflictError` if a folder with these settings would publish a local file that the paths have excluded."""
    roots, ignored = set(map(composed, paths)), Patterns([*DEFAULT_IGNORES, *folder.exclude])
    leading = set(with_ancestors(roots))

    def below(directory: str, is_within: bool) -> Iterator[str]:
        with scan_folder(f"{folder.path}/{directory}") as listing:
            entries = list(listing)
        for entry in entries:
            path, is_folder = f"{directory}{entry.name}", entry.is_dir(follow_symlinks=False)
            if ignored.match(path, is_folder=is_folder) or is_housekeeping(entry.name):
                continue
            spellings = {path, *aliases_of(path)}
            is_chosen = is_within or not roots.isdisjoint(spellings)
            if is_folder and (is_chosen or not leading.isdisjoint(spellings)):
                yield from below(f"{path}/", is_chosen)
            elif is_chosen:
                yield f"{folder.path}/{path}"

    if (
        roots
        and folder.publishes
        and (own := await asyncio.to_thread(tuple, islice(below("", False), NAMED_MAX)))
    ):
        raise ConflictError(
            "That would share the files that this device has there. Nothing was changed.",
            code="would-share",
            details=own,
            hint=f"Move them away, or share them: {command_line('sync keep', 'PATH', share=True)}",
        )


async def _require_selected(folder: FolderConfig, tree: _GroupTree, path: str) -> None:
    """Raise `ConflictError` if a folder is paused, or if patterns that the user has written leave out a path."""
    if folder.is_paused:
        hint = f"To resume: {command_line('sync resume', folder.target)}"
        raise ConflictError(
            f"Syncing {folder.target} is paused. Nothing was changed.", code="paused", hint=hint
        )
    selector = Selector(folder.selection)
    is_folder = await tree.find(path) is not None and bool(await tree.names(path))
    index_path = path if folder.is_group_folder else f"{base_name(folder.path)}/{path}"
    if path and (
        selector.excludes(index_path, is_folder=True) if is_folder else not selector.selects(index_path)
    ):
        raise ConflictError(
            f"The patterns of {folder.path} leave out {path}. Nothing was changed.",
            code="not-selected",
            hint=f"To see them: {command_line('sync list')}",
        )


async def _wait_for(
    engine: Engine, folder: FolderConfig, path: str, on_progress: Callable[[SyncFolder], None]
) -> None:
    """Wait until the folder has done what it can, and raise `TrimaranError` unless an absolute path has arrived."""
    patience_seconds = engine.timings.give_up_seconds
    report = await settle(
        engine, folder, only_saves=False, patience_seconds=patience_seconds, on_progress=on_progress
    )

    def overlaps(other: Path) -> bool:
        return other.is_relative_to(path) or Path(path).is_relative_to(other)

    for short, sizes in waiting_for_space(engine.sync.copies, folder).items():
        if any(overlaps(short.copy.parent / waiting) for waiting in sizes) and report.questions:
            raise no_space_error(report, report.questions[-1])
    for _, head, live, status, _ in engine.sync.reports.folder_shares(folder):
        if live is None or head is None or not overlaps(Path((copy := live.copy).path)):
            continue
        if status.state is SyncState.SKIPPED and not Path(path).is_relative_to(copy.path):
            continue
        # An update that has ended without an error has brought everything but the paths that it has skipped.
        failure = live.failures.get(Update)
        has_ended = live.download is None and not (failure and failure.status)
        lacking = copy.issues if copy.outstanding is None and has_ended else copy.outstanding
        has_head = has_version(copy, head) and has_selection(copy, folder)
        if not has_head or lacking is None or any(overlaps(copy.parent / other) for other in lacking):
            message = f"{path} is selected, but has not arrived completely: {status.message or report.sync_state.value}."
            hint = f"Syncing continues. For details: {command_line('sync list')}"
            if status.code == "no-space":
                raise NoSpaceError(message, code=status.code, hint=hint).at(folder.path)
            raise UnfinishedError(message, code=status.code or "unfinished", hint=hint)
