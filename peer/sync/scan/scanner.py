"""Schedules the scans of working copies: partial scans after file system events, and periodic full scans.

A scan holds the working copy's lock, so it never sees a half-applied update. Its result is in `LiveCopy.local`.

Each scan also sets up the watches of the directories that it visits. If they are complete, events keep the
observation current, so full scans are needed less often.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from peer.home.records import FolderConfig, WorkingCopy
from peer.paths import PathLookup, outermost_paths, parent_of
from peer.settings import Timings
from peer.sharing.offers import Offers
from peer.storage.ignores import is_rule_file
from peer.storage.index import Index
from peer.storage.rows import Row
from peer.storage.store import Store
from peer.storage.threads import Author, FileThreads, OnRead
from peer.storage.tree_walk import LOCKED
from peer.storage.updates.inspection import unchanged_entries
from peer.supervision.supervisor import Supervisor
from peer.sync.change_log import log_unpublishable
from peer.sync.planning.situation import Presence
from peer.sync.scan.comparison import Comparison, files_as_recorded
from peer.sync.scan.held_moves import held_sources
from peer.sync.scan.watches import Watches
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.local_state import Observation
from peer.sync.state.relocation import check_marker, check_storage
from trimaran.tasks import AsyncCallback, assert_on_event_loop, finish_in_thread, wait_for_event

PAUSE_SECONDS_MAX: Final = 3600.0
COPIES_PER_JOB: Final = 100  # Handing a job to a thread costs more than scanning a small working copy.
PATHS_MAX: Final = 2_000  # With more changed paths, one full scan is cheaper.
LOCKED_RETRY_FACTOR: Final = 3  # A locked file is tried again after this many times `settle_seconds`.
SCHEDULED_PAUSE_SECONDS_MAX: Final = 10.0  # The longest pause after a scheduled scan.
# A folder that lacks watches keeps to the interval of the periodic scan, unless scanning would take more of the time.
UNWATCHED_SCAN_SHARE_MAX: Final = 0.2


@dataclass
class _ScheduledScan:
    due_at: float = math.inf  # Monotonic time, or infinity if nothing is scheduled.
    paths: set[str] = field(default_factory=set)
    suspect: set[str] = field(default_factory=set)  # Files to hash even if their size and time are unchanged.
    # Wakes the task, because `due_at` may be earlier.
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    # Set after the first attempt to scan, or when the task ends without one.
    has_run: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(eq=False)
class Scanner:
    """Runs the scans of all working copies. Call it on the event loop; the disk is read in worker threads."""

    _store: Store
    _offers: Offers
    _copies: WorkingCopies
    _watches: Watches
    _scan_threads: FileThreads
    _tasks: Supervisor
    _timings: Timings
    _scheduled: dict[LiveCopy, _ScheduledScan] = field(default_factory=dict)  # Present while the task runs.
    # The following use the path of a synced folder as a key, and "" for all working copies outside of one.
    _first_scans: dict[str, asyncio.Event] = field(default_factory=dict)  # Each is set when the scan is done.
    _busy_folders: set[str] = field(
        default_factory=set
    )  # A periodic scan, or the pause after it, is running.
    _have_first_scans_begun: asyncio.Event = field(default_factory=asyncio.Event)

    def schedule(
        self, live: LiveCopy, paths: Iterable[str], delay_seconds: float = 0.0, suspect: str = ""
    ) -> None:
        """Scan these subtrees in the background. The file `suspect` is hashed even if it looks unchanged.

        Calls are merged into one scan, which starts at the earliest requested time. Without paths, the scan
        checks again what is already known to have changed.
        """
        assert_on_event_loop()
        if live not in self._scheduled:
            self._scheduled[live], path = _ScheduledScan(), live.copy.path
            self._tasks.supervise(f"the scan of {path}", partial(self._run_scheduled_scans, live), scope=path)
        request = self._scheduled[live]
        request.due_at = min(request.due_at, time.monotonic() + delay_seconds)
        request.paths.update(paths)
        if suspect:
            request.suspect.add(suspect)
        request.changed.set()

    def mark_suspect(self, copy_id: int, path: str) -> None:
        """Hash a file in which the store did not find a chunk."""
        if (live := self._copies.by_id.get(copy_id)) is not None:
            self.schedule(live, [path], suspect=path)

    async def _run_scheduled_scans(self, live: LiveCopy) -> None:
        """Run the scans of one working copy, until none is scheduled or the working copy is removed."""
        request = self._scheduled[live]
        while request.due_at < math.inf and live in self._copies:
            request.changed.clear()
            if (seconds := request.due_at - time.monotonic()) > 0:
                await wait_for_event(request.changed, seconds)
                continue
            # Take the pending work. What is scheduled during the scan is left for the next iteration.
            paths, suspect, started_at = request.paths, request.suspect, time.monotonic()
            request.due_at, request.paths, request.suspect = math.inf, set(), set()
            try:
                await self.scan(live, paths, suspect)
            except BaseException:
                # The supervisor retries the scan, for example when the home's disk has space again.
                self.schedule(live, paths)
                request.suspect |= suspect
                raise
            finally:
                request.has_run.set()
            # A program that keeps writing must not keep the daemon scanning all the time.
            await asyncio.sleep(min(2 * (time.monotonic() - started_at), SCHEDULED_PAUSE_SECONDS_MAX))
        self._scheduled.pop(live).has_run.set()

    async def scan(
        self,
        live: LiveCopy,
        paths: Collection[str] | None = None,
        suspect: PathLookup = frozenset(),
        *,
        may_hash: bool = True,
    ) -> None:
        """Scan the subtrees `paths` and the known changes now, or the whole working copy for None.

        Without `may_hash`, the scan reads only metadata, and schedules a second scan if files need hashing.
        The caller must not hold `live.lock`. Raises `OSError`.
        """
        async with live.lock:
            copy, local = live.copy, live.local  # `sync move` replaces both while it holds the lock.
            if live not in self._copies:
                return
            if paths and len(paths) > PATHS_MAX and not suspect and _allows_partial_scan(live, paths):
                paths = await self._without_own_writes(live, paths)
            comparison, started_at = self._comparison(live), time.monotonic()
            comparison.only, comparison.suspect = self._subtrees(live, paths), suspect

            def compare(on_read: OnRead) -> Observation:
                # `Comparison` hashes files only if it has this callback, which raises on cancellation.
                comparison.on_read = on_read if may_hash else None
                check_storage(self._store.index, live)
                if check_marker(self._store, live):
                    comparison.only = None
                comparison.copy = live.copy
                found = comparison.run()
                log_unpublishable(copy, found.issues, local.observation.issues)
                return found

            # A scan that does not hash is short, and must not queue behind an author's long ones.
            user = copy.base.shared_by if may_hash and copy.base else ""
            author = Author(copy.group.name, user)
            found = await self._scan_threads.run(compare, author=author)
            local.unreported.clear()
            if found.holds is not None:
                with suppress(OSError):  # A publish fails until they are saved.
                    await finish_in_thread(live.save_holds, found.holds)
            if found.remembered is not None:
                live.apply(transitions.note_scan, *found.remembered)
                await self._copies.save_if_possible(live)
            if comparison.only is not None and found.presence is Presence.PRESENT:
                found = found.completed_by(local.observation, comparison.only)
            is_path_reused = found.presence is Presence.PRESENT and await self._is_path_reused(live)
            if not is_path_reused:
                is_deleted = found.presence is Presence.DELETED
                if found.presence is not Presence.AWAY and is_deleted != (copy.deleted_at is not None):
                    live.apply(transitions.note_deleted, time.time() if is_deleted else None)
                    await self._copies.save_if_possible(live)
                await self._update_held(live, found)
                self._record(live, found, started_at if comparison.only is None else None)
            # This comes last, so that the status shows the changes even if the disk is full.
            if found.row_updates:
                await finish_in_thread(_save_file_states, self._store.index, copy, found.row_updates)
        if is_path_reused:
            membership = live.membership
            await self._copies.forget(live)  # Its folder creates a new one, which is merged without a base.
            for successor in self._copies.at(copy.path):
                if successor.own_folder is not None:
                    with suppress(OSError):
                        await successor.in_thread(successor.save_membership, membership)
                    await self._copies.save_if_possible(successor)
            return
        if found.has_unread:
            self.schedule(live, [copy.top])
        # Files have changed, so the pieces that this peer can upload may have changed too.
        if found.row_updates:
            await self._offers.refresh(copy.group, copy.share_id)

    async def _update_held(self, live: LiveCopy, found: Observation) -> None:
        """Bring the held changes in line with a complete observation. The caller holds `live.lock`."""
        held, folder = live.copy.held, live.synced_folder
        if not held or folder is None or not folder.publishes or found.presence is not Presence.PRESENT:
            return
        # A change at a path that has been undone or published is judged anew if it happens again.
        if held.keys() - found.held.keys():
            live.apply(
                transitions.keep_holding, {path: held[path] for path in held.keys() & found.held.keys()}
            )
            await self._copies.save_if_possible(live)

    async def _without_own_writes(self, live: LiveCopy, paths: Collection[str]) -> set[str]:
        """Return the paths that may differ from their rows, or from the previous scan.

        Each batch of a large update causes so many events that it would otherwise be followed by a full scan.
        """
        copy, observation = live.copy, live.local.observation

        def find(on_read: OnRead) -> set[str]:
            candidates = (path for path in paths if not observation.mentions(path))
            remaining = set(paths)
            for path in files_as_recorded(copy, self._store.index, candidates):
                remaining.discard(path)
                on_read(0)  # A cancelled scan stops here.
            return remaining

        return await self._scan_threads.run(find, author=Author(copy.group.name, ""))

    async def _is_path_reused(self, live: LiveCopy) -> bool:
        """Whether other files have taken the path of a two-way working copy that was deleted a while ago.

        With the old rows, it would replace the share. A build that recreates its output does so within the
        timeout.
        """
        copy, folder = live.copy, live.synced_folder
        # A running step (`live.task`) may itself be recreating the path.
        if folder is None or not folder.is_two_way or live.task is not None:
            return False
        if copy.deleted_at is None or time.time() - copy.deleted_at < folder.busy_timeout_seconds:
            return False

        # A single entry that still matches its row shows that the same working copy is back.
        return not await asyncio.to_thread(any, unchanged_entries(copy, self._store, copy.top))

    def _comparison(self, live: LiveCopy) -> Comparison:
        folder = self._copies.effective_folder(live)
        return Comparison(
            live.copy, folder, self._store, live.local.observation, watches=self._watches.begin_scan(live)
        )

    def _subtrees(self, live: LiveCopy, paths: Collection[str] | None) -> set[str] | None:
        """Return the disjoint subtrees to scan, or None for a full scan."""
        if paths is None or not _allows_partial_scan(live, paths):
            return None
        ruled = filter(None, map(parent_of, filter(is_rule_file, paths)))  # Their ignore rules have changed.
        known: Collection[str] = live.local.observation.changes
        # Checking so many changes again would walk the whole tree, although an event reports any that differs.
        if len(known) > PATHS_MAX and self._watches.are_complete(live):
            known = ()
        sources = held_sources(live.local.observation)  # An event at the target of a move may release it.
        subtrees = outermost_paths({*paths, *ruled, *known, *sources, *live.local.unreported})
        return None if live.copy.top in subtrees or len(subtrees) > PATHS_MAX else subtrees

    def _record(self, live: LiveCopy, found: Observation, started_at: float | None) -> None:
        """Store a complete observation, and wake the reconciler. `started_at` is None after a partial scan.

        In a folder that publishes, another scan is scheduled for the changes that have not settled. Other
        folders need not wait for that.
        """
        folder, now, local = live.synced_folder, time.monotonic(), live.local
        local.note_scan(found, started_at)
        if folder is not None and folder.publishes:
            settle_seconds = self._timings.settle_seconds
            local.record(
                found, now, settle_seconds, folder.busy_timeout_seconds, self._timings.debounce_seconds
            )
            if local.disk.busy:
                self.schedule(live, (), local.next_check_at(now, settle_seconds) - now)
            # Closing a file causes no event on Windows.
            if locked := [path for path, issue in found.issues.items() if issue == LOCKED]:
                self.schedule(live, locked, LOCKED_RETRY_FACTOR * settle_seconds)
        else:  # Only changes that will be published have to settle.
            local.record(found, now, settle_seconds=0.0, busy_timeout_seconds=math.inf)
        self._copies.mark_dirty(live)

    async def catch_up(self, copies: Sequence[LiveCopy]) -> None:
        """Scan the working copies that may have changed without an event."""
        for live in copies:
            if live.local.disk.presence is Presence.UNKNOWN and live in self._scheduled:
                await wait_for_event(self._scheduled[live].has_run)
        await self.scan_all(
            live
            for live in copies
            if live.local.disk.presence is Presence.UNKNOWN or not self._watches.are_complete(live)
        )

    async def scan_all(self, copies: Iterable[LiveCopy], *, skips_locked: bool = False) -> None:
        """Scan working copies completely. Files that must be hashed are left to the background.

        With `skips_locked`, so are the working copies that a step is using, so that none delays the others.
        """
        # A share that has not arrived yet has nothing to compare. Share id 0 is a local one that is not
        # published.
        wanted = [live for live in copies if live.is_saved or not live.copy.share_id]
        for start in range(0, len(wanted), COPIES_PER_JOB):
            batch, started_at = wanted[start : start + COPIES_PER_JOB], time.monotonic()
            for live, found in zip(batch, await self._compare_without_locks(batch), strict=True):
                if found == live.local.observation and not _needs_storage_check(live):  # An error gives None.
                    if live.local.disk.presence is Presence.UNKNOWN:  # This is the first scan.
                        self._record(live, found, started_at)
                    live.local.note_scan(found, started_at)
                elif live.lock.locked() and skips_locked:
                    self.schedule(live, [live.copy.top])
                else:
                    try:
                        await self.scan(live, may_hash=False)
                    except Exception:
                        # The scheduled scan retries and reports the failure, so the other working copies go on.
                        self.schedule(live, [live.copy.top])

    async def _compare_without_locks(self, batch: Sequence[LiveCopy]) -> list[Observation | None]:
        """Compare many working copies in one job. The results only show which ones need a real scan."""
        comparisons = [self._comparison(live) for live in batch]

        def compare(comparison: Comparison) -> Observation | None:
            with suppress(Exception):  # The real scan meets the same error, and reports it.
                return comparison.run()
            return None

        # Each folder has its own quota of threads, so that hung disks cannot take them all.
        author = Author(_folder_path(batch[0]) or "/", "scan")
        return await self._scan_threads.run(lambda _: list(map(compare, comparisons)), author=author)

    async def wait_for_first_scan(
        self, folder: FolderConfig | None, timeout_seconds: float | None = None
    ) -> None:
        """Wait for the scan that follows the engine's start, in one synced folder or, for None, everywhere."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_seconds):
                await wait_for_event(self._have_first_scans_begun)
                for path, is_done in self._first_scans.items():
                    if folder is None or folder.path == path:
                        await wait_for_event(is_done)

    async def run(self, scan_top_level: Callable[[FolderConfig], Awaitable[None]]) -> None:
        """Scan everything once, and then periodically for the changes that no event has reported, until cancelled.

        Each folder is scanned by a task of its own, so that a slow or hung disk delays no other folder.
        """
        if not self._have_first_scans_begun.is_set():  # A restart must not repeat the scan of every folder.
            for path, copies in self._copies_by_folder().items():
                self._first_scans[path] = asyncio.Event()
                self._start_scan(path, partial(self._scan_first, path, copies))
            self._have_first_scans_begun.set()
        while True:
            await asyncio.sleep(self._timings.rescan_seconds)
            for path, copies in self._copies_by_folder().items():
                if path not in self._busy_folders:
                    self._start_scan(path, partial(self._scan_again, path, copies, scan_top_level))

    def _copies_by_folder(self) -> dict[str, list[LiveCopy]]:
        by_folder: dict[str, list[LiveCopy]] = {folder.path: [] for folder in self._copies.all_folders()}
        for live in self._copies:
            by_folder.setdefault(_folder_path(live), []).append(live)
        return by_folder

    def _start_scan(self, path: str, scan: AsyncCallback) -> None:
        self._busy_folders.add(path)
        task = self._tasks.supervise(f"the scan of {path or 'the shared files'}", scan, scope=path)
        task.add_done_callback(lambda _: self._busy_folders.discard(path))

    async def _scan_first(self, path: str, copies: Sequence[LiveCopy]) -> None:
        await self.scan_all(copies, skips_locked=True)
        self._first_scans[path].set()

    async def _scan_again(
        self, path: str, copies: Sequence[LiveCopy], scan_top_level: Callable[[FolderConfig], Awaitable[None]]
    ) -> None:
        """Scan the working copies of one folder that are due, and then pause.

        A working copy with complete watches is scanned only hourly while it is quiet.
        """
        started_at = time.monotonic()
        due = [
            live
            for live in copies
            # A first scan is running, or follows the running step. A second one would only slow it down.
            if not (live.lock.locked() and live.local.disk.presence is Presence.UNKNOWN)
            if not (live.local.is_quiet and self._watches.are_complete(live))
            or started_at - live.local.scanned_at > PAUSE_SECONDS_MAX
        ]
        await self.scan_all(due, skips_locked=True)
        for folder in self._copies.all_folders():
            if folder.path == path:
                await scan_top_level(folder)
        # Pause for a multiple of the scan's duration, which bounds the load that a large folder causes.
        scan_seconds = time.monotonic() - started_at
        interval_seconds = self._timings.rescan_seconds
        pause_seconds = min(
            self._timings.rescan_pause_factor * scan_seconds, PAUSE_SECONDS_MAX - interval_seconds
        )
        paused_at = time.monotonic()
        while (paused_seconds := time.monotonic() - paused_at) < pause_seconds:
            if any(map(self._watches.problem, copies)):  # A watch may also fail during the pause.
                pause_seconds = min(pause_seconds, scan_seconds / UNWATCHED_SCAN_SHARE_MAX - interval_seconds)
            await asyncio.sleep(min(pause_seconds - paused_seconds, interval_seconds))


def _allows_partial_scan(live: LiveCopy, paths: Collection[str]) -> bool:
    folder, is_present = live.synced_folder, live.local.disk.presence is Presence.PRESENT
    return (
        folder is not None and not folder.undoes_local_changes and is_present and live.copy.top not in paths
    )


def _needs_storage_check(live: LiveCopy) -> bool:
    """Whether a scan may record another storage, which only a scan under the lock can do."""
    return live.own_folder is not None and (
        live.local.disk.presence is Presence.AWAY or not live.copy.storage
    )


def _folder_path(live: LiveCopy) -> str:
    folder = live.synced_folder
    return folder.path if folder is not None else ""


def _save_file_states(index: Index, copy: WorkingCopy, rows: Mapping[str, Row]) -> None:
    """Save the rows that a scan has updated. Blocks. Raises `OSError` only if a new status cannot be saved.

    New timestamps merely spare the next scan from hashing, so a full disk need not fail the scan because of them.
    """
    try:
        index.update_file_states(copy, rows)
    except OSError:
        if any(index.content_at(copy, path) != (row.content, row.status) for path, row in rows.items()):
            raise
