"""The actions of the page for the files on this computer: the trash, conflicts, and "Show in folder".

`actions.py` calls them. The browser names a share, a conflict or something in the trash, and never a place on the disk.
So a stolen token cannot move a file to where it likes, or learn what is elsewhere.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, Literal

from msgspec import Struct

from peer.page import file_manager
from peer.page.write_locations import check_share_path
from peer.verbs import conflicts, files, own_copies, versions
from peer.verbs.host import Host
from trimaran.errors import NotFoundError
from trimaran.reports import Trashed
from trimaran.values import parse_shared_name

LISTED_MAX: Final = 200


class ListArguments(Struct, frozen=True, forbid_unknown_fields=True):
    group: str
    search: str = ""


class TrashedArguments(Struct, frozen=True, forbid_unknown_fields=True):
    id: str
    beside: bool = False  # restore it into a new folder beside its share


class PathArguments(Struct, frozen=True, forbid_unknown_fields=True):
    group: str
    name: str
    path: str = ""  # within the share


class SettleArguments(Struct, frozen=True, forbid_unknown_fields=True):
    group: str
    name: str
    path: str  # as in the document of the followed group
    keep: Literal["mine", "group"]


class LocalFiles:
    """Its actions raise TrimaranError and OSError."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._showing = asyncio.Lock()  # each takes a thread for some seconds
        self.actions: dict[str, tuple[type, Callable[[Any], Awaitable[object]]]] = {
            "page.settle": (SettleArguments, self._settle),
            "page.trash": (ListArguments, self._list_trash),
            "page.restore": (TrashedArguments, self._restore),
            "page.is_here": (PathArguments, self._is_here),
            "page.show_in_folder": (PathArguments, self._show_copy),
            "page.show_trashed": (TrashedArguments, self._show_trashed),
        }

    async def _settle(self, asked: SettleArguments) -> None:
        if (followed := await conflicts.followed(self._host, asked.group)) is not None:
            await check_share_path(Path(followed.folder, asked.path.partition("/")[0]))
        await conflicts.settle(self._host, asked.group, asked.name, asked.path, asked.keep)

    async def folder_to_replace_in(self, shared: str) -> Path:
        """Return the followed folder in which something stands in the way of a share."""
        group, name = parse_shared_name(shared)
        if (report := await conflicts.followed(self._host, group)) is not None:
            found = await conflicts.obstacles(self._host, report)
            if any((each.name, each.remedy) == (name, "replace") for each in found):
                return Path(report.folder)
        raise NotFoundError(f"Nothing stands in the way of {name}. Nothing was changed.", code="no-conflict")

    async def _list_trash(self, asked: ListArguments) -> object:
        rows, search = await versions.list_trash(self._host, None), asked.search.casefold()
        found = [row for row in reversed(rows) if row.group == asked.group and search in row.path.casefold()]
        return {"rows": found[:LISTED_MAX], "total": len(found)}

    async def _trashed(self, trashed_id: str) -> Trashed:
        for row in await versions.list_trash(self._host, None):
            if row.id == trashed_id:
                return row
        raise NotFoundError("The trash does not have this any more.", code="not-in-trash")

    async def _restore(self, asked: TrashedArguments) -> Trashed:
        row = await self._trashed(asked.id)
        folder = Path(row.stored_at).parents[2]
        to = folder / f"restored-{row.id}" if asked.beside else None
        await check_share_path(to or folder / Path(row.path).relative_to(folder).parts[0])
        return (await versions.restore(self._host, Path(row.id), to))[0]

    async def _show_trashed(self, asked: TrashedArguments) -> file_manager.Shown:
        stored = Path((await self._trashed(asked.id)).stored_at)
        return await self._show(stored.parent, stored.name)

    async def _find(self, asked: PathArguments) -> tuple[Path, str] | None:
        """Return the folder of the newest copy that has a path, and the path from there."""
        own = own_copies.own_rows(self._host, await files.ps(self._host))
        rows = [row for row in own if (row.group, row.name) == (asked.group, asked.name)]
        for row in sorted(rows, key=lambda row: (row.is_removed, -row.version)):
            copy = Path(row.path)
            path = f"{copy.name}/{asked.path}".removesuffix("/")
            if await asyncio.to_thread(file_manager.is_below, copy.parent, path):
                return copy.parent, path
        return None

    async def _is_here(self, asked: PathArguments) -> bool:
        return await self._find(asked) is not None

    async def _show_copy(self, asked: PathArguments) -> file_manager.Shown:
        if (found := await self._find(asked)) is None:
            raise file_manager.not_here()
        return await self._show(*found)

    async def _show(self, folder: Path, path: str) -> file_manager.Shown:
        async with self._showing:
            return await asyncio.to_thread(file_manager.show, folder, path)
