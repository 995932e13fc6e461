"""The replica of one group: asks the trackers which files need it, claims them, and has their versions downloaded.

It works in rounds. A round looks at the files of which it has heard something. From time to time a round looks at all
files, because no event tells that another replica has become silent. `rules.py` decides about each file.

One version of a file is fetched at a time. So that a slow one holds back no other, they take turns; see `_is_turn_over`.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import logging
import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Struct

from cluster.api import types as t
from cluster.api.tasks import cancel_and_wait
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from peer.download.activity import Activity
from peer.download.completion_wait import NewerVersionError
from peer.download.download import DownloadContext
from peer.download.manager import DownloadManager
from peer.home.records import Copy, GroupKey, Mode
from peer.replica import archive
from peer.replica.holder import Holder, forgotten_versions, kept_of
from peer.replica.rules import Held, Leave, Take, decide, lacking, may_interrupt
from peer.storage.index import disk_bytes
from state_machine import limits
from trimaran.errors import TrimaranError
from trimaran.hints import command_line
from trimaran.reports import LocalReplica, ReplicaFile, SkippedShare, State

log = logging.getLogger("trimaran.peer.replica")

# These three are multiples of `Timings.turn_seconds`.
SLOW_TURNS: Final = 6  # Then a download is slow, and no longer counts toward `downloads_max`.
CURRENT_VERSION_TURNS: Final = 0.5  # A version's first turn, while the current version waits.
EARLIER_VERSION_TURNS: Final = 6  # The same while an earlier version waits.
PER_MEMBER_MAX: Final = 32  # downloads of the files that one member shared, also stalled and slow ones
GATHER_SECONDS: Final = 0.1  # after a change; further changes in this time are handled together
PAUSE_FACTOR: Final = 20  # but the pause is at least so many times as long as the last such round
REST_FACTOR: Final = 4  # the same when news ask for such a round
RETRY_SECONDS: Final = 3.0  # after a round that failed
PARTS_FACTOR: Final = 60  # a version that nobody has whole is tried so many times less often


class _Reason(NamedTuple):
    """Why the replica does not work, or does not store a share."""

    code: str
    text: str


NO_ROOM: Final = _Reason("over-quota", "it would exceed the replica's quota")
TOO_MANY: Final = _Reason(
    "too-many-versions", "this device has reached its limit of versions; the group needs another replica"
)
GROUP_REPLACED: Final = _Reason(
    "group-replaced", "the group was deleted, and another group has its name. The files are kept"
)


class Keeping(Struct, kw_only=True):
    """A kept group. Saved in the home: fields keep their names, and new ones need a default."""

    group: GroupKey
    folder: str
    quota_bytes: int
    is_ended: bool = False  # by the user; the files and their records stay


class _Waiting(Struct, frozen=True):
    """A file with a version to fetch. `claim` is None unless the replica has claimed the file."""

    file: t.FileView
    claim: int | None


class _Attempt(Struct):
    copy: Copy
    waiting: _Waiting
    task: asyncio.Task[None]
    activity: Activity
    started_at: float
    ends_at: float = math.inf  # of its turn, if another version waits
    holds_back: str = ""  # for the report, if that is the current version


_Key = tuple[int, str]  # a file id and a manifest id. Any member can list a manifest id under another file
# Who shared the version that gives way, who shared the next one, and whether that one is current.
_Change = tuple[str, str, bool]


def _key(file: t.FileView) -> _Key:
    return file.file_id, file.manifest_id


def _change(attempt: _Attempt, file: t.FileView, assignment: t.AssignmentView) -> _Change:
    return attempt.waiting.file.shared_by, file.shared_by, file is assignment.versions[-1]


class _Obstacle(Struct, frozen=True):
    """Why the download of a version failed, and when it is tried again."""

    name: str
    reason: _Reason
    until: float


class _Steps(Struct):
    """What a replica will do about some files, all by name."""

    claims: dict[str, int] = {}
    releases: list[str] = []
    downloads: dict[str, _Waiting] = {}
    free_bytes: int | None = None  # after those downloads; None until it is needed


class Replica:
    """Works while `run` does. `on_listed` gets the group's files. For the event loop only."""

    def __init__(
        self,
        context: DownloadContext,
        downloads: DownloadManager,
        keeping: Keeping,
        on_listed: Callable[[str, t.FilesResponse], None],
    ) -> None:
        self._context = context
        self._timings = context.timings
        self._downloads = downloads
        self._on_listed = on_listed
        self.keeping = keeping
        self.holder = Holder(context, downloads, keeping.group, Path(keeping.folder))
        self.lock = asyncio.Lock()  # held during a round
        self._name = keeping.group.name
        self._reason: _Reason | None = _Reason("starting", "waiting for the trackers")
        self._woken = asyncio.Event()
        self._changed: set[str] = set()  # names
        self._offered: set[str] = set()  # manifests of which a peer has got all since the last round began
        self._has_any_offer = False  # the same, but it is not known of which
        self._awaited: dict[str, dict[_Key, str]] = {}  # names, by the manifests that no running peer has
        self._queue: dict[str, _Waiting] = {}  # by name
        self._attempts: dict[int, _Attempt] = {}  # by the id of the copy, because names change
        # The changes of turn since a current version arrived, by the same id.
        self._changes: dict[int, Counter[_Change]] = {}
        self._obstacles: dict[_Key, _Obstacle] = {}
        self._failed: set[_Key] = set()  # versions whose last download has failed
        self._unplaceable: dict[_Key, float] = {}  # until when it is only kept as history
        self._unfit: dict[str, _Reason] = {}  # by name: why the replica is too full for it
        self._forgotten: set[str] = set()  # the manifests of files that the trackers have forgotten
        self._safe: set[str] = (
            set()
        )  # those of them that are listed again, and held; see `leave_published_again`
        self._noted_era = 0
        self._is_full = False  # as the trackers know it
        self._look_seconds = self._timings.rescan_seconds
        self._look_at = self._rested_at = self._renew_at = 0.0

    @property
    def _client(self) -> TrackerClient:
        assert isinstance(self._context.client, TrackerClient), "a replica always belongs to a cluster"
        return self._context.client

    # --- news -----------------------------------------------------------------------------------

    def look_at(self, name: str) -> None:
        self._changed.add(name)
        self._woken.set()

    def look_at_all(self) -> None:
        """Any member can cause this, so the replica rests in between."""
        self._look_at = min(self._look_at, self._rested_at)
        self._woken.set()

    def peer_has(self, manifest_id: str) -> None:
        self._offered.add(manifest_id)
        self._woken.set()

    def swarms_changed(self) -> None:
        """It may wait for thousands of versions, and then rests in between."""
        if len(self._awaited) > limits.CLAIMS_PER_REQUEST_MAX:
            self.look_at_all()
        elif self._awaited or self.lock.locked():  # a round may be about to note what it waits for
            self._has_any_offer = True
            self._woken.set()

    # --- rounds ---------------------------------------------------------------------------------

    async def run(self) -> None:
        reading = asyncio.create_task(self._keep_reading())
        try:
            while True:
                self._woken.clear()
                seconds = await self.try_round()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(seconds):
                        await self._woken.wait()
                await asyncio.sleep(GATHER_SECONDS)
        finally:
            await cancel_and_wait(reading, *(each.task for each in self._attempts.values()))

    async def try_round(self, *, looks_at_all: bool = False) -> float:
        """Return the seconds until the next round is due."""
        async with self.lock:
            if looks_at_all:
                self._look_at = 0.0
            try:
                self._reason = await self._round()
            except TrackerError as error:
                self._reason = _Reason(error.code, f"tracker error: {error.message}")
            except OSError as error:
                self._reason = _Reason("disk-trouble", f"disk error: {error.strerror}")
            except Exception as error:  # a defect, which must not end the keeping in silence
                log.exception("replicating %s failed", self._name)
                self._reason = _Reason("unexpected", f"unexpected error: {error!r}")
        if self._reason:
            self._look_at = 0.0  # the round may have lost some news
            self.holder.surplus_since.clear()
            return RETRY_SECONDS
        seconds = self._look_at - asyncio.get_running_loop().time()
        return min(seconds, self._timings.stall_seconds) if self._attempts or self._queue else seconds

    async def check_folder(self) -> _Reason | None:
        """Let the kept versions count only while the folder is this replica's. Return why it is not."""
        context, group, folder = self._context, self.keeping.group, self.holder.folder
        owner = await asyncio.to_thread(archive.owner_of, folder)
        context.catalog.set_keeping(group, is_keeping=owner == (str(group), context.peer_id))
        again = command_line("replica add", self._name, folder)
        if owner is None:
            return _Reason(
                "directory-missing",
                f"{folder} is gone, or its disk is not connected. If you moved it, give its new path: {again}",
            )
        if group not in context.catalog.keeping:
            return _Reason("folder-in-use", f"another replica uses {folder}. To take it back: {again}")
        return None

    async def _round(self) -> _Reason | None:
        """Return why this replica does not work, or None."""
        context, loop = self._context, asyncio.get_running_loop()
        if context.agent.credentials.is_former_group(*self.keeping.group):
            return GROUP_REPLACED
        if context.agent.credentials.session_error is not None:
            return _Reason(
                "session-ended",
                f"the session has ended. The files are kept. If the trackers were restored from a backup without this user or device, run `{command_line('logout')}`, then `{command_line('join')}` with a new invite. Otherwise: {command_line('login', context.signed_in_as)}",
            )
        if lost := context.catalog.lost_groups.get(self._name):
            return _Reason("access-lost", f"{lost.partition(';')[0]}. The files are kept")
        if reason := await self.check_folder():
            return reason
        names, offered, self._changed, self._offered = self._changed, self._offered, set(), set()
        if self._has_any_offer:
            offered, self._has_any_offer = set(self._awaited), False
        for manifest_id in offered & self._awaited.keys():
            for key, name in self._awaited.pop(manifest_id).items():
                names.add(name)
                self._obstacles.pop(key, None)
        for attempt in self._attempts.values():
            if attempt.ends_at <= loop.time():
                attempt.ends_at = math.inf
                names.add(attempt.copy.name)
        if (started_at := loop.time()) >= self._look_at:
            self._look_at = float("inf")  # news that come meanwhile lower it again
            if reason := await self._look_at_all():
                return reason
            seconds = loop.time() - started_at
            self._rested_at = loop.time() + REST_FACTOR * seconds
            due_at = loop.time() + max(self._look_seconds, PAUSE_FACTOR * seconds)
            self._look_at = max(self._rested_at, min(self._look_at, due_at))
        elif names := names | self._next_in_queue():
            await self._look(sorted(names))
        await self._tell_trackers()
        return None

    async def _look_at_all(self) -> _Reason | None:
        await self._context.agent.ensure_token(self._name)
        if self._context.agent.credentials.is_former_group(*self.keeping.group):
            return GROUP_REPLACED
        replicas = (await self._client.list_replicas(self._name)).replicas
        own = next((each for each in replicas if each.peer_id == self._context.peer_id), None)
        if own is None or not own.accepted:
            await self._note_forgotten()
        if own is None:
            again = command_line("replica add", self._name, self.holder.folder)
            return _Reason(
                "replica-removed",
                f"this device is no longer a replica of the group. The files are kept. To add it again: {again}",
            )
        if not own.accepted:
            accept = command_line("replica approve", self._name, f"{own.user}/{own.device}")
            return _Reason("not-approved", f"waiting for an admin's approval: {accept}")
        self._is_full = own.full
        # In this order: a file that is restored in between must not be missing in both lists.
        removed = await self._client.list_removed(self._name)
        listed = await self._client.list_files(self._name)
        self._on_listed(self._name, listed)
        await self._context.changes.settled()
        await asyncio.to_thread(self._context.trash.rows, self.holder.folder)  # finds what was deleted there
        self.holder.refresh()
        present = {each.file_id for each in listed.files}
        if gone := [copy for key, copy in self.holder.copies.items() if key not in present]:
            await self.holder.set_aside(gone, removed)
        await self._tell_removed(removed)
        self._forgotten = {
            key for copy in gone if kept_of(copy).is_forgotten for key in kept_of(copy).versions
        }
        self._safe = set()
        now = asyncio.get_running_loop().time()
        self._obstacles = {key: each for key, each in self._obstacles.items() if each.until > now}
        self._unplaceable = {key: until for key, until in self._unplaceable.items() if until > now}
        self._failed = {key for key in self._failed if key[0] in present}
        self._changes = {
            key: each for key, each in self._changes.items() if key in self._context.catalog.copies
        }
        self._queue, self._awaited, self._unfit = {}, {}, {}
        answer = await self._look(
            [each.name for each in sorted(listed.files, key=lambda each: each.size_bytes)]
        )
        await self.holder.leave_published_again(self._safe, answer)
        return None

    async def _note_forgotten(self) -> None:
        """Once for each restore of the trackers, because it may ask them about each file."""
        removed = await self._client.list_removed(self._name)
        if removed.era != self._noted_era:
            await self.holder.note_forgotten(await self._client.list_files(self._name), removed)
            self._noted_era = removed.era

    async def _tell_removed(self, removed: t.RemovedFilesResponse) -> None:
        """Correct what the trackers think this replica holds. It may have a new disk, or one that was away."""
        held, peer_id = await self.holder.held(removed), self._context.peer_id
        wrong = [
            (file.removal, file.removal in held)
            for file in removed.files
            if (file.removal in held) != any(each.peer_id == peer_id for each in file.replicas)
        ]
        for start in range(0, len(wrong), limits.CLAIMS_PER_REQUEST_MAX):
            batch = tuple(wrong[start : start + limits.CLAIMS_PER_REQUEST_MAX])
            await self._client.change_claims(self._name, peer_id, removed=batch, is_full=self._is_full)

    def _next_in_queue(self) -> set[str]:
        may_start = self._may_start()
        waiting = (each.file for each in self._queue.values() if may_start(each.file))
        return {
            each.name
            for each in heapq.nsmallest(
                self._context.settings.downloads_max, waiting, key=lambda each: each.size_bytes
            )
        }

    def _may_start(
        self, *starting: t.FileView, ending: _Attempt | None = None
    ) -> Callable[[t.FileView], bool]:
        """Each member has one download, however many the others have."""
        attempts = [each for each in self._attempts.values() if each is not ending]
        slow_at = asyncio.get_running_loop().time() - SLOW_TURNS * self._timings.turn_seconds
        moving = len(starting) + sum(
            each.started_at > slow_at and not each.activity.is_stalled for each in attempts
        )
        by_member = Counter(each.shared_by for each in (*starting, *(each.waiting.file for each in attempts)))
        return lambda file: (
            by_member[file.shared_by]
            < (PER_MEMBER_MAX if moving < self._context.settings.downloads_max else 1)
        )

    async def _look(self, names: list[str]) -> t.AssignmentsResponse:
        """Return the last answer. Asks also without names, because the answer says how often to look."""
        while True:
            asked = names[: limits.CLAIMS_PER_REQUEST_MAX]
            answer = await self._client.list_assignments(self._name, self._context.peer_id, asked)
            await self._context.authorizer.wait_while_held(self._name)  # Withdrawn versions end first.
            await self._context.changes.settled()
            self._look_seconds = min(self._timings.rescan_seconds, answer.patience_seconds / 2)
            for name in asked[: answer.answered]:
                self._queue.pop(name, None)
                self._unfit.pop(name, None)
            await self._do_duties(answer)
            if not (names := names[answer.answered :]):
                return answer

    async def _do_duties(self, answer: t.AssignmentsResponse) -> None:
        steps = _Steps()
        for assignment in answer.assignments:
            await self._plan(assignment, answer, steps)
        granted = t.ClaimsResponse(claimed=[], released=[])
        if steps.claims or steps.releases:
            granted = await self._send_claims(steps.claims, steps.releases)
        for assignment in answer.assignments:
            name, current = assignment.name, assignment.versions[-1]
            copy = self._copy_of(current)
            if name in granted.released and copy is not None:
                await self.holder.release(copy)
            if name in granted.claimed:
                self.look_at(name)
            if (waiting := steps.downloads.get(name)) and (
                name not in steps.claims or name in granted.claimed
            ):
                copy, activity = copy or await self.holder.add(current), Activity(self._timings.stall_seconds)
                if (before := self._attempts.get(copy.id)) is not None:
                    self._changes.setdefault(copy.id, Counter())[
                        _change(before, waiting.file, assignment)
                    ] += 1
                    await self._end(before)
                fetching = self._fetch(copy, waiting.file, waiting.file is current, answer, activity)
                task, now = asyncio.create_task(fetching), asyncio.get_running_loop().time()
                self._attempts[copy.id] = _Attempt(copy, waiting, task, activity, now)

    async def _plan(self, assignment: t.AssignmentView, answer: t.AssignmentsResponse, steps: _Steps) -> None:
        """Add what should be done about one file."""
        name, copy = assignment.name, self._copy_of(assignment.versions[-1])
        if copy is not None and copy.name != name and not copy.is_removed:
            return  # the news of its new name are on their way
        if (attempt := self._attempt_of(copy)) is not None and attempt.waiting.file.name != name:
            await self._end(attempt)  # it would keep the old name in the folder, which another file may need
        held = Held() if copy is None else await self.holder.compare(copy, assignment, answer)
        self._safe |= self._forgotten & {
            each.manifest_id
            for each in assignment.versions
            if each.manifest_id in held.whole or each.version in assignment.covered
        }
        may_fetch = partial(self._may_fetch, copy, assignment)
        decision = decide(assignment, held, may_fetch)
        for each in assignment.versions:
            if not each.seeders:
                self._awaited.setdefault(each.manifest_id, {})[_key(each)] = name
        if copy is not None and decision is Leave.DELETE:
            await self.holder.leave(copy, answer)
        elif copy is not None:
            self.holder.surplus_since.pop(copy.id, None)
        if decision is Leave.RELEASE:
            steps.releases.append(name)
        if (attempt := self._attempt_of(copy)) is not None:
            attempt.ends_at, attempt.holds_back = math.inf, ""
        if not isinstance(decision, Take):
            return
        if decision.fetch is None:
            if attempt is None and assignment.first is None and held.whole:
                steps.claims[name] = decision.first
            return
        files = [
            each
            for each in lacking(assignment, held, decision.first)
            if may_fetch(each) and (attempt is None or may_interrupt(each, attempt.waiting.file))
        ]
        if not files:
            return
        may_start = self._may_start(*(each.file for each in steps.downloads.values()), ending=attempt)
        file = next(filter(may_start, files), files[0])
        if attempt is not None and not self._is_turn_over(attempt, file, assignment):
            return
        if not may_start(file):
            self._queue[name] = _Waiting(file, assignment.first)
        elif reason := await self._why_unfit(file, steps, is_new=copy is None):
            self._unfit[name] = reason
        else:
            steps.downloads[name] = _Waiting(file, decision.first)
            # Repeating a claim keeps others from the version. After a failure, they should get their chance.
            if decision.first != assignment.first or _key(file) not in self._failed:
                steps.claims[name] = decision.first

    def _is_turn_over(self, attempt: _Attempt, file: t.FileView, assignment: t.AssignmentView) -> bool:
        """Whether an attempt gives way to another version now. If not, note when it does.

        Each turn is twice as long as the last, or a file that changes all day would never arrive. They are counted for
        each pair of members, or one could make the turns long with versions of their own.
        """
        is_current = file is assignment.versions[-1]
        changes = self._changes.get(attempt.copy.id, Counter())[_change(attempt, file, assignment)]
        turns = CURRENT_VERSION_TURNS if is_current else EARLIER_VERSION_TURNS
        ends_at = attempt.started_at + turns * self._timings.turn_seconds * 2**changes
        if ends_at <= asyncio.get_running_loop().time():
            return True
        attempt.ends_at = ends_at
        if is_current:
            attempt.holds_back = f"waiting for the download of version {attempt.waiting.file.version}"
        return False

    def _attempt_of(self, copy: Copy | None) -> _Attempt | None:
        return None if copy is None else self._attempts.get(copy.id)

    async def _end(self, attempt: _Attempt) -> None:
        """The next attempt goes on with what this one has fetched."""
        await cancel_and_wait(attempt.task)
        self._attempts.pop(attempt.copy.id, None)  # a task that had not begun has not done it
        if (download := self._downloads.unfinished.get(attempt.copy.id)) is not None and download.is_running:
            await download.stop(State.WAITING)

    async def _why_unfit(self, file: t.FileView, steps: _Steps, *, is_new: bool) -> _Reason | None:
        """Of a file that is not new, most bytes may be here. Its download finds out whether the rest fits."""
        context, keeping = self._context, self.keeping
        begun = len(self._attempts) + len(steps.downloads)
        is_offered = context.catalog.knows((keeping.group, file.manifest_id))
        if (
            not is_offered
            and context.agent.announcer.offered_count + begun >= limits.SWARM_ENTRIES_PER_PEER_MAX
        ):
            return TOO_MANY
        if not is_new:
            return None
        if steps.free_bytes is None:
            free = await asyncio.to_thread(
                archive.free_bytes, context, keeping.group, self.holder.folder, keeping.quota_bytes
            )
            moving = (each.waiting.file for each in self._attempts.values() if not each.activity.is_stalled)
            steps.free_bytes = free - sum(each.size_bytes for each in moving)
        if disk_bytes(file.size_bytes) > steps.free_bytes:
            return NO_ROOM
        steps.free_bytes -= disk_bytes(file.size_bytes)
        return None

    def _copy_of(self, file: t.FileView) -> Copy | None:
        return self.holder.copies.get(file.file_id)

    def _may_fetch(self, copy: Copy | None, assignment: t.AssignmentView, file: t.FileView) -> bool:
        update, obstacle = copy and copy.update, self._obstacles.get(_key(file))
        if obstacle is not None and obstacle.reason.code in ("over-quota", "no-space"):
            self._unfit[assignment.name] = NO_ROOM
        if obstacle is not None or (update and update.state is State.PAUSED):
            return False
        is_current = file is assignment.versions[-1]
        if is_current and _key(file) in self._unplaceable and self._is_kept(file):
            return False
        # Several peers together may have a version that none has whole, as when two disks have damaged it.
        known = kept_of(copy).versions.get(file.manifest_id) if copy is not None else None
        return file.seeders > 0 or (
            known is not None
            and (known.was_whole or is_current)
            and file.leechers > (0 if known.was_whole else 1)
        )

    def _is_kept(self, file: t.FileView) -> bool:
        offers = self._context.catalog.offers(self.keeping.group, file.name)
        return any(each.is_kept and each.manifest_id == file.manifest_id for each in offers)

    async def _send_claims(self, claims: dict[str, int], releases: list[str]) -> t.ClaimsResponse:
        """Each request also tells whether this replica is full."""
        result = await self._client.change_claims(
            self._name, self._context.peer_id, tuple(claims.items()), tuple(releases), self._is_full
        )
        for name in result.deferred:
            self.look_at(name)
        return result

    async def _tell_trackers(self) -> None:
        """Tell whether this replica is full; and that the claimed versions are on their way, but only while bytes arrive."""
        if self._is_full != bool(self._unfit):
            self._is_full = bool(self._unfit)
            await self._send_claims({}, [])
        now, attempts = asyncio.get_running_loop().time(), self._attempts.values()
        moving = [
            each.waiting for each in attempts if each.activity.done_bytes and not each.activity.is_stalled
        ]
        if moving and now >= self._renew_at:
            self._renew_at = now + self._look_seconds
            claims = [(each.file.name, each.claim) for each in (*moving, *self._queue.values()) if each.claim]
            for start in range(0, len(claims), limits.CLAIMS_PER_REQUEST_MAX):
                await self._send_claims(dict(claims[start : start + limits.CLAIMS_PER_REQUEST_MAX]), [])

    # --- downloads ------------------------------------------------------------------------------

    async def _fetch(
        self,
        copy: Copy,
        file: t.FileView,
        is_current: bool,
        answer: t.AssignmentsResponse,
        activity: Activity,
    ) -> None:
        mode = Mode.KEEP if is_current and _key(file) not in self._unplaceable else Mode.HISTORY
        try:
            manifest = await self._downloads.fetch_manifest(
                file, self._timings.stall_seconds, activity.note, saves=False
            )
            await self._downloads.manifest_quota.store(
                copy, manifest, file.shared_by, self.keeping.quota_bytes
            )
            self.holder.note(copy, file, answer)
            await self._context.catalog.save(copy)
            await self._downloads.keep(copy, file, manifest, mode, self.keeping.quota_bytes, activity.note)
            self._failed.discard(_key(file))
            if is_current:
                self._changes.pop(copy.id, None)
            await self.holder.tidy(copy)
            if file.manifest_id in self._forgotten:
                self.look_at_all()
            if mode is Mode.KEEP and (copy.conflicts or copy.state is not State.COMPLETE):
                self._unplaceable[_key(file)] = self._after(PARTS_FACTOR)
            elif not self._is_kept(file):
                self._hold_back(file, "changed-locally", "it changed on disk right after the download")
        except NewerVersionError:
            self._hold_back(file, "superseded", "its publisher has a newer version")
        except TrimaranError as error:
            if error.code == "unsafe-path" and not kept_of(copy).has_unsafe_path:
                kept_of(copy).has_unsafe_path = True
            elif error.code in ("in-home", "target-unwritable", "file-too-large") and mode is Mode.KEEP:
                self._unplaceable[_key(file)] = self._after(PARTS_FACTOR)
            elif error.code in ("no-peers", "unfinished"):
                self._hold_back(file, activity.reason_code, activity.reason)
                self._awaited.setdefault(file.manifest_id, {})[_key(file)] = copy.name
            else:
                self._hold_back(file, error.code, error.message)
        except (TrackerError, OSError) as error:
            code = error.code if isinstance(error, TrackerError) else "disk-trouble"
            self._hold_back(file, code, str(getattr(error, "strerror", None) or error))
        except Exception as error:  # a defect, which must not be tried again at once
            log.exception("replicating %s/%s failed", self._name, file.name)
            self._hold_back(file, "unexpected", f"unexpected error: {error!r}")
        finally:
            del self._attempts[copy.id]
            self.look_at(copy.name)

    def _hold_back(self, file: t.FileView, code: str, text: str) -> None:
        self._failed.add(_key(file))
        until = self._after(1 if file.seeders else PARTS_FACTOR)
        self._obstacles[_key(file)] = _Obstacle(file.name, _Reason(code, text), until)

    def _after(self, looks: int) -> float:
        return asyncio.get_running_loop().time() + looks * self._look_seconds

    async def _keep_reading(self) -> None:
        while True:
            await asyncio.sleep(self._look_seconds)
            for copy in self.holder.due():
                if (
                    self.keeping.group in self._context.catalog.keeping
                    and copy.id in self._context.catalog.copies
                ):
                    try:
                        await self.holder.read_again(copy, is_slow=True)
                    except OSError as error:
                        log.warning("cannot scrub %s: %s", copy.path, error.strerror)

    # --- the report -----------------------------------------------------------------------------

    async def report(self) -> LocalReplica:
        keeping, holder = self.keeping, self.holder
        used_bytes = await asyncio.to_thread(archive.used_bytes, self._context, keeping.group, holder.folder)
        copies = sorted(holder.copies.values(), key=lambda copy: copy.name)
        current = [
            each for each in copies if each.version and not each.is_removed and not kept_of(each).released_at
        ]
        skipped = {each.name: each.reason for each in self._obstacles.values()}
        skipped |= {
            each.copy.name: _Reason("queued", each.holds_back)
            for each in self._attempts.values()
            if each.holds_back
        }
        skipped |= self._unfit
        return LocalReplica(
            group=self._name,
            folder=keeping.folder,
            quota_bytes=keeping.quota_bytes,
            used_bytes=used_bytes,
            files=len(current),
            coming=len({each.copy.name for each in self._attempts.values()} | self._queue.keys()),
            is_full=bool(self._unfit),
            skipped=[
                SkippedShare(name=name, code=why.code, why=why.text) for name, why in sorted(skipped.items())
            ],
            elsewhere=[
                ReplicaFile(name=each.name, path=each.path) for each in current if each.top != each.name
            ],
            forgotten=[
                ReplicaFile(
                    name=each.name,
                    path=each.path,
                    versions=[kept_of(each).versions[key].number for key in keys],
                )
                for each in copies
                if (keys := forgotten_versions(each)) and each.id not in holder.published_again
            ],
            reason_code=self._reason.code if self._reason else "",
            reason=self._reason.text if self._reason else "",
        )
