"""Web UI actions on local files: the trash, sync conflicts, and "Show in folder".

The browser identifies a share, a conflict or a trash entry, and any other path is rejected. A stolen
token therefore cannot use these actions to move a file to an arbitrary location or to probe the disk.

Every action that writes must first pass `check_share_path`, which rejects locations from which programs load code.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

from peer.rpc.host import Host
from peer.rpc.shares import conflicts, files, spooling, versions, working_copies
from peer.storage.trash import TRASH
from peer.web import file_manager
from peer.web.write_locations import check_directory, check_share_path
from state_machine.schema.operations import Body
from trimaran.errors import NotFoundError
from trimaran.reports import TrashEntry
from trimaran.values import parse_shared_name

LISTED_MAX: Final = 200


class ListArguments(Body):
    group: str
    search: str = ""


class GroupArguments(Body):
    group: str


class TrashedArguments(Body):
    id: str
    beside: bool = False  # Restore into a new folder next to the share instead of the original path.


class PathArguments(Body):
    group: str
    name: str
    path: str = ""  # Relative to the share.


class ResolveArguments(Body):
    group: str
    path: str  # As in `SyncFolder.conflicts`.
    keep: conflicts.Keep


class MoveArguments(PathArguments, kw_only=True):
    new_name: str | None  # None moves the file to the trash.


class LocalFiles:
    """The handlers for local files. They raise TrimaranError and OSError."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._file_manager_lock = asyncio.Lock()  # Each launch can occupy a thread for seconds.
        # Maps an action's name to its argument type and its handler.
        self.actions: dict[str, tuple[type, Callable[[Any], Awaitable[object]]]] = {
            "ui.resolve_conflict": (ResolveArguments, self._resolve_conflict),
            "ui.move_file": (MoveArguments, self._move_file),
            "ui.two_way_folder": (GroupArguments, self._two_way_folder),
            "ui.trash": (ListArguments, self._list_trash),
            "ui.restore": (TrashedArguments, self._restore),
            "ui.is_here": (PathArguments, self._is_here),
            "ui.show_in_folder": (PathArguments, self._show_copy),
            "ui.show_trashed": (TrashedArguments, self._show_trashed),
        }

    async def _resolve_conflict(self, arguments: ResolveArguments) -> None:
        live = await conflicts.find_conflict(self._host, arguments.group, arguments.path)
        await check_share_path(Path(live.copy.path))
        await conflicts.resolve_conflict(self._host, live, arguments.path, arguments.keep)

    async def _move_file(self, arguments: MoveArguments) -> None:
        live = await spooling.publishing_copy(self._host, arguments.group, arguments.name)
        await check_directory(Path(live.copy.path, arguments.path).parent)
        await spooling.move_file(self._host, live, arguments.path, arguments.new_name)

    async def _two_way_folder(self, arguments: GroupArguments) -> str | None:
        """Return the path of the folder that syncs the whole group in both directions, if there is one."""
        report = await conflicts.group_folder(self._host, arguments.group)
        return report.folder if report is not None and report.mode == "two-way" else None

    async def folder_to_replace_in(self, shared: str) -> Path:
        """Return the synced folder in which the share `GROUP/NAME` is blocked until the user confirms it.

        Raises NotFoundError if the share is not blocked in that way.
        """
        group, name = parse_shared_name(shared)
        report = await conflicts.group_folder(self._host, group)
        if report is not None and report.mode != "mirror" and not report.command:
            codes = {share.code for share in report.skipped if share.name == name}
            codes |= {
                issue.code for issue in report.ignored if issue.path.startswith(f"{report.folder}/{name}/")
            }
            if codes & {"pinned", "unsafe-path", "target-exists"}:
                return Path(report.folder)
        raise NotFoundError(f"{name} has no conflict. Nothing was changed.", code="no-conflict")

    async def _list_trash(self, arguments: ListArguments) -> object:
        rows, search = await versions.list_trash(self._host, None), arguments.search.casefold()
        found = [
            row for row in reversed(rows) if row.group == arguments.group and search in row.path.casefold()
        ]
        return {"rows": found[:LISTED_MAX], "total": len(found)}

    async def _find_in_trash(self, trashed_id: str) -> TrashEntry:
        for row in await versions.list_trash(self._host, None):
            if row.id == trashed_id:
                return row
        raise NotFoundError("This file is no longer in the trash.", code="not-in-trash")

    async def _restore(self, arguments: TrashedArguments) -> TrashEntry:
        row = await self._find_in_trash(arguments.id)
        folder = _trash_of(row).parents[1]
        to = folder / f"restored-{row.id}" if arguments.beside else None
        await check_share_path(to or folder / Path(row.path).relative_to(folder).parts[0])
        return (await versions.restore(self._host, Path(row.id), to))[0]

    async def _show_trashed(self, arguments: TrashedArguments) -> file_manager.Shown:
        row = await self._find_in_trash(arguments.id)
        trash = _trash_of(row)
        return await self._show(trash, Path(row.stored_at).relative_to(trash).parts[0])

    async def _find_working_copy(self, arguments: PathArguments) -> tuple[Path, str] | None:
        """Return the parent folder of the newest working copy that has the path, and the path from there."""
        own = working_copies.without_replica_rows(self._host, await files.list_transfers(self._host))
        rows = [row for row in own if (row.group, row.name) == (arguments.group, arguments.name)]
        for row in sorted(rows, key=lambda row: (row.is_removed, -row.version)):
            copy = Path(row.path)
            path = f"{copy.name}/{arguments.path}".removesuffix("/")
            if await asyncio.to_thread(file_manager.is_below, copy.parent, path):
                return copy.parent, path
        return None

    async def _is_here(self, arguments: PathArguments) -> bool:
        return await self._find_working_copy(arguments) is not None

    async def _show_copy(self, arguments: PathArguments) -> file_manager.Shown:
        if (found := await self._find_working_copy(arguments)) is None:
            raise file_manager.not_on_device_error()
        return await self._show(*found)

    async def _show(self, folder: Path, path: str) -> file_manager.Shown:
        async with self._file_manager_lock:
            return await asyncio.to_thread(file_manager.reveal, folder, path)


def _trash_of(entry: TrashEntry) -> Path:
    """Return the trash directory of an entry. Links and folders are stored several levels below it."""
    return next(parent for parent in Path(entry.stored_at).parents if parent.match(TRASH))
