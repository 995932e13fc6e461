"""Renames a downloaded working copy after its share was renamed, or another file or folder has taken its name."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from peer.home.records import WorkingCopy
from peer.paths import conflict_copy_paths, conflict_label
from peer.storage import sqlite_files
from peer.storage.rows import TrashRow
from peer.storage.store import Store
from peer.storage.trash import Trash
from peer.storage.unsafe_paths import reject_homes
from peer.storage.updates.inspection import unchanged_entries
from peer.sync import errors
from peer.sync.planning.situation import Move, SetAside, Situation
from peer.sync.private_paths import require_safe_name
from peer.sync.scan.scanner import Scanner
from peer.sync.state import folder_settings, transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.metadata import is_disk_unavailable
from trimaran.errors import ConflictError, TrimaranError
from trimaran.system.durable_files import sync_open_folder
from trimaran.system.entries import Tree, rename_new
from trimaran.tasks import finish_even_if_cancelled, finish_in_thread

log = logging.getLogger("trimaran.peer.sync")


@dataclass(eq=False)
class Renames:
    _store: Store
    _trash: Trash
    _copies: WorkingCopies
    _scanner: Scanner

    async def move(self, live: LiveCopy, situation: Situation, step: Move) -> None:
        """Rename a working copy on disk to its share's new name.

        A path that the user shared keeps its name, and leaves the folder instead.
        """
        copy, folder = live.copy, situation.folder
        assert folder is not None
        if copy.is_source:
            await self._detach(live)
            return
        try:
            await asyncio.to_thread(require_safe_name, copy, folder)
            await self.follow_rename(live, step.name)
        except (OSError, TrimaranError) as error:
            raise errors.not_renamed(copy, error) from error

    async def set_aside(self, live: LiveCopy, situation: Situation, step: SetAside) -> None:
        """Free a working copy's path for the share that has that name.

        A mirror trashes it, and a receive-only folder gives it a conflict name.
        """
        copy, folder = live.copy, situation.folder
        assert folder is not None
        if copy.staging:
            await self._copies.discard_download(live)
        if not await asyncio.to_thread(lambda: copy.exists() and self._store.index.has_rows(copy)):
            await self._copies.forget(live)
        elif copy.is_source or self._copies.others_within(live):
            await self._detach(live)
        elif folder.undoes_local_changes and situation.head is None:
            await self.move_to_trash(copy, "another file or folder has taken its name")
            await self._copies.forget(live)
        else:
            if situation.head is None:
                # The other share has replaced this one, even if it was lost, so nobody needs to publish it again.
                live.apply(transitions.record_removal)
            for name in conflict_copy_paths(copy.top, conflict_label(copy.user, time.time())):
                with suppress(FileExistsError):
                    await self.rename_on_disk(live, name, "another file or folder has taken its name")
                    break

    async def follow_rename(self, live: LiveCopy, name: str) -> None:
        """Give a working copy its share's new name. If none of its files is left, forget it instead.

        Raises `FileExistsError` if the new name is taken, and also other `OSError` and `TrimaranError`.
        """
        errors.require_file_name(name)
        copy, copies = live.copy, self._copies
        if (folder := live.synced_folder) is not None:
            copies.reject_two_way_folder((copy.parent / name).as_posix())
            if await asyncio.to_thread(is_disk_unavailable, copy, folder):
                raise errors.folder_missing(copy)
        # A rename would also move the files of the other working copies at or below this path.
        if copies.others_within(live):
            raise FileExistsError
        if (other := await copies.vacate(copies.within((copy.parent / name).as_posix()))) is not None:
            is_leaving = other.copy.is_removed or other.copy.top != other.name
            raise errors.name_in_use(copy) if is_leaving else FileExistsError

        def is_lost() -> bool:
            """Whether the files under both names, if any, have nothing to do with this working copy. Blocks."""
            # A working copy that the user has deleted stays deleted under the new name.
            is_deleted = not copy.exists() and not os.path.lexists(copy.parent / name)
            if folder is not None and is_deleted:
                return False
            live.replay_journal()
            has_file = any(any(unchanged_entries(copy, self._store, top)) for top in (copy.top, name))
            return not has_file and (self._store.index.has_rows(copy) or os.path.lexists(copy.parent / name))

        await self._scanner.scan(live)  # This updates the signatures by which the files are recognized.
        if await live.in_thread(is_lost):
            await copies.discard_download(live)
            await copies.forget(live)
        else:
            await self.rename_on_disk(live, name, "the group has renamed it")

    async def rename_on_disk(self, live: LiveCopy, name: str, reason: str) -> None:
        """Rename a working copy within its folder, and log the `reason`.

        Only the record changes if its path no longer exists, or if it has no rows.
        """
        copy, old_top = live.copy, live.copy.top
        folder, new_path = live.synced_folder, (copy.parent / name).as_posix()

        def rename() -> None:
            reject_homes(self._store.home.folder, Path(new_path))
            sqlite_files.require_closed(copy.path)
            if sqlite_files.is_side_file(copy.path) or sqlite_files.is_side_file(new_path):
                message = "SQLite would take it for a part of a local database"
                raise ConflictError(message, code="rename-blocked")
            folder_settings.carry_over(self._store.database, copy, transitions.rename(copy, name), folder)
            must_move = copy.exists() and copy.top != name
            if must_move and self._store.index.has_rows(copy):
                with Tree(copy.parent) as tree:
                    rename_new(tree.at(old_top), tree.at(name))
                    sync_open_folder(tree.root)
                log.info("renamed %r to %r, because %s", copy.path, name, reason)

        def save() -> None:
            with live.committing(None, transitions.keep) as renamed:
                self._store.index.move(renamed, old_top)

        async def rename_and_record() -> None:
            async with live.lock:
                await asyncio.to_thread(rename)
                live.apply(transitions.rename, name)  # The files have moved, even if that cannot be saved.
                if live.is_saved:
                    await asyncio.to_thread(save)

        if folder is not None:
            await self._copies.forget_excluded_deletions(live, folder, new_top=name)
        await finish_even_if_cancelled(rename_and_record())
        await self._scanner.scan(live)

    async def move_to_trash(self, copy: WorkingCopy, reason: str) -> TrashRow | None:
        """Move a whole working copy to the trash if it exists, and log the `reason`. Raises `OSError` and `TrimaranError`."""

        def put() -> TrashRow | None:
            if not copy.exists():
                return None
            known = self._store.index.rows_around(copy, ()).get(copy.top)
            with Tree(copy.parent) as tree:
                entry = self._trash.put(copy, tree, copy.top, known)
            log.info("moved %r to the trash, because %s", copy.path, reason)
            return entry

        return await finish_in_thread(put)

    async def _detach(self, live: LiveCopy) -> None:
        """Take a working copy out of its synced folder, so that the group cannot move the user's own files."""
        live.apply(transitions.detach)
        await self._copies.save(live)
