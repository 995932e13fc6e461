"""Implements the commands that add, change, move and remove synced folders."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Collection
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from peer.errors import path_as_utf8
from peer.home.records import NOT_PUBLISHING, FolderConfig, GroupKey, WorkingCopy
from peer.paths import METADATA_FOLDER, is_housekeeping, may_overlap
from peer.patterns import Patterns
from peer.storage import sqlite_files
from peer.storage.plan import Selector
from peer.storage.rows import FOLDER
from peer.storage.store import Store
from peer.storage.switch import cannot_switch
from peer.storage.trash import Trash
from peer.storage.tree_walk import MOUNT_POINT
from peer.storage.unsafe_paths import reject_group_folder, reject_homes
from peer.sync import errors
from peer.sync.exec_hooks.hook_process import check_command
from peer.sync.exec_hooks.hooks import Hooks
from peer.sync.planning.situation import Confirm, Presence, RunHook
from peer.sync.publish.consent_guard import ConsentGuard
from peer.sync.scan.comparison import UNMOUNTED
from peer.sync.scan.scanner import Scanner
from peer.sync.state import folder_settings, installations, metadata, relocation, transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.local_state import LocalState
from peer.sync.top_level.discovery import TopLevel
from peer.tracker.agent import TrackerAgent
from state_machine.limits import SYNC_TAG_NOTES_MAX
from trimaran.errors import ConflictError, DeniedError, TrimaranError, UnfinishedError, usage_error
from trimaran.formatting import format_names
from trimaran.hints import command_line
from trimaran.reports import SyncMode
from trimaran.system import file_systems
from trimaran.system.durable_files import sync_folder
from trimaran.system.entries import is_link
from trimaran.system.ownership import resolve_trusted_links
from trimaran.tasks import finish_even_if_cancelled, wait_for_event

log = logging.getLogger("trimaran.peer.sync")

LINK_POLL_SECONDS: Final = 2.0
# What becomes of the files that were deleted while a folder did not publish: they are downloaded again, become a
# question, or are deleted for the group.
type DeletionPolicy = Literal["download", "ask", "publish"]


class AddedFolder(NamedTuple):
    folder: FolderConfig  # As saved.
    missing: list[str]  # The index paths of the deleted files that it downloads again, or asks about.


@dataclass(eq=False)
class Folders:
    """Manages the synced folders.

    Methods must be called on the event loop. They raise `TrimaranError`, and `OSError` if a disk fails.
    """

    _agent: TrackerAgent
    _store: Store
    _trash: Trash
    _copies: WorkingCopies
    _scanner: Scanner
    _hooks: Hooks
    _top_level: TopLevel
    _consent_guard: ConsentGuard
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)  # Held while the set of folders changes.

    async def load(self) -> None:
        """Load the user's synced folders. Call this after the working copies are loaded."""
        for folder in await asyncio.to_thread(self._store.database.folders, self._agent.records_owner):
            self._activate(folder)

    # --- adding and removing --------------------------------------------------------------------

    async def settings_for(
        self, group: GroupKey, name: str, path: str, mode: SyncMode | None
    ) -> FolderConfig:
        """Return the settings from which `sync add` starts. Their path is another one if that folder has moved."""
        for folder in self._copies.all_folders():
            if (folder.group.name, folder.path, folder.is_single_share) == (group.name, path, bool(name)):
                return folder
        for folder in self.matching(group.name, name):
            if await self.has_moved(folder, path):
                return folder
        return await asyncio.to_thread(
            folder_settings.for_new_folder, self._store.database, group, name, path, mode
        )

    def matching(self, group: str, name: str) -> list[FolderConfig]:
        """Return the group folder for the name "", and otherwise the folders of a share, by its old or new name, or NAME@TAG."""

        def has_name(folder: FolderConfig) -> bool:
            if not (folder.is_single_share and name):
                return folder.name == name
            if folder.tag and name == f"{folder.name}@{folder.tag}":
                return True
            return name in (folder.name, *(live.name for live in self._copies.in_folder(folder)))

        return [
            folder for folder in self._copies.all_folders() if folder.group.name == group and has_name(folder)
        ]

    def publishing_predecessor(self, folder: FolderConfig) -> FolderConfig | None:
        """Return the folder that already publishes the same share from a folder's path, under either of its names."""
        for other in self.matching(folder.group.name, folder.name):
            if (other.group, other.path) == (folder.group, folder.path) and other.publishes:
                return other
        return None

    async def check(self, folder: FolderConfig, moved_from: FolderConfig | None = None) -> None:
        """Reject a folder that cannot be synced. Nothing is changed."""
        path = Path(folder.path)
        Selector(folder.selection)  # These raise for an invalid pattern.
        Patterns((*folder.allow_secrets, *folder.allow_unsafe))
        self._copies.reject_replica(path)
        if problem := await asyncio.to_thread(file_systems.sync_problem, path):
            raise usage_error(
                f"{path} cannot be synced: {problem}. Nothing was changed.",
                "Choose a folder on a local disk and outside the cloud, such as a new one directly in your user folder. "
                "Documents, Desktop and Pictures are often in OneDrive or iCloud.",
                code="folder-unusable",
            )
        if folder.receives:
            reject_group_folder(folder.group.name, path if folder.is_group_folder else path.parent)
            await asyncio.to_thread(reject_homes, self._store.home.folder, path / METADATA_FOLDER)
        if (folder.group, folder.path) not in self._copies.folders and moved_from is None:
            await asyncio.to_thread(installations.reject_claimed, folder, self._store.home.folder)
        if (
            folder.check
            and folder.is_single_share
            and await asyncio.to_thread(metadata.choose_place, path, None) == "inside"
        ):
            raise cannot_switch(
                f"{path} is a mount point, or its parent is read-only; choose a directory inside it"
            )
        for command in (folder.command, folder.check):
            await asyncio.to_thread(check_command, command, path)
        others = [other for other in self._copies.all_folders() if other != moved_from]
        for other in others:
            self._check_against(folder, other)
        followers = [
            other
            for other in others
            if other.tag and other.group == folder.group and other.path != folder.path
        ]
        if folder.tag and len(followers) >= SYNC_TAG_NOTES_MAX:
            raise usage_error(
                f"At most {SYNC_TAG_NOTES_MAX} mirrors of a group can follow tags on one device."
            )

    def _check_against(self, folder: FolderConfig, other: FolderConfig) -> None:
        """Reject a folder that can neither replace an existing one nor be synced alongside it."""
        path, has_two_way = Path(folder.path), "two-way" in (folder.mode, other.mode)
        if _replaces(folder, other):
            if other.path == folder.path and self._would_mix_shares(folder, other):
                raise errors.already_synced(path, other)
            return
        # A two-way folder would publish the files of the other one, perhaps to another group.
        overlaps = path.is_relative_to(other.path) or Path(other.path).is_relative_to(path)
        if has_two_way and overlaps and not (self._may_nest(folder, other) or self._may_nest(other, folder)):
            raise errors.already_synced(path, other)
        # The other folder would put unchecked files into a mirror with a check.
        if (folder.check or other.check) and may_overlap(folder.path, other.path):
            raise errors.already_synced(path, other)
        # A share must not be synced two-way at two paths of one device.
        if folder.is_two_way and other.is_two_way and other.group.name == folder.group.name:
            members = (live for live in self._copies.in_folder(other) if live.is_saved)
            if any(live.name == folder.name and not live.copy.is_removed for live in members):
                raise ConflictError(
                    f"{folder.target} is already synced in {other.path}. Nothing was changed.",
                    code="already-synced",
                    hint=f"Work there, or move that folder: {command_line('sync move', other.target, 'DIR')}",
                )

    def _may_nest(self, inner: FolderConfig, outer: FolderConfig) -> bool:
        """Whether a two-way folder may take over an entry of a group folder, as it does at the default paths."""
        if outer.is_single_share or not outer.is_receive_only or outer.group != inner.group:
            return False
        # It would publish the files of a deleted share, or of one whose name this disk may not tell apart.
        occupants = [live for live in self._copies.at(inner.path) if live.own_folder is None]
        occupants += [
            live
            for live in self._copies.in_folder(outer)
            if live.is_saved and may_overlap(live.copy.path, inner.path)
        ]
        has_other_share = any(
            (live.copy.group, live.name, live.copy.is_removed) != (inner.group, inner.name, False)
            for live in occupants
            if not (live.copy.is_removed and live.local.disk.presence is Presence.DELETED)
        )
        return Path(inner.path).parent == Path(outer.path) and not has_other_share

    def _would_mix_shares(self, folder: FolderConfig, previous: FolderConfig) -> bool:
        """Whether a two-way folder would publish the files of another share that is synced at its path.

        A group folder would likewise put other shares among the files of a two-way folder.
        """
        if "two-way" not in (folder.mode, previous.mode) or folder.name == previous.name:
            return False
        return any(live.head and live.name != folder.name for live in self._copies.in_folder(previous))

    def _save(self, folder: FolderConfig, previous: FolderConfig | None) -> FolderConfig:
        """Save a synced folder in place of `previous`, and return it as saved. Blocks."""
        database, user = self._store.database, self._agent.records_owner
        folder = replace(folder, state="synced", share_names=frozenset())
        with database.transaction():
            if previous is not None:
                database.delete_folder(user, previous)
            database.put_folder(user, folder)
        return folder

    async def _replace(self, previous: FolderConfig | None, folder: FolderConfig) -> FolderConfig:
        """Save new settings for a path, and return them as saved. The caller holds `_lock`, and then registers them."""
        if previous is not None and previous.selection != folder.selection:
            for live in self._copies.in_folder(previous):
                await self._copies.forget_excluded_deletions(live, previous)
                live.failures.clear()
        return await asyncio.to_thread(self._save, folder, previous)

    async def add(self, folder: FolderConfig, *, deletions: DeletionPolicy = "download") -> AddedFolder:
        """Start syncing a checked folder in place of those that it `_replaces`.

        `deletions` applies if the folder is two-way, and takes over files that were in no folder that publishes.
        """
        copies = self._copies
        missing: list[str] = []
        async with AsyncExitStack() as suspensions:
            async with self._lock:
                newcomers = [
                    live
                    for live in self._occupants(folder)
                    if folder.publishes and live.copy.group == folder.group and not _publishes(live)
                ]
                # This is saved before the folder, so that no crash lets the folder publish without the review.
                for live in newcomers:
                    await suspensions.enter_async_context(copies.suspended(live, cancels=False))
                    reviews_deletions = folder.receives and deletions != "publish"
                    await live.in_thread(live.save_membership, NOT_PUBLISHING if reviews_deletions else "")
                    live.apply(transitions.keep_holding, {})
                    if live.is_saved:
                        await copies.save(live)
                folder = await self._start(folder)
            for live in newcomers:
                # Until another operation has ended, the rows are not final. The planner then has the files downloaded.
                is_idle = not (live.task or live.copy.pending or live.copy.request)
                if is_idle and live.synced_folder == folder and live.membership == NOT_PUBLISHING:
                    missing += await self._consent_guard.review_deletions(live, asks=deletions == "ask")
        await self._top_level.scan(folder)
        await self._scanner.catch_up(copies.in_folder(folder))
        return AddedFolder(folder, sorted(missing))

    async def _start(self, folder: FolderConfig) -> FolderConfig:
        """Save and register a folder, and return it as saved. The caller holds `_lock`."""
        copies = self._copies
        # `previous` is the same folder with its old options. A change between a group folder and a single
        # share counts as a new folder instead.
        previous = copies.folders.get((folder.group, folder.path))
        if previous is not None and previous.is_single_share != folder.is_single_share:
            previous = None
        # A restarted service repeats `sync add`, which must not undo what has happened in a two-way folder. A directory
        # that is gone, or empty without its metadata, is no longer synced, and adding it is how the user starts again.
        running = self.publishing_predecessor(folder)
        continues = running is not None and running.is_two_way and folder.is_two_way
        continues = continues and await asyncio.to_thread(folder_settings.has_content, folder.path)
        await asyncio.to_thread(_prepare_directory, folder, self._own_copy_paths(folder))
        for other in copies.all_folders():
            if other is not previous and _replaces(folder, other):
                await self._remove(other)
        # A group folder does this only once. After a crash, a saved folder that lacked its records would create others.
        if folder.is_single_share or previous is None:
            await self._review_records(folder, is_new=previous is None, continues=continues)
        folder = await self._replace(previous, folder)
        if folder != previous:
            log.info("the user has added the %s folder %r for %s", folder.mode, folder.path, folder.target)
        self._top_level.unavailable.pop(previous or folder, None)
        self._activate(folder)
        if previous is not None and previous.command not in ("", folder.command):
            await self._hooks.end(previous)
        for live in copies.in_folder(folder):
            await self._apply_new_options(live, folder, previous, unpins=not continues)
        return folder

    async def change(self, folder: FolderConfig, changed: FolderConfig) -> None:
        """Pause or resume a folder, or change its patterns.

        Unlike `add`, this leaves pinned versions alone, and does not accept an empty directory as the folder.
        """
        copies = self._copies
        async with self._lock, self._top_level.lock(folder.path), AsyncExitStack() as stack:
            if folder not in copies.all_folders():
                raise ConflictError(
                    f"Another command has just changed {folder.path}. Try again.", code="conflict"
                )
            members = copies.in_folder(folder)
            for live in members:
                await stack.enter_async_context(copies.suspended(live))
            copies.put_folder(await self._replace(folder, changed))
            if members and changed.selection != folder.selection:
                await self._scanner.scan_all(members)
        await self._top_level.scan(changed)

    async def scan(self, folder: FolderConfig) -> None:
        await self._top_level.scan(folder)
        await self._scanner.scan_all(self._copies.in_folder(folder))

    async def has_changed_mounts(self, live: LiveCopy) -> bool:
        """Whether publishing a working copy as it is now would take a mount or an unmount for an edit."""
        await self._scanner.scan(live, may_hash=False)
        if not {MOUNT_POINT, UNMOUNTED}.isdisjoint(live.local.observation.issues.values()):
            return True
        return await asyncio.to_thread(metadata.is_on_other_storage, live.copy)

    def _occupants(self, folder: FolderConfig) -> list[LiveCopy]:
        """Return the working copies, of any group, at the path of a single share or directly in a group folder."""
        if folder.is_single_share:
            return self._copies.at(folder.path)
        return [
            live for live in self._copies.within(folder.path) if live.copy.parent.as_posix() == folder.path
        ]

    def _own_copy_paths(self, folder: FolderConfig) -> set[str]:
        """Return the paths of the existing working copies that a new folder may take over."""
        return {
            live.copy.path
            for live in self._occupants(folder)
            if live.copy.base and live.copy.group.name == folder.group.name
            # Adding a folder again is how the user accepts the share that took a renamed share's name.
            if folder.is_group_folder or folder.name in (live.name, live.copy.synced_as)
        }

    async def _review_records(self, folder: FolderConfig, *, is_new: bool, continues: bool) -> None:
        """Decide which working copies a folder takes over, so that it inherits no unrelated merge base.

        If it `continues` a two-way folder, it keeps that folder's working copy in any state.
        """
        copies = self._copies
        for live in self._occupants(folder):
            copy = live.copy
            if copy.group != folder.group or live.is_nested_in(folder):
                continue
            is_wanted = folder.is_group_folder or live.name == folder.name
            # A folder keeps its renamed share. If it only receives, the owner decides which share may follow.
            is_wanted |= not is_new and folder.receives and copy.synced_as == folder.name
            is_kept = continues and is_wanted and live.own_folder is not None
            live.apply(transitions.join_folder, folder.name if is_wanted else "")
            if is_new:  # The user asks to sync whatever is at the path now.
                live.apply(transitions.note_storage, "")
            # A record is obsolete in four cases: its share was deleted and this folder would publish it
            # anew, it is a download of another share, another installation has synced the files since, or none
            # of its files is left and this folder can download them again.
            is_obsolete = copy.is_removed and folder.publishes
            is_obsolete |= not is_wanted and not copy.is_source
            if is_new and folder.is_two_way:
                is_obsolete |= await asyncio.to_thread(installations.is_taken_over, copy)
            if not is_obsolete and is_wanted and folder.receives and copy.base is not None:
                is_obsolete = not await asyncio.to_thread(self._has_any_path, copy)
            if is_obsolete and not (
                is_kept or live.has_unfinished_download or live.copy.request or live.copy.pending
            ):
                async with copies.suspended(live):
                    await copies.forget(live)
            elif live.is_saved and live.copy != copy:
                await copies.save(live)

    async def _apply_new_options(
        self, live: LiveCopy, folder: FolderConfig, previous: FolderConfig | None, *, unpins: bool
    ) -> None:
        """Make a working copy start afresh under a folder's new options.

        This cancels its step, clears its failures, and retries its skipped paths. Nothing is done
        while it runs a hook whose command is unchanged.
        """
        if previous is not None and previous.command == folder.command and isinstance(live.step, RunHook):
            return
        async with self._copies.suspended(live):
            live.failures.clear()
            if folder.allow_mass_deletion or not folder.publishes:
                live.apply(
                    transitions.keep_holding,
                    {path: one for path, one in live.copy.held.items() if one.is_confirmed},
                )
            if live.is_saved:
                live.local = LocalState()  # What counts as a change depends on the options.
                self._scanner.schedule(live, [live.copy.top])
            if folder.check and live.copy.staging and live.copy.metadata_place == "inside":
                await self._copies.discard_download(live)
            if live.copy.issues:
                live.apply(transitions.recheck)
                await self._copies.save(live)
            if live.copy.is_pinned and unpins:
                live.apply(transitions.unpin)
                await self._copies.save(live)

    async def remove(self, folder: FolderConfig) -> None:
        """Stop syncing a folder. Complete files are still served, and unfinished downloads are deleted."""
        async with self._lock:
            if (current := self._copies.folders.get((folder.group, folder.path))) is not None:
                await self._remove(current)

    async def _remove(self, folder: FolderConfig) -> None:
        """Remove a folder, except its working copies that have a request. The caller holds `_lock`."""
        for live in self._copies.in_folder(folder):
            with suppress(FileNotFoundError):  # A folder whose disk is gone can still be removed.
                await self._copies.forget_excluded_deletions(live, folder)
        names = (name for live in self._copies.in_folder(folder) for name in (live.name, live.copy.top))
        stopped = replace(folder, state="stopped", is_paused=False, share_names=frozenset(names))
        await asyncio.to_thread(self._store.database.put_folder, self._agent.records_owner, stopped)
        log.info("the user has removed the %s folder %r for %s", folder.mode, folder.path, folder.target)
        await self._deactivate(folder)

    async def _deactivate(self, folder: FolderConfig) -> None:
        """Unregister a folder, and end its downloads and its hook."""
        copies = self._copies
        members = copies.in_folder(folder)
        del copies.folders[folder.group, folder.path]
        self._top_level.unavailable.pop(folder, None)
        copies.folders_changed.set()
        for live in members:
            if folder.is_single_share and live.group_folder is not None:
                async with copies.suspended(live), live.lock:
                    live.apply(transitions.join_folder, "")
                if live.is_saved:
                    await copies.save_if_possible(live)
            if live.copy.request is not None:
                continue
            async with copies.suspended(live):
                failure = live.failures.get(Confirm)
                # The status has told the user to review the files, and then to remove and add the folder.
                if failure and failure.status and failure.status.code == "maybe-withdrawn":
                    live.apply(transitions.abandon_publish)
                    await copies.save_if_possible(live)
                live.failures.clear()
                if live.copy.staging:
                    with suppress(OSError):
                        await copies.discard_download(live)
                elif not live.is_saved or live.copy.base is None:
                    await copies.save_or_forget(live)
                elif (
                    folder.receives
                    and not live.copy.pending
                    and await asyncio.to_thread(_is_gone, live.copy, folder)
                ):
                    await copies.forget(live)  # Otherwise `status` would report it as missing forever.
        if folder.command:
            await self._hooks.end(folder)
        await asyncio.to_thread(installations.release, folder.path, self._store.home.folder)
        with suppress(OSError):  # The directory is checked again before it can become a mirror once more.
            await asyncio.to_thread(metadata.mirror_marker(folder).unlink)

    def _activate(self, folder: FolderConfig) -> None:
        """Register a saved folder in memory, and create its missing working copies."""
        self._copies.put_folder(folder)
        self._agent.join_group(folder.group.name)
        view = self._agent.views.get(folder.group)
        self._top_level.populate(folder, view, view.shares.values())

    # --- moving ---------------------------------------------------------------------------------

    async def has_moved(self, folder: FolderConfig, path: str) -> bool:
        """Whether a synced folder is gone, and its files are at `path`."""
        members = [live.copy for live in self._copies.in_folder(folder)]
        if not await asyncio.to_thread(relocation.has_left, members, folder):
            return False
        return await asyncio.to_thread(relocation.is_same_folder, self._store.index, members, folder, path)

    async def move(self, folder: FolderConfig, moved: FolderConfig) -> FolderConfig:
        """Continue a synced folder as `moved`, which has another path, and return that as saved.

        The directory is renamed, unless the user has already moved or copied it, or its link leads elsewhere
        now.
        """
        copies = self._copies
        async with self._lock, self._top_level.lock(folder.path), AsyncExitStack() as stack:
            if folder not in copies.all_folders():
                raise errors.cannot_move(folder, moved.path, "another command has changed the folder")
            for live in copies.within(folder.path):
                if live.is_nested_in(folder):
                    raise errors.contains_synced_folder(folder, live.copy)
            await self.check(moved, moved_from=folder)
            if (folder.group, moved.path) in copies.folders or await copies.vacate(copies.within(moved.path)):
                raise errors.move_target_exists(folder, moved.path)
            moved = await asyncio.to_thread(folder_settings.for_moved_folder, self._store.database, moved)
            members = copies.in_folder(folder)
            for live in members:
                await stack.enter_async_context(copies.suspended(live))
                await stack.enter_async_context(live.lock)
            moved = await finish_even_if_cancelled(self._relocate(folder, moved, members))
        if moved.selection != folder.selection:
            for live in members:
                await copies.forget_excluded_deletions(live, folder)
        await self.scan(moved)
        return moved

    async def follow_link(self, folder: FolderConfig) -> None:
        """Move a send-only folder to where its symbolic link, such as `current`, leads now, if that exists."""
        links: list[Path] = []
        target = await asyncio.to_thread(resolve_trusted_links, Path(folder.link), links.append)
        if target.as_posix() == folder.path or not await asyncio.to_thread(target.exists):
            return
        if any(self._copies.at(parent.as_posix()) for path in (*links, target) for parent in path.parents):
            raise DeniedError(
                f"{folder.link} leads into another shared folder, which its editors can change. Nothing was shared.",
                code="unsafe-link",
                hint="Check where it leads, and sync that path instead.",
            )
        await self.move(folder, replace(folder, path=path_as_utf8(target)))

    async def follow_links(self) -> None:
        """Poll the links of all folders until cancelled."""
        while True:
            linked = [folder for folder in self._copies.all_folders() if folder.link]
            for folder in linked:
                with suppress(OSError, TrimaranError):  # The folder's status reports it.
                    await self.follow_link(folder)
            if not linked:
                await wait_for_event(self._copies.folders_changed)
            await asyncio.sleep(LINK_POLL_SECONDS)

    async def _relocate(
        self, folder: FolderConfig, moved: FolderConfig, members: list[LiveCopy]
    ) -> FolderConfig:
        """Move a folder whose working copies are suspended and locked."""
        if not moved.link:
            await self._move_directory(folder, moved.path)
        records = {live: transitions.move_with_folder(live.copy, folder.path, moved.path) for live in members}

        def save() -> FolderConfig:
            _prepare_directory(moved, {copy.path for copy in records.values() if copy.base})
            with self._trash.changing(Path(folder.path).parent), self._store.database.transaction():
                if not moved.link:
                    self._store.index.move_trash(
                        folder.path,
                        Path(moved.path).parent.as_posix() if folder.is_single_share else moved.path,
                    )
                for live, copy in records.items():
                    if live.is_saved:
                        relocation.move_records(self._store, live.copy, copy)
                folder_settings.copy_nested(
                    self._store.database, self._agent.records_owner, folder, moved.path
                )
                return self._save(moved, folder)

        try:
            saved = await asyncio.to_thread(save)
        except OSError as error:
            raise UnfinishedError(
                f"The files are in {moved.path}, but the move could not be saved: {error.strerror}.",
                code="disk-trouble",
                hint="Repeat the command when the disk works.",
            ) from error
        for live, copy in records.items():
            live.apply(transitions.move_with_folder, folder.path, moved.path)
            live.failures.clear()
            if live.is_saved or not copy.share_id:
                live.local = LocalState()
            self._copies.add(live)
        self._activate(saved)
        await self._deactivate(folder)
        return saved

    async def _move_directory(self, folder: FolderConfig, path: str) -> None:
        """Rename a folder, unless its files are at `path` already."""
        members = [live.copy for live in self._copies.in_folder(folder)]
        exists = not await asyncio.to_thread(relocation.has_left, members, folder)
        if not await asyncio.to_thread(folder_settings.has_content, path):
            # A share that has not arrived yet has nothing to rename.
            if exists or any(copy.base for copy in members):
                await asyncio.to_thread(_rename_directory, folder, path)
        elif exists:
            # The user is about to delete the original, so the copy must lack nothing.
            await asyncio.to_thread(sqlite_files.require_closed, folder.path)
            if not await asyncio.to_thread(relocation.is_exact_copy, Path(folder.path), Path(path)):
                raise errors.move_target_exists(folder, path)
        elif not await self.has_moved(folder, path):
            raise errors.move_target_exists(folder, path)

    def _has_any_path(self, copy: WorkingCopy) -> bool:
        """Whether a working copy exists, and still has one of its files unless it never had any. Blocks."""
        paths = [path for path, row in self._store.index.iter_rows(copy) if row.content != FOLDER]
        return any(os.path.lexists(copy.parent / path) for path in paths or [copy.top])


def _publishes(live: LiveCopy) -> bool:
    return live.synced_folder is not None and live.synced_folder.publishes


def _replaces(new: FolderConfig, old: FolderConfig) -> bool:
    """Whether adding one folder ends another. A group has one group folder, and one folder at each path."""
    return new.group.name == old.group.name and (
        new.path == old.path or not (new.is_single_share or old.is_single_share)
    )


def _prepare_directory(folder: FolderConfig, copy_paths: Collection[str]) -> None:
    """Create a folder's directory and metadata, and create or delete its mirror marker. Blocks.

    A mirror moves unknown files to the trash, so a new mirror is rejected if its directory contains the
    user's files. Existing working copies (`copy_paths`) are allowed.
    """
    path, marker = Path(folder.path), metadata.mirror_marker(folder)
    if not folder.undoes_local_changes:
        with suppress(OSError):
            marker.unlink()
    elif not os.path.lexists(marker) and folder.path not in copy_paths and os.path.lexists(path):
        entries = list(path.iterdir()) if path.is_dir() else [path]
        others = [entry for entry in entries if entry.as_posix() not in copy_paths]
        if foreign := sorted(ascii(entry.name)[1:-1] for entry in others if _may_hold_user_data(entry)):
            raise ConflictError(
                f"{folder.path} contains files that do not come from {folder.target} ({format_names(foreign)}). Nothing was changed.",
                code="target-exists",
                hint="A mirror needs its own folder. Choose a new or empty one. If you have moved the mirror here, use `sync move`.",
            )
    marker.parent.parent.mkdir(parents=True, exist_ok=True)
    if folder.undoes_local_changes:
        metadata.create(marker.parent.parent)
        marker.touch()
    elif folder.is_group_folder or (folder.receives and path.is_dir()):
        metadata.create(path)


def _rename_directory(folder: FolderConfig, path: str) -> None:
    """Rename a synced directory or file durably. Blocks. Raises `TrimaranError`."""
    sqlite_files.require_closed(folder.path)
    try:
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        Path(folder.path).rename(path)
    except OSError as error:
        raise errors.cannot_move(folder, path, error.strerror) from error
    sync_folder(Path(path).parent)


def _may_hold_user_data(path: Path) -> bool:
    """Whether an entry is anything but metadata or an empty directory. Blocks."""
    if is_housekeeping(path.name):
        return False
    try:
        return is_link(path) or any(path.iterdir())
    except OSError:  # It is a file, or cannot be read.
        return True


def _is_gone(copy: WorkingCopy, folder: FolderConfig) -> bool:
    """Whether a working copy was deleted or moved, as opposed to being on an unmounted disk. Blocks."""
    return not copy.exists() and not metadata.is_disk_unavailable(copy, folder)
