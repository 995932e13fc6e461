"""The registry of this device's synced folders and working copies, with the run-time state of each.

A working copy belongs to a synced folder by its path and name; see `LiveCopy.synced_folder`.

A working copy is *dirty* if the reconciler must plan it again.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import secrets
import time
from bisect import bisect_left, insort
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from cluster.api import types as t
from peer.download.downloads import Downloads
from peer.home.records import FolderConfig, GroupKey, PathIssue, ShareRequest, WorkingCopy
from peer.paths import may_overlap, path_in_share
from peer.sharing.offers import Offers
from peer.storage.plan import Selector
from peer.storage.rows import Row
from peer.storage.store import Store
from peer.sync import errors
from peer.sync.planning.situation import DiskState, Presence
from peer.sync.state import transitions
from peer.sync.state.live_copy import LiveCopy
from peer.tracker.agent import TrackerAgent
from trimaran.errors import ConflictError
from trimaran.system.entries import remove_tree
from trimaran.tasks import KeyedLocks, TaskSet, assert_on_event_loop, finish_in_thread

log = logging.getLogger("trimaran.peer.sync")


type HeldPaths = Mapping[LiveCopy, Mapping[str, PathIssue]]


class _Listing(NamedTuple):
    """The path, with a trailing slash, and the keys under which a working copy can be looked up."""

    path: str
    keys: Sequence[tuple[object, object]]


@dataclass(eq=False)
class WorkingCopies:
    """Holds the working copies and synced folders, with lookups by id, share, name and path.

    Use it only on the event loop. Methods that save raise `OSError` if the disk is full.
    """

    _agent: TrackerAgent
    _store: Store
    _offers: Offers
    _downloads: Downloads
    _tasks: TaskSet
    records: dict[int, WorkingCopy]  # By id. The store's threads read this.
    is_in_replica: Callable[[Path], bool]

    def __post_init__(self) -> None:
        self.request_lock = KeyedLocks()  # Serializes the commands for one group and name.
        self.folders_changed = asyncio.Event()
        self.by_id: dict[int, LiveCopy] = {}
        self.folders: dict[tuple[GroupKey, str], FolderConfig] = {}  # By group and path.
        self.running: set[LiveCopy] = set()  # The working copies that have a running step.
        self.dirty: dict[LiveCopy, None] = {}  # An ordered set of the working copies to plan again.
        self.has_dirty = asyncio.Event()
        self.backing_off: set[LiveCopy] = set()  # The working copies that are waiting to retry a step.
        # Called with the group, the path and the share id that a working copy has given up.
        self.on_vacated: Callable[[GroupKey, str, int], None] = lambda group, path, share_id: None
        # Each working copy is listed under two keys: (`GroupKey`, share id) and (group name, share name).
        self._by_key: dict[tuple[object, object], list[LiveCopy]] = {}
        self._paths: list[tuple[str, int]] = []  # Sorted pairs of a path with a trailing slash, and an id.
        self._listings: dict[int, _Listing] = {}  # By id.

    def __iter__(self) -> Iterator[LiveCopy]:
        return iter(list(self.by_id.values()))

    def __contains__(self, live: LiveCopy) -> bool:
        return live.copy.id in self.by_id

    # --- lookups --------------------------------------------------------------------------------

    def all_folders(self) -> list[FolderConfig]:
        return sorted(self.folders.values(), key=lambda folder: (folder.group, folder.name, folder.path))

    def for_share(self, group: GroupKey, share_id: int) -> list[LiveCopy]:
        return list(self._by_key.get((group, share_id), ()))

    def by_name(self, group: str, name: str) -> list[LiveCopy]:
        """Return the working copies named GROUP/NAME, including those of deleted shares and groups."""
        found = list(self._by_key.get((group, name), ()))
        view = self._agent.views.by_name(group)
        if view is not None and (head := view.by_name(name)) is not None:
            found += self.for_share(view.key, head.share_id)
        return [live for live in dict.fromkeys(found) if live.name == name]

    def affected_by_name(self, group: GroupKey, name: str) -> list[LiveCopy]:
        """Return the working copies whose next step may depend on which share has this name."""
        found = list(self._by_key.get((group.name, name), ()))
        for folder in self.folders.values():
            if folder.group == group and (folder.is_group_folder or folder.name == name):
                found += self.at(
                    folder.path if folder.is_single_share else f"{folder.path.rstrip('/')}/{name}"
                )
        return found

    def within(self, path: str) -> list[LiveCopy]:
        """Return the working copies of any group at or below a path."""
        assert_on_event_loop()
        path = path.rstrip("/")
        first, end = (bisect_left(self._paths, (path + last,)) for last in "/0")  # "0" follows "/".
        return [self.by_id[copy_id] for _, copy_id in self._paths[first:end]]

    def at(self, path: str) -> list[LiveCopy]:
        """Return the working copies of any group at exactly this path. There can be several."""
        key = path.rstrip("/") + "/"
        first, end = bisect_left(self._paths, (key,)), bisect_left(self._paths, (key, math.inf))
        return [self.by_id[copy_id] for _, copy_id in self._paths[first:end]]

    def others_within(self, live: LiveCopy, path: str = "") -> list[LiveCopy]:
        """Return the other saved working copies at or below a path, which defaults to that of `live`."""
        return [
            other for other in self.within(path or live.copy.path) if other is not live and other.is_saved
        ]

    def effective_folder(self, live: LiveCopy) -> FolderConfig | None:
        """Return the synced folder, with the mode that actually applies to this working copy.

        A mirror acts as receive-only for a path that the user shared, or that contains another working copy,
        so that it never reverts the user's own files.
        """
        folder = live.synced_folder
        if folder and folder.undoes_local_changes and (live.copy.is_source or self.others_within(live)):
            return replace(folder, mode="receive-only")
        return folder

    def reject_replica(self, path: Path) -> None:
        """Raise `TrimaranError` if a path is in the directory of a replica."""
        if self.is_in_replica(path):
            message = f"{path} belongs to a replica. Nothing was changed."
            raise ConflictError(message, code="in-replica", hint="Use another folder.")

    def reject_checked_mirror(self, path: str) -> None:
        """Raise `TrimaranError` if a path overlaps a mirror with a check, whose files must all have passed it."""
        for folder in self.folders.values():
            if folder.check and may_overlap(path, folder.path):
                raise errors.already_synced(Path(path), folder)

    def reject_two_way_folder(self, path: str) -> None:
        """Raise `TrimaranError` if a group folder's entry would be at the path of a two-way folder.

        Any member can choose a share's name, and the two-way folder would publish that share's files.
        """
        for folder in self.folders.values():
            if folder.is_two_way and may_overlap(path, folder.path):
                raise errors.already_synced(Path(path), folder)

    def in_folder(self, folder: FolderConfig) -> list[LiveCopy]:
        return [live for live in self.within(folder.path) if live.synced_folder == folder]

    def held_paths(self, folder: FolderConfig) -> HeldPaths:
        """Return the paths of a folder that cannot be published now. Later scans do not modify the result."""
        return {
            live: live.local.disk.issues
            for live in self.in_folder(folder)
            if live.local.disk.issues or live.copy.published_losses
        }

    # --- changes --------------------------------------------------------------------------------

    async def load(self) -> None:
        for copy in await asyncio.to_thread(self._store.database.copies):
            if copy.user != self._agent.records_owner:
                continue
            live = self._new_live_copy(copy)
            live.is_saved = True
            if isinstance(copy.request, ShareRequest) and not copy.request.is_queued:
                live.apply(transitions.end_request)  # Its command has ended with the previous daemon.
            self.add(live)
            if copy.staging and not copy.is_removed:
                self._store.add_staging(copy.staging_path, copy.group)

    def put_folder(self, folder: FolderConfig) -> None:
        """Register a synced folder, or its new settings, in memory."""
        assert_on_event_loop()
        self.folders[folder.group, folder.path] = folder
        self.folders_changed.set()

    def create(self, group: GroupKey, name: str, path: Path, head: t.FileView | None = None) -> LiveCopy:
        """Add a working copy that has no files yet. It is not saved."""
        user = self._agent.records_owner
        copy = WorkingCopy(
            id=secrets.randbits(62),
            user=user,
            group=group,
            name=name,
            path=path.as_posix(),
            share_id=head.share_id if head else 0,
            era=self._agent.views.get(group).era if head else 0,
        )
        live = self._new_live_copy(copy)
        live.local.disk = DiskState(presence=Presence.PRESENT)  # Without files, it needs no first scan.
        self.add(live)
        return live

    def _new_live_copy(self, copy: WorkingCopy) -> LiveCopy:
        return LiveCopy(
            copy, self.records, self._store, self._agent.views, self.folders, self._update_lookups
        )

    def add(self, live: LiveCopy) -> None:
        """Register a working copy in memory, and mark it as dirty. This does not save it."""
        self.by_id[live.copy.id], self.records[live.copy.id] = live, live.copy
        self._agent.join_group(live.copy.group.name)
        self._update_lookups(live)
        self.mark_dirty(live)

    def _update_lookups(self, live: LiveCopy) -> None:
        """List a working copy under its current path, name and share id, unless it has been forgotten."""
        assert_on_event_loop()
        copy = live.copy
        listing = None
        if live in self:
            keys = [(copy.group, copy.share_id), (copy.group.name, copy.name)]
            listing = _Listing(copy.path.rstrip("/") + "/", keys)
        if listing == self._listings.get(copy.id):
            return
        if (previous := self._listings.pop(copy.id, None)) is not None:
            del self._paths[bisect_left(self._paths, (previous.path, copy.id))]
            for key in previous.keys:
                self._by_key[key].remove(live)
                if not self._by_key[key]:
                    del self._by_key[key]
        if listing is not None:
            self._listings[copy.id] = listing
            insort(self._paths, (listing.path, copy.id))
            for key in listing.keys:
                self._by_key.setdefault(key, []).append(live)
            self.mark_dirty(live)

    def mark_dirty(self, live: LiveCopy) -> None:
        assert_on_event_loop()
        self.dirty[live] = None
        self.has_dirty.set()

    @asynccontextmanager
    async def suspended(self, live: LiveCopy, *, cancels: bool = True) -> AsyncIterator[None]:
        """Keep the reconciler from starting a step of a working copy until the block ends.

        With `cancels`, the running step is first cancelled and awaited, so a step must not use that on its
        own working copy.
        """
        live.suspensions += 1
        try:
            if cancels:
                if live.task:
                    live.cancel_step()
                    await asyncio.wait({live.task})
                await self.close_staging(live)
            yield
        finally:
            live.suspensions -= 1
            self.mark_dirty(live)

    async def close_staging(self, live: LiveCopy) -> None:
        """Flush a download that is not running to the disk, and save its progress."""
        if not live.has_open_staging:
            return
        async with live.lock:
            if live.has_open_staging and (live.task is None or live.task.done()):
                await self._downloads.close_staging(live.copy.staging_path)
                live.has_open_staging = False
                await self.save_if_possible(live)

    def retry_soon(self, live: LiveCopy, *step_types: type) -> None:
        """Shorten the backoff of these steps, because what made them fail may have changed."""
        soon = time.monotonic() + self._agent.timings.debounce_seconds
        for step_type in step_types:
            failure = live.failures.get(step_type)
            if failure is not None and soon < failure.retry_at < math.inf:
                live.failures[step_type] = replace(failure, retry_at=soon)
                self.mark_dirty(live)

    async def save(self, live: LiveCopy) -> None:
        """Write a working copy's record to the database, even if the caller is cancelled meanwhile."""

        def put() -> None:
            with live.save_lock, self._store.database.transaction():
                if live in self:  # It may have been forgotten meanwhile.
                    self._store.database.put_copy(live.copy)
                    live.is_saved = True

        await finish_in_thread(put)

    async def save_if_possible(self, live: LiveCopy) -> None:
        """Save a working copy, and only log a full disk. A restart then uses what was saved before."""
        try:
            await self.save(live)
        except OSError as error:
            log.warning("not saved: %s: %s", live.copy.label, error.strerror)

    async def save_or_forget(self, live: LiveCopy) -> None:
        """Save a working copy, or forget it if it has no files and nothing is going to arrive.

        A working copy in a synced folder is never forgotten here. It stays unsaved if it has nothing to
        remember.
        """
        has_rows = await asyncio.to_thread(self._store.index.has_rows, live.copy)
        copy = live.copy
        is_in_use = has_rows or copy.request or copy.pending or copy.staging
        if is_in_use or (live.synced_folder and (copy.is_dismissed or copy.is_paused or live.is_saved)):
            await self.save(live)
        elif live.synced_folder is None:
            await self.forget(live)

    async def vacate(self, occupants: list[LiveCopy]) -> LiveCopy | None:
        """Free a path by forgetting the downloaded working copies whose files are gone.

        Return None if all `occupants` were forgotten. Otherwise stop at the first one that must stay, and
        return it.
        """
        for live in occupants:
            copy = live.copy
            if copy.is_source or copy.staging or await asyncio.to_thread(copy.exists):
                return live
            await self.forget(live)
        return None

    async def forget(self, live: LiveCopy, *, keeps_offers: bool = False) -> None:
        """Delete the record of a working copy. Its files stay on disk, and are no longer served.

        With `keeps_offers`, its trash is still served while the group lists the share. The caller must not hold
        `live.lock`.
        """
        async with live.lock:
            copy = live.copy
            if live not in self:
                return
            del self.by_id[copy.id]
            self._update_lookups(live)
            try:
                if live.is_saved:
                    await finish_in_thread(self._store.database.delete_copy, copy)
            except OSError:
                self.add(live)
                raise
            finally:
                if live not in self:  # The record is deleted even if the caller was cancelled meanwhile.
                    del self.records[copy.id]
                    if live.is_saved and live.synced_folder is not None:
                        self.folders_changed.set()  # This ends its watches.
                    self.on_vacated(copy.group, copy.path, copy.share_id)
        if not keeps_offers:
            await self.release(copy.group, copy.share_id)

    async def release(self, group: GroupKey, share_id: int) -> None:
        """Update the offers of a share that has lost one of its working copies."""
        if any(other.is_saved or other.task for other in self.for_share(group, share_id)):
            await self._offers.refresh(group, share_id)
        elif share_id:
            await self._offers.withdraw_share(group, share_id)

    async def discard_download(self, live: LiveCopy, *, keeps_copy: bool = False) -> None:
        """Delete a working copy's staging folder, and clear its download state.

        The folder is deleted first, because on a full disk the database cannot be written before that. A working
        copy that is left with nothing is forgotten, unless `keeps_copy` is set. The caller must not hold
        `live.lock`.
        """
        copy, path = live.copy, live.copy.staging_path

        def delete() -> None:
            if copy.parent.is_dir():
                live.replay_journal()
            remove_tree(path)

        await self._downloads.close_staging(path, syncs=False)
        await live.in_thread(delete)
        self._store.stagings.pop(path.as_posix(), None)
        live.apply(transitions.end_download)
        live.has_open_staging = False
        await (self.save(live) if keeps_copy else self.save_or_forget(live))
        self._tasks.start(self._offers.refresh(copy.group, copy.share_id))

    async def forget_excluded_deletions(
        self, live: LiveCopy, folder: FolderConfig, *, new_top: str = "", within: set[str] | None = None
    ) -> None:
        """Delete the rows of the missing paths that a folder's patterns leave out. Raises `OSError`.

        Call this before the patterns change, end, or apply to another name. Once such a path is selected again, its row
        would make it a local deletion. Without the row, it is downloaded again. `new_top` is
        the name that the working copy is about to get, and may already have on disk. `within` limits this to some
        subtrees.
        """
        copy, index = live.copy, self._store.index
        if not live.is_saved or not folder.selection.has_patterns:
            return
        selector, tops = Selector(folder.selection), {copy.top, new_top or copy.top}

        def is_missing(path: str, row: Row) -> bool:
            """Whether nothing is at a path, or a directory has taken the place of its file."""
            places = [copy.parent / top / path_in_share(path) for top in tops]
            return not any(
                os.path.lexists(place) and not (row.is_file and place.is_dir()) for place in places
            )

        def forget() -> None:
            live.replay_journal()
            deleted = [
                path
                for path, row in (
                    index.iter_rows(copy) if within is None else index.rows_around(copy, within).items()
                )
                if path != copy.top
                and not selector.selects(path, is_folder=row.is_folder)
                and is_missing(path, row)
            ]
            if deleted:
                # A send-only folder downloads nothing, and would stop publishing if it were incomplete.
                live.commit(
                    dict.fromkeys(deleted), transitions.recheck if folder.receives else transitions.keep
                )

        await live.in_thread(forget)
