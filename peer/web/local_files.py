"""Web UI actions on local files: the file picker, the trash, sync conflicts, and "Show in folder".

Except in the file picker, which only reads names, the browser identifies a share, a conflict or a trash entry, and
any other path is rejected. A stolen token therefore cannot use these actions to move a file to an arbitrary location.

Every action that writes must first pass `check_share_path`, which rejects locations from which programs load code.
"""

from __future__ import annotations

import asyncio
import os
from itertools import chain
from pathlib import Path

from peer.errors import require_valid_name
from peer.rpc.host import Host
from peer.rpc.shares import conflicts, files, folder_edits, spooling, versions, working_copies
from peer.storage.trash import TRASH
from peer.web import browsing, file_manager
from peer.web.write_locations import check_directory, check_share_path
from trimaran.errors import ConflictError, NotFoundError, TrimaranError
from trimaran.reports import TrashEntry


class LocalFiles:
    """The handlers for local files. They raise TrimaranError and OSError.

    A `path` that comes with the `name` of a share is relative to that share.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._file_manager_lock = asyncio.Lock()  # Each launch can occupy a thread for seconds.

    async def list_folder(self, path: str = "", search: str = "", with_files: bool = False) -> object:
        return await asyncio.to_thread(browsing.list_local, path, search, with_files)

    async def name_for(self, group: str, path: str) -> str:
        """Return the name under which `share` would publish a path. For a working copy, it is the share's current name."""
        _, name = await (await self._host.engine()).sync.shares.name_for(group, Path(path))
        return name

    async def resolve_conflict(self, group: str, path: str, keep: conflicts.Keep) -> None:
        """Resolve a conflict. `path` is as in `SyncFolder.conflicts`."""
        live = await conflicts.find_conflict(self._host, group, path)
        await check_share_path(Path(live.copy.path))
        await conflicts.resolve_conflict(self._host, live, path, keep)

    async def move_path(self, group: str, name: str, path: str, new_path: str) -> None:
        if errors := await self._move(group, name, {path: new_path}):
            raise errors[path]

    async def move_paths(self, group: str, name: str, new_paths: dict[str, str]) -> dict[str, str]:
        """Move several entries, and return for each that has stayed why."""
        errors = await self._move(group, name, new_paths)
        return {path: error.message.removesuffix(" Nothing was changed.") for path, error in errors.items()}

    async def _move(self, group: str, name: str, new_paths: dict[str, str]) -> dict[str, TrimaranError]:
        live = await folder_edits.publishing_copy(self._host, group, name)
        for parent in {Path(live.copy.path, path).parent for path in chain(*new_paths.items())}:
            await check_directory(parent)
        return await folder_edits.move_paths(self._host, live, new_paths)

    async def delete_file(self, group: str, name: str, path: str) -> None:
        live = await folder_edits.publishing_copy(self._host, group, name)
        await check_directory(Path(live.copy.path, path).parent)
        await folder_edits.delete_file(self._host, live, path)

    async def create_folder(self, group: str, name: str) -> str:
        """Create the directory for a new share in the group's default folder, and return its path."""
        require_valid_name(name)
        parent = await asyncio.to_thread(spooling.group_folder, self._host.options.home_folder, group)
        path = await check_directory(parent / name)
        (await self._host.engine()).sync.copies.reject_checked_mirror(path.as_posix())
        if await asyncio.to_thread(lambda: path.is_file() or any(path.glob("*"))):
            message = f"{path} exists already. Nothing was changed."
            raise ConflictError(message, code="target-exists", hint="Choose another name.")
        await asyncio.to_thread(path.mkdir, exist_ok=True)
        return path.as_posix()

    async def create_subfolder(self, group: str, name: str, path: str, *, exist_ok: bool) -> None:
        live = await folder_edits.publishing_copy(self._host, group, name)
        await check_directory(Path(live.copy.path, path))
        await folder_edits.create_directory(self._host, live, path, exist_ok=exist_ok)

    async def _find_in_trash(self, trashed_id: str) -> TrashEntry:
        for row in await versions.list_trash(self._host, None):
            if row.id == trashed_id:
                return row
        raise NotFoundError("This file is no longer in the trash.", code="not-in-trash")

    async def restore(self, id: str, beside: bool = False) -> TrashEntry:
        """Restore a trash entry to its original path or, with `beside`, into a new folder that is not synced."""
        row = await self._find_in_trash(id)
        folder = _trash_of(row).parents[1]
        to = None
        if beside:
            parent = await self._outside_synced_folders(folder)
            if not await asyncio.to_thread(os.access, parent, os.W_OK):  # The folder may be a mount point.
                parent = await self._outside_synced_folders(Path.home())
            to = parent / f"restored-{row.id}"
        await check_share_path(to or folder / Path(row.path).relative_to(folder).parts[0])
        return (await versions.restore(self._host, Path(row.id), to))[0]

    async def _outside_synced_folders(self, directory: Path) -> Path:
        """Return the nearest directory at or above `directory` that is in no synced folder.

        A trash entry may be private or withdrawn, and no rule would keep it private under a new path.
        """
        for folder in (await self._host.engine()).sync.copies.all_folders():
            if directory.is_relative_to(folder.path):
                directory = Path(folder.path).parent
        return directory

    async def show_trashed(self, id: str) -> file_manager.Shown:
        row = await self._find_in_trash(id)
        trash = _trash_of(row)
        return await self._show(trash, Path(row.stored_at).relative_to(trash).parts[0])

    async def _find_working_copy(self, group: str, name: str, path: str) -> tuple[Path, str] | None:
        """Return the parent folder of the newest working copy that has the path, and the path from there."""
        own = working_copies.without_replica_rows(self._host, await files.list_transfers(self._host))
        rows = [row for row in own if (row.group, row.name) == (group, name)]
        for row in sorted(rows, key=lambda row: (row.is_removed, -row.version)):
            copy = Path(row.path)
            relative_path = f"{copy.name}/{path}".removesuffix("/")
            if await asyncio.to_thread(file_manager.is_below, copy.parent, relative_path):
                return copy.parent, relative_path
        return None

    async def is_here(self, group: str, name: str, path: str = "") -> bool:
        return await self._find_working_copy(group, name, path) is not None

    async def show_copy(self, group: str, name: str, path: str = "") -> file_manager.Shown:
        if (found := await self._find_working_copy(group, name, path)) is None:
            raise file_manager.not_on_device_error()
        return await self._show(*found)

    async def _show(self, folder: Path, path: str) -> file_manager.Shown:
        async with self._file_manager_lock:
            return await asyncio.to_thread(file_manager.reveal, folder, path)


def _trash_of(entry: TrashEntry) -> Path:
    """Return the trash directory of an entry. Links and folders are stored several levels below it."""
    return next(parent for parent in Path(entry.stored_at).parents if parent.match(TRASH))
