"""The follower: downloads what is shared in followed groups, and new versions of it.

The engine (`session/engine.py`) runs it, and reports to it what changes in the groups. After each change, the follower
asks the rules (`rules.py`) which files may arrive, and has the download manager fetch them, a few at a time. The
followed groups are saved in the state database.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from cluster.api import types as t
from cluster.api.tasks import cancel_and_wait
from cluster.client.errors import TrackerError
from peer.download.activity import STALLED_SECONDS, Activity
from peer.download.download import DownloadContext
from peer.download.driver import NOBODY_RUNS, finish_even_if_cancelled
from peer.download.manager import DownloadManager
from peer.errors import path_as_utf8, translated_errors
from peer.follow import old_versions
from peer.follow.local_files import LocalFile, look
from peer.follow.old_versions import OldVersion
from peer.follow.rules import CHANGED_BY_USER, GroupFile, Local, Plan, Rules
from peer.home.saved_setting import SavedSetting
from peer.home.state_db import ShareKey, StateDatabase
from peer.paths import MARK, versions_path
from peer.settings import FollowOptions
from peer.storage.obeyed_names import refuse_group_folder, refuse_homes
from trimaran.errors import NoSpaceError, NotFoundError, TrimaranError
from trimaran.hints import command_line
from trimaran.ownership import make_own_folder
from trimaran.reports import FollowReport, HeldBack, State

log = logging.getLogger("trimaran.peer.follow")

DOWNLOADS_MAX: Final = 4  # at once for each group, without those that are stalled
PER_MEMBER_MAX: Final = 32  # downloads of the files that one member shared, with those that are stalled
GATHER_SECONDS: Final = 1.0  # after a change; further changes in this time are handled together
LOOK_SECONDS: Final = 60.0  # between looks at the disk, and before a failed download is tried again
ASKED_SINGLY_MAX: Final = 8  # files that wait for a peer; for more, the whole group is listed
SAVED_BYTES_PER_SECOND: Final = 50_000  # on average, of the setting
FREE_BYTES: Final = 5 << 30  # of each disk, or a twentieth of a smaller one, stays free
_SETTING: Final = "followed/"  # then the user's name


class Followed(Struct, kw_only=True):
    """A followed group. Saved in the home: fields keep their names, and new ones need a default."""

    group: str
    folder: str
    options: FollowOptions
    arrived: set[str] = set()  # names of files; if one is not in the folder any more, the user has deleted it
    skipped: dict[str, str] = {}  # with `from_now`: names and manifest ids that the group had before
    old_versions: list[OldVersion] = []
    group_id: int | None = None  # earlier builds saved none


class _Obstacle(Struct, frozen=True):
    """Why the download of a version failed, and when it is tried again."""

    manifest_id: str
    reason: str
    until: float


class _Attempt(Struct, frozen=True):
    """A download that the follower waits for."""

    file: t.FileView
    task: asyncio.Task[None]
    activity: Activity


class _Group:
    """A followed group in the running peer. The rest of its state is in `Followed`, which is saved."""

    def __init__(self, followed: Followed) -> None:
        self.followed = followed
        self.rules = Rules(followed.options)
        self.files: dict[str, t.FileView] | None = None  # by name; None until they are listed
        self.downloads: dict[str, _Attempt] = {}  # by name
        # Ids of the manifests of which the trackers have named a peer since the last attempt began.
        self.offered: set[str] = set()
        self.obstacles: dict[str, _Obstacle] = {}  # by name
        self.found: dict[str, LocalFile] = {}  # by name
        self.plan = Plan(0, [], [])
        self.reason = "the trackers have not listed its files yet"  # why nothing arrives now

    def report(self) -> FollowReport:
        stalled = {name: why for name in self.plan.coming if (why := self._why_stalled(name))}
        waiting = [HeldBack(name=name, why=why) for name, why in stalled.items()]
        coming = [name for name in self.plan.coming if name not in stalled]
        return _report(
            self.followed, Plan(self.plan.here, coming, self.plan.held_back + waiting), self.reason
        )

    def _why_stalled(self, name: str) -> str | None:
        """A file that has failed before counts as coming only when pieces arrive."""
        attempt, obstacle = self.downloads.get(name), self.obstacles.get(name)
        if attempt is not None and attempt.activity.is_stalled:
            return attempt.activity.reason
        return obstacle.reason if obstacle and not (attempt and attempt.activity.done_bytes) else None

    def lacks_peer(self, file: t.FileView) -> bool:
        return file.manifest_id not in self.offered and file.name not in self.downloads

    def note_peers(self, files: Iterable[t.FileView]) -> None:
        self.offered.update(file.manifest_id for file in files if file.seeders or file.leechers)


def _report(followed: Followed, plan: Plan, reason: str) -> FollowReport:
    options = followed.options
    return FollowReport(
        group=followed.group,
        folder=followed.folder,
        only=options.only,
        exclude=options.exclude,
        max_size_bytes=options.max_size_bytes,
        room_bytes=options.room_bytes,
        keep_versions=options.keep_versions,
        here=plan.here,
        coming=len(plan.coming),
        held_back=plan.held_back,
        old_versions=len(followed.old_versions),
        old_versions_bytes=sum(version.size_bytes for version in followed.old_versions),
        reason=reason,
    )


def saved_reports(database: StateDatabase, user: str) -> list[FollowReport]:
    """Return reports about the followed groups of a peer that does not run. Blocks."""
    return [
        _report(followed, Plan(len(followed.arrived), [], []), "this peer does not run")
        for followed in _decode(database.setting(_SETTING + user))
    ]


def _decode(body: bytes | None) -> list[Followed]:
    return msgspec.msgpack.decode(body, type=list[Followed]) if body is not None else []


class GroupFollower:
    """Downloads only between `start` and `stop`. For the event loop only."""

    def __init__(self, context: DownloadContext, downloads: DownloadManager) -> None:
        self._context = context
        self._downloads = downloads
        self._setting = SavedSetting(
            context.database,
            _SETTING + context.user,
            lambda: msgspec.msgpack.encode([group.followed for group in self._groups.values()]),
            lambda size_bytes: size_bytes / SAVED_BYTES_PER_SECOND,
        )
        saved = _decode(context.database.setting(_SETTING + context.user))
        self._groups = {each.group: _Group(each) for each in saved}
        for name, group in self._groups.items():
            if group.followed.group_id is None:
                # By the token that the earlier build saved. Without one it is 0, which no group has.
                group.followed.group_id = context.agent.credentials.group_id(name) or 0
                self._setting.mark_changed()
        self._changed = asyncio.Event()
        self._noting = asyncio.Lock()  # so that no old version gets two records
        self._tasks: list[asyncio.Task[None]] = []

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
                self._context.run_in_background(self._setting.keep_saving()),
            ]

    async def stop(self) -> None:
        """Wait for no download any more. The download manager stops the downloads themselves."""
        await cancel_and_wait(
            *self._tasks,
            *(each.task for group in self._groups.values() for each in group.downloads.values()),
        )
        await self._setting.save()

    # --- commands -------------------------------------------------------------------------------

    async def follow(self, name: str, folder: Path, options: FollowOptions) -> FollowReport:
        """See `Client.follow`. Raises TrimaranError."""
        context = self._context
        folder = folder.expanduser().absolute()
        Rules(options)  # raises TrimaranError for a bad pattern
        refuse_group_folder(name, folder)
        await asyncio.to_thread(refuse_homes, context.home.folder, folder / MARK)
        with translated_errors():
            await context.agent.ensure_token(name)
            files = (await context.client.list_files(name)).files
        folder.mkdir(parents=True, exist_ok=True)
        make_own_folder(folder / MARK)
        followed = Followed(group=name, folder=path_as_utf8(folder), options=options)
        followed.group_id = context.agent.credentials.require_group_id(name)
        if options.from_now:
            followed.skipped = {file.name: file.manifest_id for file in files}
        before = self._groups.get(name)
        if before is not None and before.followed.folder == followed.folder:
            followed.arrived = before.followed.arrived
            followed.old_versions = before.followed.old_versions
        if before is not None:
            await self._stop_downloads(before)
        group = self._groups[name] = _Group(followed)
        await self._save()
        self.files_listed(name, files)
        await self._make_plan(group)
        return group.report()

    async def unfollow(self, name: str) -> None:
        """See `Client.unfollow`. Raises TrimaranError."""
        group = self._groups.pop(name, None)
        if group is None:
            raise NotFoundError(
                f"This peer does not follow {name}.",
                code="not-followed",
                hint=f"See what it follows with: {command_line('follow')}",
            )
        await self._stop_downloads(group)
        await self._save()

    async def forget(self, name: str, is_lost: Callable[[int | None], bool]) -> bool:
        """Stop following a group if its id `is_lost`. Return whether it was followed."""
        if name not in self._groups or not is_lost(self._groups[name].followed.group_id):
            return False
        await self.unfollow(name)
        return True

    async def reports(self) -> list[FollowReport]:
        for group in list(self._groups.values()):
            await self._make_plan(group)
        return [group.report() for _, group in sorted(self._groups.items())]

    async def _save(self) -> None:
        """Save a changed list of groups now. Raises TrimaranError."""
        self._setting.mark_changed()
        if await self._setting.save() is None:
            raise NoSpaceError(
                "The disk with this peer's home is full. The change is lost when the peer stops.",
                code="no-space",
                hint="Make room there, and repeat the command.",
            )

    async def _stop_downloads(self, group: _Group) -> None:
        """Give up the unfinished downloads of a group."""
        for name in list(group.downloads):
            await self._stop_waiting(group, name)
            await self._cancel(group.followed.group, name)

    # --- changes in the groups ------------------------------------------------------------------

    def files_listed(self, group: str, files: Iterable[t.FileView]) -> None:
        if (followed := self._groups.get(group)) is not None:
            followed.files = {file.name: file for file in files}
            followed.note_peers(followed.files.values())
            followed.obstacles.clear()
            self._changed.set()

    def file_published(self, group: str, name: str) -> None:
        followed, file = self._groups.get(group), self._context.agent.cache.file(group, name)
        if followed is not None and followed.files is not None and file is not None:
            followed.files[name] = file
            followed.obstacles.pop(name, None)
            followed.note_peers([file])
            self._changed.set()

    def peer_joined(self, group: str, manifest_id: str, peer: t.SwarmPeer) -> None:
        followed = self._groups.get(group)
        if (
            followed is not None
            and peer.peer_id != self._context.peer_id
            and peer.complete
            and manifest_id not in followed.offered
        ):
            followed.offered.add(manifest_id)
            self._changed.set()

    def group_identified(self, group: str, group_id: int) -> None:
        """See `TrackerEvents.group_identified`."""
        if group in self._groups and self._groups[group].followed.group_id == 0:
            self._groups[group].followed.group_id = group_id
            self._setting.mark_changed()

    def file_removed(self, group: str, name: str) -> None:
        followed = self._groups.get(group)
        if followed is not None and followed.files is not None:
            followed.files.pop(name, None)
            self._changed.set()

    def group_lost(self, group: str, reason: str) -> None:
        """Nothing arrives any more, and nothing is deleted. If the user becomes a member again, the files are listed."""
        if (followed := self._groups.get(group)) is not None:
            followed.files, followed.reason, followed.plan = None, reason, Plan(followed.plan.here, [], [])

    # --- downloading ----------------------------------------------------------------------------

    async def _run(self) -> None:
        while True:
            self._changed.clear()
            for group in list(self._groups.values()):
                await self._make_plan(group)
                await self._start_downloads(group)
            while not await self._changes_within(STALLED_SECONDS / 2):
                for group in list(self._groups.values()):
                    if any(each.activity.is_stalled for each in group.downloads.values()):
                        await self._start_downloads(group)
            await asyncio.sleep(GATHER_SECONDS)

    async def _changes_within(self, seconds: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()
        return self._changed.is_set()

    async def _keep_looking(self) -> None:
        """Delete expired versions, ask for what the group watch has not told, and have the plans made again."""
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            for name, group in list(self._groups.items()):
                if not group.reason:
                    # Those that a `get` has kept, or the follower just before a kill.
                    await self._note_old_versions(
                        group.followed, group.followed.arrived - set(group.downloads)
                    )
                    await self._delete_expired(group.followed)
                with contextlib.suppress(TrackerError):
                    if group.files is None:
                        self.files_listed(name, (await self._context.client.list_files(name)).files)
                    else:
                        await self._ask_for_peers(group)
                group.offered &= {file.manifest_id for file in (group.files or {}).values()}
            self._changed.set()

    async def _ask_for_peers(self, group: _Group) -> None:
        """For the files that wait: no event tells that a listed peer can be reached again. Raises TrackerError."""
        client, name = self._context.client, group.followed.group
        wanted = {each.name for each in group.plan.held_back if not each.is_chosen}
        files = (group.files or {}).values()
        waiting = [file.name for file in files if file.name in wanted and group.lacks_peer(file)]
        if len(waiting) > ASKED_SINGLY_MAX:
            group.note_peers((await client.list_files(name)).files)
        else:
            for file_name in waiting:
                group.note_peers([(await client.show_file(name, file_name)).file])

    async def _delete_expired(self, followed: Followed) -> None:
        versions, keep = followed.old_versions, followed.options.keep_versions
        if (trackers_seconds := self._context.agent.clock.trackers_seconds()) is None:
            return
        has_undated = any(version.replaced_at == math.inf for version in versions)
        ended = await asyncio.to_thread(old_versions.delete_expired, list(versions), keep, trackers_seconds)
        is_connected = await asyncio.to_thread(os.path.isdir, Path(followed.folder, MARK))
        if (ended or has_undated) and is_connected:
            versions[:] = [version for version in versions if version.path not in ended]
            self._setting.mark_changed()

    async def _make_plan(self, group: _Group) -> None:
        """Find out what is in the folder, and decide which files arrive."""
        if group.files is None:
            return
        name = group.followed.group
        if self._context.agent.credentials.is_earlier_group(name, group.followed.group_id):
            group.plan = Plan(0, [], [])
            group.reason = (
                f"another group has its name now; to follow that one: {command_line('follow', name)}"
            )
            return
        try:
            await self._look_and_decide(group, list(group.files.values()))
            group.reason = ""
        except OSError as error:
            folder = group.followed.folder
            group.plan = Plan(0, [], [])
            group.reason = f"{folder} is gone, or its disk is not connected ({error.strerror})"
            group.reason += f"; if you moved it or deleted {MARK} in it, follow the group again"

    async def _look_and_decide(self, group: _Group, files: list[t.FileView]) -> None:
        """Raises OSError if the folder cannot be read."""
        followed, context = group.followed, self._context
        folder = Path(followed.folder)
        disk = await asyncio.to_thread(shutil.disk_usage, folder / MARK)
        records = [
            record
            for record in context.catalog.records.values()
            if record.is_of(followed.group, followed.group_id)
        ]
        found = await asyncio.to_thread(look, context.home, context.database, folder, files, records)
        group.found = found
        present = {
            name
            for name, each in found.items()
            if each.local in (Local.CURRENT, Local.EARLIER, Local.CHANGED)
        }
        if not present <= followed.arrived:
            followed.arrived |= present
            self._setting.mark_changed()
        group.plan = group.rules.plan(
            [
                GroupFile(
                    name=file.name,
                    size_bytes=file.size_bytes,
                    is_folder=file.kind == "folder",
                    local=found[file.name].local,
                    local_bytes=found[file.name].size_bytes,
                    was_here=file.name in followed.arrived,
                    was_shared_before=followed.skipped.get(file.name) == file.manifest_id,
                    is_downloading=(file.group, file.name, file.manifest_id) in self._downloads.unfinished,
                    obstacle=self._obstacle(group, file),
                )
                for file in files
            ],
            free_bytes=disk.free - min(FREE_BYTES, disk.total // 20),
            old_versions_bytes=sum(version.size_bytes for version in followed.old_versions),
        )

    def _obstacle(self, group: _Group, file: t.FileView) -> str:
        """Return why a version cannot arrive now; "" if it can."""
        download = self._downloads.unfinished.get(ShareKey(file.group, file.name, file.manifest_id))
        if download is not None and download.state is State.PAUSED:
            return "its download is paused"
        obstacle = group.obstacles.get(file.name)
        if obstacle is not None and obstacle.manifest_id != file.manifest_id:
            obstacle = None
        if obstacle is not None and asyncio.get_running_loop().time() < obstacle.until:
            return obstacle.reason
        if not group.lacks_peer(file):
            return ""
        return f"it waits for a peer: {obstacle.reason if obstacle is not None else NOBODY_RUNS}"

    async def _start_downloads(self, group: _Group) -> None:
        files = group.files or {}
        for name, attempt in list(group.downloads.items()):
            if name in files and files[name].manifest_id != attempt.file.manifest_id:
                # The download of the new version takes over the pieces that are the same.
                await self._stop_waiting(group, name)
                await self._downloads.interrupt(group.followed.group, name)
        if self._groups.get(group.followed.group) is not group:
            return  # the user has changed the options meanwhile, or does not follow it any more
        moving = sum(not each.activity.is_stalled for each in group.downloads.values())
        by_member = Counter(each.file.shared_by for each in group.downloads.values())
        # What has failed before comes last. And each member has one download, however slow those of the others are.
        for name in sorted(group.plan.coming, key=lambda name: name in group.obstacles):
            if name in group.downloads or (file := files.get(name)) is None:
                continue
            if by_member[file.shared_by] < (PER_MEMBER_MAX if moving < DOWNLOADS_MAX else 1):
                group.offered.discard(file.manifest_id)
                activity = Activity()
                task = self._context.run_in_background(self._download(group, file, activity))
                group.downloads[name] = _Attempt(file, task, activity)
                by_member[file.shared_by] += 1
                moving += 1

    async def _stop_waiting(self, group: _Group, name: str) -> None:
        """End the task that waits for a download. The download itself continues."""
        if (attempt := group.downloads.pop(name, None)) is not None:
            await cancel_and_wait(attempt.task)

    async def _cancel(self, group: str, name: str) -> None:
        with contextlib.suppress(TrimaranError, OSError):  # it is complete, or was cancelled already
            await self._downloads.cancel(group, name)

    async def _download(self, group: _Group, file: t.FileView, activity: Activity) -> None:
        """Download a file, and keep the version that it replaces."""
        followed, name = group.followed, file.name
        folder = Path(followed.folder)
        try:
            refuse_group_folder(followed.group, folder)
            await self._context.agent.ensure_token(followed.group)  # a saved token may be of an earlier group
            if self._context.agent.credentials.group_id(followed.group) != followed.group_id:
                return
            # A restart has resumed the download of an earlier version. Paused, it is deleted when this one is complete.
            await self._downloads.interrupt(followed.group, name, except_version=file.manifest_id)
            report = await self._downloads.get(
                followed.group,
                name,
                folder,
                down_bytes_per_second=0,
                checksum=False,
                replace=name in group.found and group.found[name].local is Local.EARLIER,
                versions_folder=str(versions_path(folder / name)),
                on_progress=activity.note,
                foreground=True,
            )
            followed.arrived.add(name)
            group.obstacles.pop(name, None)
            group.offered.add(file.manifest_id)  # the group may have it under another name, too
            if report.kept_path is not None:
                await finish_even_if_cancelled(
                    self._note_old_versions(followed, [name], Path(report.kept_path))
                )
            self._setting.mark_changed()
        except TrackerError as error:
            self._hold_back(group, file, error.message, LOOK_SECONDS)
        except TrimaranError as error:
            if error.code in ("no-peers", "unfinished"):  # tried again when the trackers name a peer
                self._hold_back(group, file, activity.reason, 0.0)
            else:
                await self._note_failure(group, file, error)
        except OSError as error:  # of the disk with the folder or with the home
            log.warning("%s/%s cannot arrive now: %s", followed.group, name, error)
            self._hold_back(group, file, f"the disk reports: {error.strerror}", LOOK_SECONDS)
        finally:
            group.downloads.pop(name, None)
            self._changed.set()

    async def _note_old_versions(
        self, followed: Followed, names: Iterable[str], just_moved: Path | None = None
    ) -> None:
        """Record the old versions of these files that have no record yet."""
        async with self._noting:
            # Of all groups, because two may have the same folder.
            recorded = {each.path for group in self._groups.values() for each in group.followed.old_versions}
            with contextlib.suppress(OSError):  # the next look tries again
                for path in await asyncio.to_thread(
                    old_versions.unrecorded, Path(followed.folder), names, recorded
                ):
                    with contextlib.suppress(OSError):
                        await self._note_old_version(followed, path, is_just_moved=path == just_moved)

    async def _note_old_version(self, followed: Followed, path: Path, *, is_just_moved: bool) -> None:
        """Raises OSError."""
        name = path.parent.name
        earlier = next((each for each in reversed(followed.old_versions) if each.name == name), None)
        if earlier is not None:
            earlier.size_bytes -= await asyncio.to_thread(
                old_versions.link_same_files, Path(earlier.path), path
            )
        followed.old_versions.append(
            await asyncio.to_thread(old_versions.describe, path, is_just_moved=is_just_moved)
        )
        self._setting.mark_changed()

    async def _note_failure(self, group: _Group, file: t.FileView, error: TrimaranError) -> None:
        """Remember why a file did not arrive, so that the next plan holds it back for a while."""
        reason = error.message
        if error.code == "cancelled":
            group.followed.arrived.add(file.name)  # as if the user had deleted it
            self._setting.mark_changed()
        elif error.code == "changed-by-user":
            reason = CHANGED_BY_USER
            await self._cancel(file.group, file.name)  # its part would take up room
        elif error.code == "target-exists":
            reason = "the folder has another file with this name"
        elif error.code == "withdrawn" and group.files is not None and file.name not in group.files:
            await self._cancel(file.group, file.name)
        self._hold_back(group, file, reason, math.inf if error.code == "obeyed-name" else LOOK_SECONDS)

    def _hold_back(self, group: _Group, file: t.FileView, reason: str, seconds: float) -> None:
        if seconds:  # it did not fail for lack of a peer
            group.offered.add(file.manifest_id)
        until = asyncio.get_running_loop().time() + seconds
        group.obstacles[file.name] = _Obstacle(file.manifest_id, reason, until)
