"""The commands that control downloads: `get`, `transfer pause`, `resume` and `cancel`.

A command only changes a working copy's `request` or flags, and waits. The reconciler does the work, so a
download continues when its command ends, and resumes after a restart of the daemon.
"""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.download.downloads import Downloads
from peer.download.errors import share_label
from peer.download.snapshot import swarm_snapshot
from peer.errors import path_as_utf8
from peer.home.records import GetRequest, GroupKey, Selection
from peer.sharing.fetcher import NO_PEER_ONLINE
from peer.storage.plan import Selector
from peer.storage.unsafe_paths import first_unsafe_path
from peer.sync import errors
from peer.sync.binding import Binder
from peer.sync.commands.download_results import describe_download
from peer.sync.planning.situation import Confirm, Failure, Get, Status, Step, Update
from peer.sync.receive.job import UpdateResult
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy, result_of_request
from peer.sync.top_level.renames import Renames
from peer.tracker.agent import TrackerAgent
from trimaran.errors import TrimaranError, UnavailableError
from trimaran.reports import DownloadOptions, DownloadResult, OnProgress, Progress, State, SyncState
from trimaran.system.ownership import resolve_trusted_links
from trimaran.tasks import TaskSet, finish_even_if_cancelled

PROGRESS_SECONDS: Final = 0.2  # Between reports while a download is young. The interval grows with its age.
PROGRESS_SECONDS_MAX: Final = 0.5


@dataclass(eq=False)
class Gets:
    """Implements the download commands by setting requests on working copies and waiting for their outcome.

    Methods must be called on the event loop. They raise `TrimaranError`, and `OSError` if the home's disk is
    full.
    """

    _agent: TrackerAgent
    _downloads: Downloads
    _copies: WorkingCopies
    _renames: Renames
    _binder: Binder
    _tasks: TaskSet
    # Set while the daemon shuts down, so that the commands that it cancels do not pause their downloads.
    is_stopping: bool = False

    def target(self, group: str, name: str, folder: Path) -> Path:
        """Return the path of a download into a folder.

        A path that was shared or synced under another name is its own target.
        """
        errors.require_file_name(name)
        target = resolve_trusted_links(folder) / name
        path_as_utf8(target)
        is_own_target = any(
            live.copy.output == Path(live.copy.path) == target.parent and live.copy.top != name
            for live in self._copies.by_name(group, name)
        )
        return target.parent if is_own_target else target

    def unfinished(self, group: str, name: str) -> list[LiveCopy]:
        """Return the working copies of a share that are being downloaded, or whose download has stopped."""
        return [live for live in self._copies.by_name(group, name) if live.has_unfinished_download]

    async def get(
        self,
        group: str,
        name: str,
        folder: Path,
        options: DownloadOptions,
        on_progress: OnProgress,
        *,
        number: int | None = None,
        consent: str | None = None,
        gives_up: bool = True,
    ) -> DownloadResult:
        """Bring the working copy in a folder to the version `number`, or to the head. If cancelled, the download pauses.

        `GetRequest` explains `consent`, and `_wait` explains `gives_up`.
        """
        target, started_at = self.target(group, name, folder), time.monotonic()
        selection = Selection(tuple(options.only))
        Selector(selection)  # This raises for an invalid pattern.
        is_new_path = not await asyncio.to_thread(target.exists)
        version, key = await self._find_version(group, name, target, number)
        if options.only and version.kind == "file":
            raise errors.nothing_selected(share_label(version))
        request = GetRequest(
            version=version,
            is_pinned=number is not None,
            replace=options.replace,
            selection=selection,
            umask=options.umask,
            consent=consent,
        )
        while True:
            async with self._copies.request_lock((group, name)):
                live = await self._working_copy(key, version, target)
                if (synced := live.own_folder) is not None and synced.tag:
                    raise errors.already_synced(target, synced)  # The mirror must keep the tagged version.
                if not _must_wait(live, request):
                    break
            on_progress(_waiting(version, "queued", "waiting for another download into this folder"))
            await asyncio.sleep(PROGRESS_SECONDS)

        if options.down_bytes_per_second is not None:
            live.apply(transitions.limit_download, options.down_bytes_per_second)
            if live.download is not None:
                live.download.set_limit(options.down_bytes_per_second)
                self._tasks.start(self._copies.save_if_possible(live))
        # Join the running download if it does everything that this command asks for. Otherwise replace its
        # request.
        current_request = live.copy.request
        is_running = isinstance(live.step, Get) and live.step.version_id == version.version_id
        if not (isinstance(current_request, GetRequest) and is_running and _serves(current_request, request)):
            # A download that was started with --replace is not resumed with that permission by a plain `get`.
            live.apply(transitions.set_request, request)
        self._set_paused(live, is_paused=False)
        self._copies.retry_soon(live, Confirm)
        outcome = live.expect_outcome()
        live.listeners.append(on_progress)
        try:
            result = await self._wait(live, outcome, on_progress, gives_up=gives_up)
        except asyncio.CancelledError:
            # Only the last command that waits for a download pauses it.
            if len(live.listeners) == 1 and not self.is_stopping and not outcome.done():
                await finish_even_if_cancelled(self._interrupt(live))
            raise
        finally:
            live.listeners.remove(on_progress)
        return await describe_download(
            live.copy,
            result,
            options,
            on_progress,
            seconds=time.monotonic() - started_at,
            is_new_path=is_new_path,
        )

    async def stop(self, group: str, name: str, *, discards: bool) -> None:
        """Pause the downloads of a share, or with `discards` cancel them."""
        stopped = [
            await self.stop_download(live, discards=discards)
            for live in self._require_unfinished(group, name)
        ]
        if not any(stopped):
            raise errors.no_download(group, name, is_complete=True)

    async def resume(self, group: str, name: str) -> None:
        """Resume the paused or failed downloads of a share, without waiting for them."""
        for live in self._require_unfinished(group, name):
            self._set_paused(live, is_paused=False)
            live.expect_outcome()  # This lets it run even before the reconciler is resumed.
            await self._copies.save_if_possible(live)

    async def stop_download(self, live: LiveCopy, *, discards: bool) -> bool:
        """Pause a download, or with `discards` delete its data. Return False if it was complete first."""
        step, base = live.step, live.copy.base
        async with self._copies.suspended(live):
            # An automatic update that was still queued leaves no trace once it is cancelled, but counts as
            # unfinished.
            was_cut_off = isinstance(step, Update) and (live.copy.base is base or not live.copy.is_complete)
            if not (live.has_unfinished_download or was_cut_off):
                return False
            if discards:
                await self._discard(live, step)
            else:
                self._set_paused(live, is_paused=True)
                await self._copies.save_if_possible(live)
                live.finish_request(errors.paused(live.copy))
        return True

    async def _discard(self, live: LiveCopy, step: Step | None) -> None:
        """Cancel the download of a suspended working copy. `step` was running until then."""
        copy = live.copy
        if isinstance(copy.request, GetRequest):
            live.apply(transitions.end_request)
        if live.synced_folder is not None:
            live.apply(transitions.dismiss_download)
            # A synced folder must not start the same download again at once.
            if isinstance(step, Update):
                status = Status(SyncState.WAITING, "cancelled", "its download was cancelled")
                live.failures[Update] = Failure(
                    step, status, time.monotonic() + self._agent.timings.rescan_seconds
                )
        live.finish_request(errors.cancelled(copy))
        await self._copies.discard_download(live)

    def _require_unfinished(self, group: str, name: str) -> list[LiveCopy]:
        if not (found := self.unfinished(group, name)):
            is_complete = any(live.is_saved for live in self._copies.by_name(group, name))
            raise errors.no_download(group, name, is_complete=is_complete)
        return found

    async def _find_version(
        self, group: str, name: str, target: Path, number: int | None
    ) -> tuple[t.FileView, GroupKey]:
        """Return the version `number` of a share, or its head for None, and the key of its group."""
        try:
            version = await self._downloads.find_version(group, name, number)
        except UnavailableError:
            # An unfinished download continues when a tracker or a peer responds.
            for live in self._copies.by_name(group, name):
                if isinstance(live.copy.request, GetRequest) and live.copy.path == target.as_posix():
                    return live.copy.request.version, live.copy.group
            raise
        key = self._agent.credentials.require_group(group)
        # The planner takes a version that the group view does not have yet for a withdrawn one.
        if number is None:
            self._agent.views.apply(key, version)
        elif not self._agent.trackers_unreachable:
            with suppress(TrackerError):
                await self._agent.fail_fast(self._agent.views.refresh(key, name))
        return version, key

    async def _working_copy(self, group: GroupKey, version: t.FileView, target: Path) -> LiveCopy:
        """Return the working copy of a share at a path.

        One that has the share's former name is renamed first, unless the new name is unsafe. Raises
        `TrimaranError` if the rename could damage a database.
        """
        copies = self._copies
        copies.reject_replica(target)

        siblings = [
            live for live in copies.for_share(group, version.share_id) if live.copy.parent == target.parent
        ]
        is_renamed = target.name == version.name and all(live.copy.top != target.name for live in siblings)
        # A rename would give the files an unsafe name without the confirmation that a download asks for.
        if is_renamed and first_unsafe_path(target.name) is None:
            for live in siblings:
                if live.is_saved and not live.copy.is_source and live.own_folder is None:
                    async with copies.suspended(live):
                        try:
                            with suppress(FileExistsError):
                                await self._renames.follow_rename(live, target.name)
                        except TrimaranError as error:
                            if error.code == "rename-blocked":
                                raise errors.not_renamed(live.copy, error) from error
                    break
        at_target = [live for live in copies.at(target.as_posix()) if live.copy.group == group]
        for live in at_target:
            if live.copy.share_id == version.share_id:
                return live
        for live in at_target:
            # Reuse a working copy whose share no longer exists, if the new share has the same name.
            if live.head is None and live.copy.name == version.name and live.copy.pending is None:
                async with copies.suspended(live):
                    live.apply(transitions.end_request)
                    await self._binder.bind_to_share(live, version)
                return live
        return copies.create(group, version.name, target, version)

    def _set_paused(self, live: LiveCopy, *, is_paused: bool) -> None:
        """Pause a download or let it run. Either way, its earlier failures no longer explain its status."""
        live.apply(transitions.pause_download if is_paused else transitions.resume_download)
        live.failures.pop(Get, None)
        live.failures.pop(Update, None)
        self._copies.mark_dirty(live)

    async def _wait(
        self, live: LiveCopy, outcome: asyncio.Future[Any], on_progress: OnProgress, *, gives_up: bool
    ) -> UpdateResult:
        """Report progress until `outcome` is done, and then return its result or raise its error.

        With `gives_up`, fail the request after `Timings.give_up_seconds` without a peer or any progress. Time
        spent queued, verifying, behind another download or without a tracker restarts that timeout.
        """
        started_at = last_progress_at = time.monotonic()
        done_bytes = reported = None
        while not outcome.done():
            age_seconds = time.monotonic() - started_at
            await asyncio.wait(
                {outcome}, timeout=min(max(PROGRESS_SECONDS, age_seconds / 10), PROGRESS_SECONDS_MAX)
            )
            if outcome.done() or (progress := self._progress(live)) is None:
                continue
            # A command may have hundreds of downloads in the queue.
            if progress.state is not State.QUEUED or progress != reported:
                on_progress(progress)
            reported = progress
            is_active = progress.peers or progress.state in (State.VERIFYING, State.QUEUED)
            is_delayed = self._agent.trackers_unreachable or (live.download and live.download.is_behind_other)
            if progress.done_bytes != done_bytes or is_active or is_delayed:
                last_progress_at, done_bytes = time.monotonic(), progress.done_bytes
            elif gives_up and time.monotonic() - last_progress_at > self._agent.timings.give_up_seconds:
                await self._give_up(live, progress)
        result: UpdateResult = result_of_request(live, outcome)
        return result

    def _progress(self, live: LiveCopy) -> Progress | None:
        """Return the progress of the running download, or the reason why it waits, if either is known."""
        if live.download is not None:
            progress = live.download.progress()
            message = errors.with_advice(live.copy, progress.message)
            return replace(progress, message=message, swarm=swarm_snapshot(live.download.driver))
        failure, request = live.failures.get(Get), live.copy.request
        if failure is not None and failure.status is not None and isinstance(request, GetRequest):
            waiting = _waiting(request.version, failure.status.code, failure.status.message)
            return replace(waiting, done_bytes=live.copy.done_bytes)
        return None

    async def _give_up(self, live: LiveCopy, progress: Progress) -> None:
        """Fail the waiting commands because no peer is sending.

        If the download has a staging folder, its request is kept so that it can be resumed, but no retry is
        scheduled. Otherwise the request is dropped.
        """
        reason = progress.message or NO_PEER_ONLINE
        step = live.step or (failure.step if (failure := live.failures.get(Get)) else None)
        async with self._copies.suspended(live):
            if not isinstance(live.copy.request, GetRequest):
                return
            error = errors.gave_up(live.copy, reason)
            if not live.copy.staging:
                live.apply(transitions.end_request)
                await self._copies.save_or_forget(live)
            elif step is not None:
                live.failures[Get] = Failure(
                    step, Status(SyncState.WAITING, progress.reason_code, reason), math.inf
                )
            live.finish_request(error)

    async def _interrupt(self, live: LiveCopy) -> None:
        """Pause the download of an interrupted command. If nothing has been fetched, forget the request."""
        async with self._copies.suspended(live):
            if isinstance(live.copy.request, GetRequest) and len(live.listeners) == 1:
                if live.copy.staging:
                    live.apply(transitions.pause_download)
                else:
                    live.apply(transitions.end_request)
                with suppress(OSError):
                    await self._copies.save_or_forget(live)


def _serves(running: GetRequest, new: GetRequest) -> bool:
    """Whether a running request does everything that a new one asks for."""
    if _selected(running) != _selected(new):
        return False
    # The new request needs no permission to overwrite. An empty `consent` means that the user has confirmed
    # nothing yet.
    if not new.replace or (new.consent == "" and not running.replace):
        return True
    return running.replace and running.consent in (None, new.consent)


def _selected(request: GetRequest) -> tuple[Selection, int]:
    """Return what a request downloads: its selection, and its pinned version id or 0 for the head."""
    return request.selection, request.version.version_id if request.is_pinned else 0


def _must_wait(live: LiveCopy, new: GetRequest) -> bool:
    """Whether a new request must wait, because another command is waiting for a different result."""
    own = live.copy.request
    is_same = isinstance(own, GetRequest) and _selected(own) == _selected(new)
    return bool(live.listeners) and live.outcome is not None and not is_same


def _waiting(version: t.FileView, code: str, reason: str) -> Progress:
    return Progress(
        group=version.group,
        name=version.name,
        state=State.WAITING,
        done_bytes=0,
        size_bytes=version.size_bytes,
        reason_code=code,
        message=reason,
    )
