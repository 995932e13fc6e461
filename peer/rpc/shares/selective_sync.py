"""Selective sync: chooses which paths of a synced folder this device stores. See docs/design/sync.md.

A deselected path is an `exclude` pattern that matches only that path.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from peer.home.records import FolderConfig
from peer.paths import base_name, composed, covering_path, parent_of, with_ancestors
from peer.patterns import path_of_pattern
from peer.rpc.host import Host, handles
from peer.rpc.shares.browse import resolve_version
from peer.rpc.shares.files import list_or_cached
from peer.rpc.shares.freeing import changing_selection, download_anyway, require_selectable
from peer.rpc.shares.sync import find_folders
from peer.rpc.shares.sync_wait import no_space_error, settle
from peer.session.engine import Engine
from peer.storage.plan import Selector
from peer.sync.status.space_question import waiting_for_space
from trimaran.errors import ConflictError, NotFoundError, UnfinishedError, usage_error
from trimaran.hints import command_line
from trimaran.reports import OnProgress, SyncFolder, SyncState
from trimaran.rpc.sync import Sync
from trimaran.system.paths import real_path
from trimaran.values import exact_pattern


@handles(Sync.select)
async def select(
    host: Host,
    shared: str,
    path: Path,
    add: tuple[str, ...],
    remove: tuple[str, ...],
    on_progress: OnProgress,
) -> list[str]:
    engine = await host.engine()
    (folder,) = await find_folders(engine, shared, path)
    return await _select(engine, folder, add, remove, on_progress)


async def _select(
    engine: Engine, folder: FolderConfig, add: Sequence[str], remove: Sequence[str], on_progress: OnProgress
) -> list[str]:
    async with changing_selection(engine, folder, add, remove, on_progress) as changed:
        pass
    await download_anyway(engine, changed, add)
    return [name for name in remove if await asyncio.to_thread(os.path.lexists, f"{folder.path}/{name}")]


@handles(Sync.free)
async def free(host: Host, path: Path, on_progress: OnProgress) -> list[str]:
    folder, tree, inner = await _locate(host, path)
    remove = [inner] if inner else await tree.names("")
    if not remove:
        raise usage_error(
            f"{folder.target} has no parts to free.",
            f"To stop syncing it: {command_line('sync remove', folder.target)}",
        )
    staying = await _select(await host.engine(), folder, (), remove, on_progress)
    return [f"{folder.path}/{name}" for name in staying]


@handles(Sync.keep)
async def keep(host: Host, path: Path, on_progress: Callable[[SyncFolder], None]) -> list[str]:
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
            if (inner := await tree.find("/".join(real.relative_to(folder.path).parts))) is None:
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


async def _require_selected(folder: FolderConfig, tree: _GroupTree, path: str) -> None:
    """Raise `ConflictError` if a folder is paused, or if patterns that the user has written leave out a path."""
    if folder.is_paused:
        hint = f"To resume: {command_line('sync resume', folder.target)}"
        raise ConflictError(
            f"Syncing {folder.target} is paused. Nothing was changed.", code="paused", hint=hint
        )
    selector, is_folder = Selector(folder.selection), bool(await tree.names(path))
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
    for share in engine.sync.reports.folder_shares(folder):
        live = share.live
        if live is None or not overlaps(Path(live.copy.path)) or share.has_arrived:
            continue
        outstanding = live.copy.outstanding if live.copy.selection == folder.selection else None
        is_left_out = share.status.state is SyncState.SKIPPED and not Path(path).is_relative_to(
            live.copy.path
        )
        if not is_left_out and (
            outstanding is None or any(overlaps(live.copy.parent / other) for other in outstanding)
        ):
            raise UnfinishedError(
                f"{path} is selected, but has not arrived completely: {share.status.message or report.sync_state.value}.",
                code=share.status.code or "unfinished",
                hint=f"Syncing continues. For details: {command_line('sync list')}",
            )
