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
from peer.download.download import Download, DownloadContext
from peer.download.errors import other_format
from peer.download.manager import DownloadManager, Wish
from peer.download.status import conflicts_of
from peer.errors import path_as_utf8, translated_errors
from peer.follow.rules import NOT_TAKEN, GroupFile, Local, Plan, Rules
from peer.home.records import Copy, GroupKey, Mode, Selection
from peer.home.saved_setting import SavedSetting
from peer.home.state_db import StateDatabase
from peer.manifest import FORMAT
from peer.paths import MARK
from peer.settings import FollowOptions
from peer.sharing.fetcher import NOBODY_RUNS
from peer.storage.index import TrashRow
from peer.storage.obeyed_names import first_obeyed, refuse_group_folder, refuse_homes
from trimaran.errors import ConflictError, NoSpaceError, NotFoundError, TrimaranError
from trimaran.hints import command_line
from trimaran.ownership import make_own_folder
from trimaran.reports import Conflict, FollowReport, HeldBack, State

log = logging.getLogger("trimaran.peer.follow")

DOWNLOADS_MAX: Final = 4  # at once for each group, without those that are stalled
PER_MEMBER_MAX: Final = 32  # downloads of the files that one member shared, with those that are stalled
GATHER_SECONDS: Final = 0.2  # after a change; further changes in this time are handled together
LOOK_SECONDS: Final = 60.0  # between looks at the disk, and before a failed download is tried again
CONFLICT_SECONDS: Final = 20.0  # at least, between updates of a copy with conflicts
ASKED_SINGLY_MAX: Final = 8  # files that wait for a peer; for more, the whole group is listed
SAVED_BYTES_PER_SECOND: Final = 50_000  # on average, of the setting
_SETTING: Final = "followed/"  # then the user's name


class Followed(Struct, kw_only=True):
    """A followed group. Saved in the home: fields keep their names, and new ones need a default."""

    group: str
    folder: str
    options: FollowOptions
    arrived: set[str] = set()  # names of files; if one is not in the folder any more, the user has deleted it
    skipped: dict[str, str] = {}  # with `from_now`: names and manifest ids that the group had before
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
        self.conflicts: list[Conflict] = []
        self.rechecked: set[str] = (
            set()
        )  # names that have arrived, and are updated only to look at their conflicts
        self.trash: list[TrashRow] = []
        self.looked_at: dict[int, float] = {}  # by the id of a copy with conflicts: when it was last updated
        self.selection = Selection(followed.options.only, followed.options.exclude, has_name=True)
        self.plan = Plan(0, [], [])
        self.reason = "the trackers have not listed its files yet"  # why nothing arrives now

    @property
    def key(self) -> GroupKey:
        return GroupKey(self.followed.group, self.followed.group_id or 0)

    def report(self) -> FollowReport:
        stalled = {name: why for name in self.plan.coming if (why := self._why_stalled(name))}
        shared_at = {name: file.shared_at for name, file in (self.files or {}).items()}
        waiting = [HeldBack(name=name, why=why, since=shared_at.get(name)) for name, why in stalled.items()]
        coming = [name for name in self.plan.coming if name not in stalled and name not in self.rechecked]
        here = self.plan.here + len(self.plan.coming) - len(coming) - len(stalled)
        plan = Plan(here, coming, self.plan.held_back + waiting)
        times = [*(shared_at.get(name) for name in coming), *(each.since for each in plan.held_back)]
        return msgspec.structs.replace(
            _report(self.followed, plan, self.reason),
            behind_since=min(filter(None, times), default=None),
            conflicts=self.conflicts,
            old_versions=len(self.trash),
            old_versions_bytes=sum(row.size_bytes for row in self.trash),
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
        here=plan.here,
        coming=len(plan.coming),
        held_back=plan.held_back,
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
        followed = Followed(group=name, folder=path_as_utf8(folder.resolve()), options=options)
        followed.group_id = context.agent.credentials.require_group_id(name)
        if options.from_now:
            followed.skipped = {file.name: file.manifest_id for file in files}
        before = self._groups.get(name)
        if before is not None and before.followed.folder == followed.folder:
            followed.arrived = before.followed.arrived
        if before is not None:
            await self._stop_downloads(before, cancels=before.followed.folder != followed.folder)
        group = self._groups[name] = _Group(followed)
        await self._save()
        for copy in list(context.catalog.copies.values()):
            if copy.is_pinned and (copy.group, str(copy.folder)) == (group.key, followed.folder):
                copy.is_pinned = False
                await context.catalog.save_if_possible(copy)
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
        await self._stop_downloads(group, cancels=True)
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
            key, folder = str(group.key), Path(group.followed.folder)
            with contextlib.suppress(OSError):
                group.trash = [
                    row
                    for row in await asyncio.to_thread(self._context.trash.rows, folder)
                    if row.group_key == key
                ]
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

    async def _stop_downloads(self, group: _Group, *, cancels: bool) -> None:
        """End the unfinished downloads of a group. Without `cancels` they wait, with what they have, for new options."""
        for name in list(group.downloads):
            await self._stop_waiting(group, name)
        for download in self._downloads_of(group):
            with contextlib.suppress(OSError):
                await (download.cancel() if cancels else download.stop(State.WAITING))

    def _downloads_of(self, group: _Group) -> list[Download]:
        downloads = self._downloads.unfinished.values()
        return [
            each for each in downloads if each.copy.group == group.key and each.update.mode is Mode.FOLLOW
        ]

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

    def file_renamed(self, group: str, name: str, new_name: str) -> None:
        """The next plan gives the copy its new name."""
        if (followed := self._groups.get(group)) is not None:
            if name in followed.followed.arrived:
                followed.followed.arrived = followed.followed.arrived - {name} | {new_name}
            if name in followed.followed.skipped:
                followed.followed.skipped[new_name] = followed.followed.skipped.pop(name)
            self._setting.mark_changed()
            self.file_removed(group, name)
            self.file_published(group, new_name)

    def group_lost(self, group: str, reason: str) -> None:
        """Nothing arrives any more, and nothing is deleted. If the user becomes a member again, the files are listed."""
        if (followed := self._groups.get(group)) is not None:
            followed.files, followed.reason, followed.plan = None, reason, Plan(followed.plan.here, [], [])

    # --- downloading ----------------------------------------------------------------------------

    async def _run(self) -> None:
        while True:
            self._changed.clear()
            started_at = asyncio.get_running_loop().time()
            for group in list(self._groups.values()):
                try:
                    await self._make_plan(group)
                    await self._start_downloads(group)
                except Exception as error:  # a defect, which must not end all following in silence
                    log.exception("following %s failed", group.followed.group)
                    group.reason = f"something unexpected happened: {error!r}"
            # The plans for a large group take long, and must leave time for the downloads.
            pause_seconds = min(
                max(GATHER_SECONDS, 2 * (asyncio.get_running_loop().time() - started_at)), 2.0
            )
            while not await self._changes_within(STALLED_SECONDS / 2):
                for group in list(self._groups.values()):
                    if any(each.activity.is_stalled for each in group.downloads.values()):
                        await self._start_downloads(group)
            await asyncio.sleep(pause_seconds)

    async def _changes_within(self, seconds: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()
        return self._changed.is_set()

    async def _keep_looking(self) -> None:
        """Ask for what the group watch has not told, and have the plans made again."""
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            for name, group in list(self._groups.items()):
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
        followed, folder = group.followed, Path(group.followed.folder)
        await asyncio.to_thread((folder / MARK).stat)
        copies = {file.name: self._copy_in_folder(group, file) for file in files}
        refused = {
            name: await self._rename(group, copy)
            for name, copy in copies.items()
            if copy and copy.top != name
        }
        copies = {file.name: self._copy_in_folder(group, file) for file in files}  # a rename may forget one
        names = await asyncio.to_thread(lambda: {name for name in copies if os.path.lexists(folder / name)})
        group.rechecked = set()
        for name in (
            followed.arrived - names
        ):  # the user has deleted the earlier file with that name, not this one
            earlier = self._context.catalog.find(followed.group, name)
            if not copies.get(name) and any(each.is_removed and each.folder == folder for each in earlier):
                followed.arrived.discard(name)
        local = {file.name: self._local(group, file, copies[file.name], file.name in names) for file in files}
        present = {name for name in names if (copy := copies[name]) and copy.version}
        if not present <= followed.arrived:
            followed.arrived |= present
            self._setting.mark_changed()
        group.conflicts = [each for copy in copies.values() if copy for each in conflicts_of(copy)]
        group.plan = group.rules.plan(
            GroupFile(
                name=file.name,
                size_bytes=file.size_bytes,
                is_folder=file.kind == "folder",
                local=Local.EARLIER if refused.get(file.name) else local[file.name],
                was_here=file.name in followed.arrived,
                was_shared_before=followed.skipped.get(file.name) == file.manifest_id,
                is_downloading=bool((copy := copies[file.name]) and copy.update),
                shared_at=file.shared_at,
                obstacle=refused.get(file.name) or self._obstacle(group, file, copy),
            )
            for file in files
        )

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
        is_due = bool(copy.conflicts) and now - group.looked_at.get(copy.id, -math.inf) > CONFLICT_SECONDS
        if has_version(copy) and copy.conflicts:
            group.rechecked.add(file.name)
        return Local.CURRENT if has_version(copy) and not copy.update and not is_due else Local.EARLIER

    async def _rename(self, group: _Group, copy: Copy) -> str:
        """Give a copy the new name of its file. Return why it keeps the old one, or ""."""
        kept = f"it keeps the name {copy.top}"
        if first_obeyed(copy.name) is not None:
            return f"{kept}: other programs obey {copy.name!r}"
        try:
            await self._downloads.rename(copy)
            if copy.top != copy.name and await asyncio.to_thread(os.path.lexists, copy.path):
                group.followed.arrived.discard(
                    copy.name
                )  # the user's own stays, and the group's arrives anew
                self._setting.mark_changed()
        except (FileExistsError, ConflictError):
            return f"{kept}: the folder has another file with the old or the new one"
        except (OSError, TrimaranError) as error:
            return f"{kept}: {getattr(error, 'strerror', None) or error}"
        return ""

    def _obstacle(self, group: _Group, file: t.FileView, copy: Copy | None) -> str:
        """Return why a version cannot arrive now; "" if it can."""
        if copy is not None and copy.update is not None and copy.update.state is State.PAUSED:
            return "its download is paused"
        if copy is not None and copy.is_pinned and copy.version is not None:
            again = command_line("get", f"{file.group}/{file.name}", output=copy.folder, replace=True)
            return f"you asked for version {copy.version.number} here; to follow it again: {again}"
        if file.format != FORMAT:
            error = other_format(file)
            return f"{error.message.removesuffix(' Nothing was written.')} {error.hint}"
        obstacle = group.obstacles.get(file.name)
        if obstacle is not None and obstacle.manifest_id != file.manifest_id:
            obstacle = None
        if obstacle is not None and asyncio.get_running_loop().time() < obstacle.until:
            return obstacle.reason
        is_known = self._context.catalog.knows((group.key, file.manifest_id)) and obstacle is None
        if is_known or not group.lacks_peer(file):
            return ""
        return f"it waits for a peer: {obstacle.reason if obstacle is not None else NOBODY_RUNS}"

    async def _start_downloads(self, group: _Group) -> None:
        files = group.files or {}
        for name, attempt in list(group.downloads.items()):
            if name not in files or files[name].manifest_id != attempt.file.manifest_id:
                await self._stop_waiting(group, name)  # the next attempt gives the download the new version
        unwanted = {each.name for each in group.plan.held_back if each.is_chosen}
        for download in self._downloads_of(group):
            if download.copy.is_removed or download.copy.name in unwanted:
                with contextlib.suppress(OSError):
                    await download.cancel()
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

    async def _download(self, group: _Group, file: t.FileView, activity: Activity) -> None:
        """Bring the copy of a file to its current version."""
        followed, name = group.followed, file.name
        folder = Path(followed.folder)
        try:
            refuse_group_folder(followed.group, folder)
            await self._context.agent.ensure_token(followed.group)  # a saved token may be of an earlier group
            if self._context.agent.credentials.group_id(followed.group) != followed.group_id:
                return
            wish = Wish(mode=Mode.FOLLOW, selection=group.selection, room_bytes=followed.options.room_bytes)
            await self._downloads.get(followed.group, name, folder, wish, activity.note)
            if (copy := self._copy_in_folder(group, file)) is not None and copy.conflicts:
                group.looked_at[copy.id] = asyncio.get_running_loop().time()
                asyncio.get_running_loop().call_later(CONFLICT_SECONDS + GATHER_SECONDS, self._changed.set)
            followed.arrived.add(name)
            group.obstacles.pop(name, None)
            group.offered.add(file.manifest_id)  # the group may have it under another name, too
            self._setting.mark_changed()
        except TrackerError as error:
            self._hold_back(group, file, error.message, LOOK_SECONDS)
        except TrimaranError as error:
            if error.code in ("no-peers", "unfinished"):  # tried again when the trackers name a peer
                self._hold_back(group, file, activity.reason, 0.0)
            else:
                self._note_failure(group, file, error)
        except OSError as error:  # of the disk with the folder or with the home
            log.warning("%s/%s cannot arrive now: %s", followed.group, name, error)
            self._hold_back(group, file, f"the disk reports: {error.strerror}", LOOK_SECONDS)
        finally:
            if (attempt := group.downloads.get(name)) is not None and attempt.activity is activity:
                del group.downloads[name]
            self._changed.set()

    def _note_failure(self, group: _Group, file: t.FileView, error: TrimaranError) -> None:
        """Remember why a file did not arrive, so that the next plan holds it back for a while."""
        reason = error.message
        if error.code == "cancelled":
            group.followed.arrived.add(file.name)  # as if the user had deleted it
            self._setting.mark_changed()
        elif error.code == "target-exists":
            reason = "the folder has another file with this name"
        elif error.code == "not-selected":
            reason = NOT_TAKEN
        is_final = error.code in ("obeyed-name", "not-selected")  # for this version
        self._hold_back(group, file, reason, math.inf if is_final else LOOK_SECONDS)

    def _hold_back(self, group: _Group, file: t.FileView, reason: str, seconds: float) -> None:
        if seconds:  # it did not fail for lack of a peer
            group.offered.add(file.manifest_id)
        until = asyncio.get_running_loop().time() + seconds
        group.obstacles[file.name] = _Obstacle(file.manifest_id, reason, until)
