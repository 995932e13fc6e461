"""The follower: downloads what is shared in followed groups, and new versions of it.

The engine (`session/engine.py`) runs it, and reports to it what changes in the groups. After each change, the follower
asks the rules (`rules.py`) which files may arrive, and has the download manager fetch them, a few at a time. The
followed groups are saved in the state database.

In a large group only the changed files are decided again; all of them are at each look, once a minute.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from cluster.api import types as t
from cluster.api.tasks import cancel_and_wait
from cluster.client.errors import TrackerError
from peer.download.activity import Activity
from peer.download.download import Download, DownloadContext
from peer.download.manager import DownloadManager, Wish
from peer.download.status import conflicts_of
from peer.errors import path_as_utf8, translated_errors
from peer.follow import mirror
from peer.follow.command_process import check_command
from peer.follow.commands import Commands
from peer.follow.group_files import GroupFiles
from peer.follow.line import Attempt, Line, Obstacle
from peer.follow.reporter import Findings, Reporter
from peer.follow.rules import NAME_TAKEN, NOT_TAKEN, GroupFile, HoldReason, Kind, Local, Plan, Rules
from peer.follow.standings import Standings, standing_of
from peer.home.records import Copy, GroupKey, Mode, Selection
from peer.home.saved_setting import SavedSetting
from peer.home.state_db import StateDatabase
from peer.paths import METADATA_FOLDER
from peer.settings import SyncOptions
from peer.sharing.fetcher import NO_PEER_ONLINE
from peer.storage.index import TrashRow
from peer.storage.unsafe_paths import first_unsafe_path, reject_group_folder, reject_homes
from trimaran.errors import ConflictError, NoSpaceError, NotFoundError, TrimaranError, UnavailableError
from trimaran.hints import command_line
from trimaran.ownership import make_own_folder
from trimaran.reports import Conflict, SkippedShare, State, SyncFolder

log = logging.getLogger("trimaran.peer.follow")

ASKED_SINGLY_MAX: Final = 8  # files that wait for a peer; for more, the whole group is listed
ASKED_FILES_PER_SECOND: Final = 500  # on average, after news of many swarms
SMALL_GROUP_FILES_MAX: Final = 200  # of such a group, all files are decided again after each change
SAVED_BYTES_PER_SECOND: Final = 50_000  # on average, of the setting
_SETTING: Final = "followed/"  # then the user's name


class Followed(Struct, kw_only=True):
    """A followed group. Saved in the home: fields keep their names, and new ones need a default."""

    group: str
    group_id: int
    folder: str
    options: SyncOptions
    arrived: set[str] = set()  # names of files; if one is not in the folder any more, the user has deleted it
    skipped: dict[str, str] = {}  # with `from_now`: names and manifest ids that the group had before


class _Group:
    """A followed group in the running peer. The rest of its state is in `Followed`, which is saved."""

    def __init__(self, context: DownloadContext, followed: Followed, commands: Commands) -> None:
        options = followed.options
        self.followed = followed
        self.commands = commands
        self.rules = Rules(options)
        self.selection = Selection(options.only, options.exclude, has_name=True)
        self.mirror = mirror.Mirror(context, self.selection) if options.mirror else None
        self.files = GroupFiles()
        self.line = Line()
        self.standings = Standings()
        self.plan = Plan(0, [], {})
        self.is_plan_due = True  # all names must be decided again
        self.reason = "waiting for the file list from the trackers"  # why nothing arrives now
        self.reason_code = "starting"
        self.conflicts: list[Conflict] = []
        self.rechecked: set[str] = set()  # names that have arrived, and are updated only for their conflicts
        self.looked_at: dict[int, float] = {}  # by the id of a copy with conflicts: when it was last updated

    @property
    def key(self) -> GroupKey:
        return GroupKey(self.followed.group, self.followed.group_id)

    def report(self, unlisted_reason: str, trash: Sequence[TrashRow] = ()) -> SyncFolder:
        files = self.files.by_name
        due = [files[name] for name in self.plan.coming if name in files]
        stalled = {file.name: held for file in due if (held := self.line.why_stalled(file))}
        coming = [file for file in due if file.name not in stalled and file.name not in self.rechecked]
        skipped = [
            SkippedShare(
                name=name,
                code=held.code,
                why=held.why,
                is_intentional=held.is_intentional,
                since=None if held.is_intentional else files[name].shared_at,
            )
            for name, held in (self.plan.skipped | stalled).items()
            if name in files
        ]
        times = [*(file.shared_at for file in coming), *(each.since for each in skipped)]
        return msgspec.structs.replace(
            _report(self.followed, self.plan.here + len(due) - len(coming) - len(stalled), self.reason),
            reason_code=self.reason_code,
            coming=len(coming),
            skipped=skipped,
            behind_since=min(filter(None, times), default=None),
            conflicts=self.conflicts + (self.mirror.not_mirrored if self.mirror else []),
            old_versions=len(trash),
            old_versions_bytes=sum(row.size_bytes for row in trash),
            command_runs_for=self.commands.running.name if self.commands.running else None,
            command_failures=self.commands.failures(),
            unlisted_reason=unlisted_reason,
        )

    def stuck(self) -> dict[str, str]:
        """Return why files stand still although nothing has failed, by name. Members may read it."""
        held = {name: each for name, each in self.plan.skipped.items() if name not in self.line.attempts}
        for name, attempt in self.line.attempts.items():
            if stalled := self.line.why_stalled(attempt.file):
                held[name] = stalled
        folder = self.followed.folder
        return {
            name: each.why.replace(folder, "FOLDER")
            for name, each in held.items()
            if each.kind is Kind.WAITING
        }

    def lacks_peer(self, file: t.FileView) -> bool:
        return file.name not in self.files.offered and file.name not in self.line.attempts

    def put_file(self, name: str, file: t.FileView | None) -> None:
        self.line.unqueue(self.files.by_name.get(name))
        self.files.put(name, file)
        self.standings.put_file(name, file)

    def hold_back(self, file: t.FileView, held: HoldReason, seconds: float) -> None:
        if seconds and self.files.has(file):  # it did not fail for lack of a peer
            self.files.offered.add(file.name)
        until = asyncio.get_running_loop().time() + seconds
        self.line.obstacles[file.name] = Obstacle(file.manifest_id, held, until)


def _report(followed: Followed, here: int, reason: str) -> SyncFolder:
    options = followed.options
    return SyncFolder(
        group=followed.group,
        folder=followed.folder,
        mode="mirror" if options.mirror else "receive-only",
        include=options.only,
        exclude=options.exclude,
        max_size_bytes=options.max_size_bytes,
        quota_bytes=options.quota_bytes,
        command=options.command,
        here=here,
        coming=0,
        skipped=[],
        reason=reason,
    )


def saved_reports(database: StateDatabase, user: str) -> list[SyncFolder]:
    """Return reports about the followed groups of a peer that does not run. Blocks."""
    return [
        _report(followed, len(followed.arrived), "the daemon is not running")
        for followed in _decode(database.setting(_SETTING + user))
    ]


async def _paced(files: list[t.FileView]) -> AsyncIterator[t.FileView]:
    """Let other tasks run in between: a plan for 100,000 files takes seconds."""
    for number, file in enumerate(files, 1):
        yield file
        if number % (SMALL_GROUP_FILES_MAX + 1) == 0:
            await asyncio.sleep(0)


def _pinned_number(copy: Copy) -> int | None:
    """Return the version that the user has asked for, also while it is still on its way."""
    if copy.update is not None and copy.update.is_pinned:
        return copy.update.version.number
    return copy.version.number if copy.is_pinned and copy.version else None


def _decode(body: bytes | None) -> list[Followed]:
    return msgspec.msgpack.decode(body, type=list[Followed]) if body is not None else []


class GroupFollower:
    """Downloads only between `start` and `stop`. For the event loop only."""

    def __init__(self, context: DownloadContext, downloads: DownloadManager) -> None:
        self._context = context
        self._timings = context.timings
        self._downloads = downloads
        downloads.on_get = self._note_get
        self._setting = SavedSetting(
            context.database,
            _SETTING + context.records_owner,
            lambda: msgspec.msgpack.encode([group.followed for group in self._groups.values()]),
            lambda size_bytes: size_bytes / SAVED_BYTES_PER_SECOND,
        )
        saved = _decode(context.database.setting(_SETTING + context.records_owner))
        self._changed = asyncio.Event()
        self.reporter = Reporter(context)
        self._groups: dict[str, _Group] = {
            each.group: _Group(context, each, self._commands(each.group, each.options.command))
            for each in saved
        }
        self._swarms_changed = asyncio.Event()
        self._with_news: set[str] = set()  # groups in which any file that waits may have a peer now
        self._tasks: list[asyncio.Task[None]] = []

    def _commands(self, group: str, command: str) -> Commands:
        def current(name: str) -> t.FileView | None:
            return self._groups[group].files.by_name.get(name) if group in self._groups else None

        def is_busy(name: str) -> bool:
            return group in self._groups and name in self._groups[group].line.attempts

        def on_change(name: str | None) -> None:
            if (followed := self._groups.get(group)) is not None and name is not None:
                self._touch(followed, name)
            elif followed is not None:
                followed.is_plan_due = True
                self._changed.set()

        return Commands(self._context, group, command, current, is_busy, on_change)

    @property
    def is_following(self) -> bool:
        return bool(self._groups)

    def start(self) -> None:
        """Let files arrive from now on. Does nothing if that was called before."""
        if not self._tasks:
            for name in self._groups:
                self._context.agent.join_group(name)
            self._tasks = [
                self._context.run_in_background(self._run()),
                self._context.run_in_background(self._keep_looking()),
                self._context.run_in_background(self._keep_telling_of_stuck()),
                self._context.run_in_background(self._keep_asking_after_news()),
                self._context.run_in_background(self._setting.keep_saving()),
                self._context.run_in_background(self.reporter.keep_reporting(self._groups)),
            ]

    async def stop(self) -> None:
        """Wait for no download any more. The download manager stops the downloads themselves."""
        await cancel_and_wait(
            *self._tasks,
            *(each.task for group in self._groups.values() for each in group.line.attempts.values()),
        )
        for group in list(self._groups.values()):
            await group.commands.stop()
        await self._setting.save()

    # --- commands -------------------------------------------------------------------------------

    def look_again(self, group_name: str, name: str) -> None:
        """Decide about a file now, because the user has ended what stood in its way."""
        if (group := self._groups.get(group_name)) is not None:
            for copy in self._context.catalog.find(group_name, name):
                group.looked_at.pop(copy.id, None)
            group.line.obstacles.pop(name, None)
            group.is_plan_due = True
            self._touch(group, name)

    async def follow(self, name: str, folder: Path, options: SyncOptions) -> SyncFolder:
        """See `Client.follow`. Raises TrimaranError."""
        context = self._context
        folder = folder.expanduser().absolute()
        Rules(options)  # raises TrimaranError for a bad pattern
        reject_group_folder(name, folder)
        await asyncio.to_thread(reject_homes, context.home.folder, folder / METADATA_FOLDER)
        await asyncio.to_thread(check_command, options.command, folder)
        with translated_errors():
            await context.agent.ensure_token(name)
            listed = await context.client.list_files(name)
        files = listed.files
        if options.mirror:
            copies = (copy for copy in context.catalog.copies.values() if copy.group.name == name)
            real = await asyncio.to_thread(folder.resolve)
            names = {file.name for file in files} | {copy.top for copy in copies if copy.folder == real}
            await asyncio.to_thread(mirror.claim_folder, folder, name, names)
        else:
            await asyncio.to_thread(mirror.release_folder, folder, name)
        folder.mkdir(parents=True, exist_ok=True)
        make_own_folder(folder / METADATA_FOLDER)
        group_id = context.agent.credentials.require_group_id(name)
        followed = Followed(
            group=name, group_id=group_id, folder=path_as_utf8(folder.resolve()), options=options
        )
        if options.from_now:
            followed.skipped = {file.name: file.manifest_id for file in files}
        before = self._groups.get(name)
        if before is not None and before.followed.folder == followed.folder:
            followed.arrived = before.followed.arrived
            await self._stop_downloads(before, cancels=before.mirror is not None and not options.mirror)
        elif before is not None:
            await self._leave_folder(before)
        commands = before.commands if before is not None else self._commands(name, "")
        group = self._groups[name] = _Group(context, followed, commands)
        await commands.set_command(options.command)
        await self._save()
        for copy in list(context.catalog.copies.values()):
            if copy.is_pinned and (copy.group, str(copy.folder)) == (group.key, followed.folder):
                copy.is_pinned = False
                await context.catalog.save_if_possible(copy)
        self.files_listed(name, listed)
        await self._make_plan(group)
        await self.reporter.flush(name)
        return group.report(self.reporter.rejection(name))

    async def unfollow(self, name: str) -> None:
        """See `Client.unfollow`. Raises TrimaranError."""
        group = self._groups.pop(name, None)
        if group is None:
            raise NotFoundError(
                f"{name} is not synced on this device.",
                code="not-followed",
                hint=f"To list the synced folders: {command_line('sync list')}",
            )
        await self._leave_folder(group)
        await group.commands.set_command("")
        await self._save()
        if name not in self._groups:
            self.reporter.note(name, None)
            await self.reporter.flush(name)

    async def forget(self, name: str, is_lost: Callable[[int], bool]) -> bool:
        """Stop following a group if its id `is_lost`. Return whether it was followed."""
        if name not in self._groups or not is_lost(self._groups[name].followed.group_id):
            return False
        await self.unfollow(name)
        return True

    async def reports(self) -> list[SyncFolder]:
        reports = []
        for name, group in sorted(self._groups.items()):
            trash: list[TrashRow] = []
            with contextlib.suppress(OSError):
                trash = await asyncio.to_thread(self._context.trash.rows, Path(group.followed.folder))
            await self._make_plan(group)
            own = [row for row in trash if row.group_key == str(group.key)]
            reports.append(group.report(self.reporter.rejection(name), own))
        return reports

    async def _save(self) -> None:
        """Save a changed list of groups now. Raises TrimaranError."""
        self._setting.mark_changed()
        if await self._setting.save() is None:
            raise NoSpaceError(
                "The home's disk is full. The change will be lost when the daemon stops.",
                code="no-space",
                hint="Free disk space, and repeat the command.",
            )

    async def _leave_folder(self, group: _Group) -> None:
        await asyncio.to_thread(mirror.release_folder, Path(group.followed.folder), group.followed.group)
        await self._stop_downloads(group, cancels=True)

    async def _stop_downloads(self, group: _Group, *, cancels: bool) -> None:
        """End the unfinished downloads of a group. Without `cancels` they wait, with what they have, for new options."""
        group.line.unqueue_all()
        for name in list(group.line.attempts):
            await self._stop_waiting(group, name)
        for download in self._downloads_of(group):
            with contextlib.suppress(OSError):
                await (download.cancel() if cancels else download.stop(State.WAITING))

    def _downloads_of(self, group: _Group) -> list[Download]:
        downloads = self._downloads.unfinished.values()
        return [each for each in downloads if each.copy.group == group.key and each.update.mode.is_followed]

    # --- changes in the groups ------------------------------------------------------------------

    def files_listed(self, group: str, listed: t.FilesResponse) -> None:
        if (followed := self._groups.get(group)) is not None:
            files, followed.files.revision = {file.name: file for file in listed.files}, listed.revision
            cache = self._context.agent.cache
            if cache.file_revisions.get(group, 0) > listed.revision:  # events have overtaken the list
                files.update((file.name, file) for file in cache.files(group))
                followed.files.revision = cache.file_revisions[group]
            followed.files.is_listed = True
            for name in followed.files.by_name.keys() | files.keys():
                followed.put_file(name, files.get(name))
            followed.is_plan_due = True
            self.reporter.doubt(group)
            followed.line.obstacles.clear()
            self._changed.set()

    def file_published(self, group: str, name: str) -> None:
        followed, file = self._groups.get(group), self._context.agent.cache.file(group, name)
        if followed is not None and followed.files.is_listed and file is not None:
            followed.put_file(name, file)
            followed.files.unplanned.add(name)
            followed.files.revision = self._context.agent.cache.file_revisions.get(
                group, followed.files.revision
            )
            followed.line.obstacles.pop(name, None)
            self._changed.set()

    def peer_joined(self, group: str, manifest_id: str, peer: t.SwarmPeer) -> None:
        followed = self._groups.get(group)
        if (
            followed is not None
            and peer.peer_id != self._context.peer_id
            and peer.complete
            and followed.files.offer(manifest_id)
        ):
            self._changed.set()

    def swarms_changed(self, group: str) -> None:
        if group in self._groups:
            self._with_news.add(group)
            self._swarms_changed.set()

    def file_removed(self, group: str, name: str) -> None:
        followed = self._groups.get(group)
        if followed is not None and followed.files.is_listed:
            followed.put_file(name, None)
            self._changed.set()

    def file_renamed(self, group: str, name: str, new_name: str) -> None:
        """The next plan gives the copy its new name."""
        if (followed := self._groups.get(group)) is not None:
            if name in followed.followed.arrived:
                followed.followed.arrived.remove(name)
                followed.followed.arrived.add(new_name)
            if name in followed.followed.skipped:
                followed.followed.skipped[new_name] = followed.followed.skipped.pop(name)
            self._setting.mark_changed()
            was_offered = name in followed.files.offered
            self.file_removed(group, name)
            self.file_published(group, new_name)
            if was_offered:
                followed.files.offered.add(new_name)

    def _note_get(self, copy: Copy) -> None:
        """A `get` by hand changes or pins a copy. The command and the trackers must not wait for the next look."""
        group = self._groups.get(copy.group.name)
        if group is not None and (copy.group, str(copy.folder)) == (group.key, group.followed.folder):
            self._touch(group, copy.name)

    def group_lost(self, group: str, reason: str) -> None:
        """Nothing arrives any more, and nothing is deleted. If the user becomes a member again, the files are listed."""
        if (followed := self._groups.get(group)) is not None:
            followed.reason_code, followed.reason = "access-lost", reason
            followed.plan = Plan(followed.plan.here, [], {})
            followed.files, followed.standings = GroupFiles(), Standings()
            followed.line.unqueue_all()
            self.reporter.note(group, None)

    # --- downloading ----------------------------------------------------------------------------

    async def _run(self) -> None:
        while True:
            self._changed.clear()
            started_at = asyncio.get_running_loop().time()
            for group in list(self._groups.values()):
                group.commands.start()
                try:
                    await self._start_downloads(group, await self._plan_changes(group))
                except Exception as error:  # a defect, which must not end all following in silence
                    log.exception("syncing %s failed", group.followed.group)
                    group.reason_code = "unexpected"
                    group.reason = f"unexpected error: {error!r}"
            # The plans for a large group take long, and must leave time for the downloads.
            pause_seconds = min(
                max(self._timings.debounce_seconds, 2 * (asyncio.get_running_loop().time() - started_at)), 2.0
            )
            while not await self._changes_within(self._timings.stall_seconds / 2):
                for group in list(self._groups.values()):
                    self._start_next(group)  # in place of those that have stalled
            await asyncio.sleep(pause_seconds)

    async def _changes_within(self, seconds: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()
        return self._changed.is_set()

    async def _keep_looking(self) -> None:
        """Ask for what the group watch has not told, and have the plans made again."""
        while True:
            await asyncio.sleep(self._timings.rescan_seconds)
            for name, group in list(self._groups.items()):
                with contextlib.suppress(TrackerError):
                    if not group.files.is_listed:
                        self.files_listed(name, await self._context.client.list_files(name))
                    else:
                        await self._ask_for_peers(group)
                if group.mirror:
                    group.mirror.is_look_due = True
                group.is_plan_due = True
            self._changed.set()

    async def _keep_telling_of_stuck(self) -> None:
        while True:
            await asyncio.sleep(self._timings.status_report_seconds / 2)
            for group in self._groups.values():
                if not group.reason and group.standings.note_stuck(group.stuck()):
                    self._tell(group)

    async def _keep_asking_after_news(self) -> None:
        while True:
            await self._swarms_changed.wait()
            self._swarms_changed.clear()
            asked = 0
            for group in [each for name, each in self._groups.items() if name in self._with_news]:
                self._with_news.discard(group.followed.group)
                with contextlib.suppress(TrackerError):
                    asked += await self._ask_for_peers(group)
            if asked:
                self._changed.set()
            await asyncio.sleep(
                min(
                    self._timings.rescan_seconds,
                    2 * self._timings.debounce_seconds + asked / ASKED_FILES_PER_SECOND,
                )
            )

    async def _ask_for_peers(self, group: _Group) -> int:
        """For the files that wait: not every new peer has an event. Return how many were read. Raises TrackerError."""
        client, name = self._context.client, group.followed.group
        wanted = {each for each, held in group.plan.skipped.items() if not held.is_intentional}
        files = group.files.by_name.values()
        waiting = [
            file.name
            for file in files
            if (file.name in wanted or file.name in group.files.unplanned) and group.lacks_peer(file)
        ]
        if len(waiting) > ASKED_SINGLY_MAX:
            group.files.note_peers(listed := (await client.list_files(name)).files)
            return len(listed)
        for file_name in waiting:
            group.files.note_peers([(await client.show_file(name, file_name)).file])
        return len(waiting)

    async def _plan_changes(self, group: _Group) -> Plan:
        """Decide about the files that were touched, or about all, and queue those that may arrive."""
        files, names, group.files.touched = group.files.by_name, group.files.touched, set()
        if group.is_plan_due or group.reason or len(files) <= SMALL_GROUP_FILES_MAX:
            group.is_plan_due = False
            plan = await self._make_plan(group)
            group.line.unqueue_all()
        elif names:
            for name in names:
                group.line.unqueue(files.get(name))
            plan = await self._make_plan(group, names)
        else:
            return Plan(0, [], {})
        if group.reason:
            group.line.unqueue_all()
        else:  # what was touched while the plan was made waits for the next one
            files, touched = group.files.by_name, group.files.touched
            group.line.queue(files[name] for name in plan.coming if name in files and name not in touched)
        return plan

    async def _make_plan(self, group: _Group, only: set[str] | None = None) -> Plan:
        """Find out what is in the folder, and decide which files arrive: all, for `group.plan`, or `only` these."""
        if not group.files.is_listed:
            return group.plan
        name = group.followed.group
        if self._context.agent.credentials.is_former_group(name, group.followed.group_id):
            group.plan, group.reason_code = Plan(0, [], {}), "group-replaced"
            group.reason = (
                f"another group now has this name; to sync that group: {command_line('sync add', name)}"
            )
            self.reporter.note(name, None)
            return group.plan
        try:
            planned = set(group.files.unplanned) if only is None else set()
            by_name = group.files.by_name
            files = [by_name[each] for each in (by_name if only is None else only) if each in by_name]
            plan = await self._look_and_decide(group, files, only)
            if only is not None:
                return plan
            if group.files.is_listed:  # else the group was lost meanwhile
                group.plan, group.reason_code, group.reason = plan, "", ""
            group.files.unplanned -= planned
        except OSError as error:
            folder = group.followed.folder
            group.plan, group.reason_code = Plan(0, [], {}), "directory-missing"
            group.reason = f"{folder} is gone, or its disk is not connected ({error.strerror})"
            group.reason += (
                f"; if you moved it or deleted {METADATA_FOLDER} in it, add the synced folder again"
            )
            self._tell(group, failure=f"the synced folder is unavailable ({error.strerror})")
        return group.plan

    def _tell(self, group: _Group, failure: str = "") -> None:
        if self._groups.get(group.followed.group) is group and group.files.is_listed:
            files = {} if failure else group.standings.told()
            has_patterns = bool(group.followed.options.only or group.followed.options.exclude)
            findings = Findings(group.files.revision, files, has_patterns, failure)
            self.reporter.note(group.followed.group, findings)

    async def _look_and_decide(self, group: _Group, files: list[t.FileView], only: set[str] | None) -> Plan:
        """Raises OSError if the folder cannot be read."""
        followed, folder = group.followed, Path(group.followed.folder)
        began_at = time.monotonic()
        await asyncio.to_thread((folder / METADATA_FOLDER).stat)
        copies = {file.name: self._copy_in_folder(group, file) async for file in _paced(files)}
        rejected = {
            name: await self._rename(group, copy)
            for name, copy in copies.items()
            if copy and copy.top != name
        }
        if rejected:  # a rename may forget a copy
            copies = {file.name: self._copy_in_folder(group, file) async for file in _paced(files)}
        names = await asyncio.to_thread(lambda: {name for name in copies if os.path.lexists(folder / name)})
        if group.mirror and only is None:
            await group.mirror.look_if_due(copy for copy in copies.values() if copy)
        group.rechecked = set()
        for name in (
            followed.arrived if only is None else only & followed.arrived
        ) - names:  # the user has deleted the earlier file with that name, not this one
            earlier = self._context.catalog.find(followed.group, name)
            if not copies.get(name) and any(each.is_removed and each.folder == folder for each in earlier):
                followed.arrived.discard(name)
        local = {
            file.name: self._local(group, file, copies[file.name], file.name in names)
            async for file in _paced(files)
        }
        present = {name for name in names if (copy := copies[name]) and copy.version}
        if not present <= followed.arrived:
            followed.arrived |= present
            self._setting.mark_changed()
        if only is None:
            group.conflicts = [each for copy in copies.values() if copy for each in conflicts_of(copy)]
        plan = group.rules.plan(
            GroupFile(
                name=file.name,
                size_bytes=file.size_bytes,
                is_folder=file.kind == "folder",
                local=Local.EARLIER if rejected.get(file.name) else local[file.name],
                was_here=file.name in followed.arrived and not followed.options.mirror,
                was_shared_before=followed.skipped.get(file.name) == file.manifest_id,
                is_downloading=bool((copy := copies[file.name]) and copy.update),
                obstacle=rejected.get(file.name) or self._obstacle(group, file, copy, local[file.name]),
            )
            for file in files
        )
        if self._groups.get(followed.group) is group:
            for file in files:
                if group.standings.is_as_at(began_at, file):
                    held = plan.skipped.get(file.name)
                    self._note_standing(group, file, copies[file.name], local[file.name], held)
            self._tell(group)
        return plan

    def _note_standing(
        self, group: _Group, file: t.FileView, copy: Copy | None, local: Local, held: HoldReason | None
    ) -> None:
        """Offer a copy to the command, and note how far its file is."""
        if copy is not None:
            group.commands.offer(copy, is_wanted=held is None or not held.is_intentional)
        local = Local.CURRENT if file.name in group.rechecked else local
        if group.mirror and group.mirror.is_put_right_soon(copy):
            local = Local.EARLIER
        sync_status, why = standing_of(local, copy, held, group.line.setback(file), group.commands)
        group.standings.note(
            file, sync_status, why.replace(group.followed.folder, "FOLDER")
        )  # members read it

    def _copy_in_folder(self, group: _Group, file: t.FileView) -> Copy | None:
        """Return the copy of a file in the followed folder. After a rename it still has its old name there."""
        return self._context.catalog.copy_in(group.key, file.name, Path(group.followed.folder))

    def _local(self, group: _Group, file: t.FileView, copy: Copy | None, is_there: bool) -> Local:
        def has_version(each: Copy) -> bool:
            is_wanted = each.selection in (Selection(), group.selection) or file.kind == "file"
            is_same = each.version is not None and each.version.manifest_id == file.manifest_id
            return is_same and is_wanted and not each.is_mixed

        if copy is None or not is_there:
            others = self._context.catalog.find(file.group, file.name)
            sources = [
                each for each in others if each.is_source and each.group == group.key and not each.is_removed
            ]
            if any(has_version(each) or each.publishing == file.manifest_id for each in sources):
                return Local.SHARED
            return Local.OTHER if is_there else Local.NOTHING
        if copy.is_watched:
            return (
                Local.CURRENT if has_version(copy) or copy.publishing == file.manifest_id else Local.WATCHED
            )
        # The user ends a conflict by moving a file, of which nobody tells the follower.
        now = asyncio.get_running_loop().time()
        is_due = (
            bool(copy.conflicts)
            and now - group.looked_at.get(copy.id, -math.inf) > self._timings.conflict_recheck_seconds
        )
        if group.mirror:
            is_due = file.name in group.mirror.changed_here
        if has_version(copy) and copy.conflicts:
            group.rechecked.add(file.name)
        return Local.CURRENT if has_version(copy) and not copy.update and not is_due else Local.EARLIER

    async def _rename(self, group: _Group, copy: Copy) -> HoldReason | None:
        """Give a copy the new name of its file. Return why it keeps the old one, if it does."""
        kept = f"not renamed from {copy.top}"
        if first_unsafe_path(copy.name) is not None:
            return HoldReason(Kind.FAILED, "rename-blocked", f"{kept}: {copy.name!r} is an unsafe path")
        if group.commands.is_in_use(copy):
            return HoldReason(Kind.WAITING, "hook-running", f"{kept} until the command finishes")
        try:
            await self._downloads.rename(copy)
            if copy.top != copy.name and await asyncio.to_thread(os.path.lexists, copy.path):
                group.followed.arrived.discard(copy.name)  # the user's own stays; the group's arrives anew
                self._setting.mark_changed()
        except (FileExistsError, ConflictError):
            return HoldReason(
                Kind.FAILED,
                "rename-blocked",
                f"{kept}: another file has the old or the new name",
            )
        except (OSError, TrimaranError) as error:
            return HoldReason(
                Kind.FAILED, "rename-blocked", f"{kept}: {getattr(error, 'strerror', None) or error}"
            )
        return None

    def _obstacle(
        self, group: _Group, file: t.FileView, copy: Copy | None, local: Local
    ) -> HoldReason | None:
        """Return why a version cannot arrive now, if it cannot."""
        if copy is not None and copy.update is not None and copy.update.state is State.PAUSED:
            return HoldReason(Kind.FAILED, "paused", "its download is paused")
        if copy is not None and (pinned := _pinned_number(copy)) is not None:
            again = command_line("get", f"{file.group}/{file.name}", output=copy.folder, replace=True)
            why = f"pinned to version {pinned}; to sync it again: {again}"
            return HoldReason(Kind.FAILED, "pinned", why)
        obstacle = group.line.obstacle(file)
        if obstacle is not None and asyncio.get_running_loop().time() < obstacle.until:
            return obstacle.held
        is_known = self._context.catalog.knows((group.key, file.manifest_id)) and obstacle is None
        if not is_known and group.lacks_peer(file):
            return HoldReason(
                Kind.WAITING,
                "no-peers",
                f"waiting for a peer: {obstacle.held.why if obstacle else NO_PEER_ONLINE}",
            )
        if group.mirror and local is Local.NOTHING and group.mirror.awaits_look(file, copy):
            return mirror.COMES_AGAIN
        return None

    async def _start_downloads(self, group: _Group, plan: Plan) -> None:
        for name, attempt in list(group.line.attempts.items()):
            if not group.files.has(attempt.file):
                await self._stop_waiting(group, name)  # the next attempt gives the download the new version
                self._touch(group, name)
        unwanted = {name for name, held in plan.skipped.items() if held.is_intentional}
        for download in self._downloads_of(group):
            if download.copy.is_removed or download.copy.name in unwanted:
                with contextlib.suppress(OSError):
                    await download.cancel()
        self._start_next(group)

    def _start_next(self, group: _Group) -> None:
        if self._groups.get(group.followed.group) is not group:
            return  # the user has changed the options meanwhile, or does not follow it any more
        while (file := group.line.take_next()) is not None:
            if (copy := self._copy_in_folder(group, file)) and not group.commands.may_update(copy):
                continue  # the end of the command touches it
            group.files.offered.discard(file.name)
            activity = Activity(self._timings.stall_seconds)
            task = self._context.run_in_background(self._download(group, file, activity))
            group.line.attempts[file.name] = Attempt(file, task, activity)

    def _touch(self, group: _Group, name: str) -> None:
        group.files.touched.add(name)
        group.standings.mark_outdated(name)
        self._changed.set()

    async def _stop_waiting(self, group: _Group, name: str) -> None:
        """End the task that waits for a download. The download itself continues."""
        if (attempt := group.line.attempts.pop(name, None)) is not None:
            await cancel_and_wait(attempt.task)

    async def _download(self, group: _Group, file: t.FileView, activity: Activity) -> None:
        """Bring the copy of a file to its current version."""
        followed, name = group.followed, file.name
        folder, has_arrived = Path(followed.folder), False
        try:
            reject_group_folder(followed.group, folder)
            await self._context.agent.ensure_token(followed.group)  # a saved token may be of an earlier group
            if self._context.agent.credentials.group_id(followed.group) != followed.group_id:
                return
            wish = Wish(
                mode=group.mirror.mode(self._copy_in_folder(group, file)) if group.mirror else Mode.FOLLOW,
                selection=group.selection,
                quota_bytes=followed.options.quota_bytes,
                may_begin=lambda copy: not copy.is_pinned and group.commands.may_update(copy),
            )
            had = (copy := self._copy_in_folder(group, file)) and copy.version
            await self._downloads.get(followed.group, name, folder, wish, activity.note)
            if (copy := self._copy_in_folder(group, file)) and copy.version and copy.version != had:
                log.info("synced %s/%s@%d", followed.group, name, copy.version.number)
            if group.mirror:
                group.mirror.changed_here.discard(name)
            if copy is not None and copy.conflicts:
                group.looked_at[copy.id] = asyncio.get_running_loop().time()
                asyncio.get_running_loop().call_later(
                    self._timings.conflict_recheck_seconds + self._timings.debounce_seconds,
                    self._touch,
                    group,
                    name,
                )
            followed.arrived.add(name)
            group.line.obstacles.pop(name, None)
            group.files.offer(file.manifest_id)  # the group may have it under another name, too
            has_arrived = True
            self._setting.mark_changed()
        except TrackerError as error:
            group.hold_back(
                file, HoldReason(Kind.WAITING, error.code, error.message), self._timings.rescan_seconds
            )
        except TrimaranError as error:
            if error.code in ("no-peers", "unfinished"):  # tried again when the trackers name a peer
                group.hold_back(file, HoldReason(Kind.WAITING, activity.reason_code, activity.reason), 0.0)
            elif error.code != "in-use":
                self._note_failure(group, file, error)
        except OSError as error:  # of the disk with the folder or with the home
            log.warning("cannot sync %s/%s: %s", followed.group, name, error)
            group.hold_back(
                file,
                HoldReason(Kind.FAILED, "disk-trouble", f"disk error: {error.strerror}"),
                self._timings.rescan_seconds,
            )
        finally:
            if (attempt := group.line.attempts.get(name)) is not None and attempt.activity is activity:
                del group.line.attempts[name]
            self._touch(group, name)
            if has_arrived:  # after a failure, the next plan first looks whether the folder is there
                self._start_next(group)

    def _note_failure(self, group: _Group, file: t.FileView, error: TrimaranError) -> None:
        """Remember why a file did not arrive, so that the next plan holds it back for a while."""
        kind = Kind.WAITING if isinstance(error, UnavailableError) else Kind.FAILED
        held = HoldReason(kind, error.code, error.message)
        if error.code == "cancelled":
            group.followed.arrived.add(file.name)  # as if the user had deleted it
            self._setting.mark_changed()
        elif error.code == "target-exists":
            held = NAME_TAKEN
        elif error.code == "not-selected":
            held = NOT_TAKEN
        if held.kind is Kind.FAILED and error.code != "cancelled":
            log.warning("cannot sync %s/%s: %s", group.followed.group, file.name, held.why)
        is_final = error.code in ("unsafe-path", "not-selected")  # for this version
        group.hold_back(file, held, math.inf if is_final else self._timings.rescan_seconds)
