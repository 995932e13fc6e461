"""The runner: performs the steps of a download.

1. Look at the copy, and plan the update (`storage/plan.py`).
2. Get the chunk lists of the new files, and reserve their room.
3. Copy the chunks that this peer has, and fetch the others (`driver.py`) into the staging folder.
4. Put the files in place (`storage/update.py`), and offer the version.

If the copy has changed meanwhile, it plans again. `Download.start` calls `run`.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import secrets
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Container, Iterator
from contextlib import asynccontextmanager
from functools import cache, partial
from itertools import chain, islice
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from cluster.api.tasks import finish_even_if_cancelled
from peer.bitfield import without
from peer.chunks import SMALL_BYTES_MAX, ChunkListError
from peer.download import errors
from peer.download.activity import Activity
from peer.download.consent import NAMED_MAX, require_consent
from peer.download.download import Download, DownloadContext
from peer.download.driver import DownloadDriver
from peer.download.manifest_quota import ManifestQuota
from peer.download.room import fit_into_room, fit_lists_into_home, fit_onto_disk
from peer.download.status import progress_of
from peer.home.records import Mode, Selection
from peer.manifest import Manifest, ManifestError
from peer.paths import staging_name
from peer.sharing.fetcher import Fetcher, FetchRequest, Responders
from peer.storage.atomic import Tree
from peer.storage.index import FOLDER, Listing, Reason, Row, is_file
from peer.storage.plan import LocalChanges, Plan, Selector, make_plan, plan_history, wanted_of
from peer.storage.staging import Staging, file_system_of
from peer.storage.trash import add_to_history
from peer.storage.unsafe_paths import first_unsafe_path, iter_unsafe_paths, reject_homes
from peer.storage.untracked import untracked
from peer.storage.update import DiskInspector, Outcome, Updater, clashing_paths, recover
from peer.strategy import events as ev
from peer.swarm.swarm import SwarmKey
from trimaran.errors import TrimaranError
from trimaran.reports import State

T = TypeVar("T")
log = logging.getLogger("trimaran.peer.download")

# Automatic downloads of manifests that expand to at least this size run one at a time for each publisher.
LARGE_MANIFEST_BYTES: Final = 3 << 20
PLANS_MAX: Final = 4  # in one run, if the copy keeps changing


class _StoppedError(Exception):
    """The run was cancelled while a thread read."""


class _Work(NamedTuple):
    """A plan, the rows from which it was made, and the files in the manifest that it needs in the staging folder."""

    plan: Plan
    rows: dict[str, Row]
    needed: list[int]
    held: set[bytes]  # files that are there, and are known to be the group's
    reads_whole_range: bool = False  # the selection has patterns, but they leave nothing of this copy out


class DownloadRunner:
    """Runs all downloads of this peer, a few at a time."""

    def __init__(self, context: DownloadContext, manifest_quota: ManifestQuota) -> None:
        self._context = context
        self._manifest_quota = manifest_quota
        self._slots = asyncio.Semaphore(context.settings.downloads_max)
        self._waiting_count = 0  # of downloads, for a slot
        self._queued: list[SwarmKey] = []  # of downloads that wait for another download of their version
        self._claims: dict[Download, int] = {}  # bytes of `--quota` that running downloads will take
        self._claiming = asyncio.Lock()

    # --- a run ----------------------------------------------------------------------------------

    async def run(self, download: Download) -> None:
        """Run until the download is complete or has failed. While its disk or folder is away, wait for it."""
        while True:
            if await asyncio.to_thread(_is_away, download):
                await download.close_staging(syncs=False)
                reason = f"the folder {download.copy.folder} is gone, or its disk is not connected"
                if download.reason_code != "directory-missing":
                    download.set_state(State.WAITING, reason, "directory-missing")
                    await download.save()
                await asyncio.sleep(self._context.timings.stall_seconds)
                continue
            try:
                async with self._slot(download):
                    await self._perform(download)
                return
            except TrimaranError as error:
                failure = error
            except (ManifestError, ChunkListError) as error:
                failure = errors.bad_manifest(download.copy, error)
            except OSError as error:
                if await asyncio.to_thread(_is_away, download):
                    continue
                failure = errors.of_disk(
                    download.copy, download.update, error, download.size_bytes - download.done_bytes
                )
            except Exception as error:
                # A defect in this program. The waiting commands must still get an error, and `ps` must not show a
                # running download.
                log.exception("download of %s failed", errors.name_of(download.copy))
                failure = errors.unexpected(download.copy, error, self._context.home.folder / "peer.log")
            finally:
                self._claims.pop(download, None)
                self._context.store.pinned_lists.pop(download.copy.id, None)
            await finish_even_if_cancelled(download.fail(failure))
            return

    @asynccontextmanager
    async def _slot(self, download: Download) -> AsyncIterator[None]:
        may_begin = asyncio.Event()
        turns = asyncio.create_task(self._take_turns(download, may_begin))
        try:
            await may_begin.wait()
            yield
        finally:
            turns.cancel()

    async def _take_turns(self, download: Download, may_begin: asyncio.Event) -> None:
        """Give the slot back while the download is stalled, and queue it again when it could go on.

        It also queues again from time to time. Else a few downloads that a peer sends slowly could keep all slots.
        """
        timings = self._context.timings
        while True:
            async with self._one_slot():
                may_begin.set()
                self._hold(download, False)
                activity, ends_at = Activity(timings.stall_seconds), time.monotonic() + timings.turn_seconds
                while not activity.is_stalled:
                    await _watch(download, activity, timings.stall_seconds / 2)
                    if download.driver is not None and self._waiting_count and time.monotonic() > ends_at:
                        break
            while activity.is_stalled:
                # With a source it goes on requesting: nothing else shows that a silent peer sends again.
                if download.driver is not None and not download.driver.has_source:
                    self._hold(download, True)
                await _watch(download, activity, timings.stall_seconds / 2)
            self._hold(download, True)

    @asynccontextmanager
    async def _one_slot(self) -> AsyncIterator[None]:
        self._waiting_count += 1
        try:
            await self._slots.acquire()
        finally:
            self._waiting_count -= 1
        try:
            yield
        finally:
            self._slots.release()

    def _hold(self, download: Download, is_held: bool) -> None:
        download.is_held = is_held  # also for a driver that starts later
        if download.driver is not None:
            self._context.drivers.hold(download.driver, is_held=is_held)

    async def _perform(self, download: Download) -> None:
        context, copy, update = self._context, download.copy, download.update
        if context.agent.credentials.is_former_group(*copy.group):
            raise errors.of_earlier_group(copy)
        if copy.is_removed:
            raise errors.withdrawn(copy, "it was deleted from the group")
        await context.catalog.save(copy)
        if download.manifest is None:
            download.manifest = await self._fetcher(download).manifest(saves=not update.mode.is_automatic)
        manifest = download.manifest
        expanded_bytes = await asyncio.to_thread(manifest.expanded_bytes, copy.top)
        # Local files may belong to a withdrawn version, and must not be reused before the trackers were asked.
        await context.authorizer.wait_while_held(copy.group.name)
        if update.mode.is_automatic:
            await self._manifest_quota.store(copy, manifest, update.version.shared_by, update.quota_bytes)
        if _is_by_same_author(download):
            await context.catalog.list_again(copy.group, copy.name, manifest, copy)
        await context.catalog.offer(copy.group, copy.name, manifest, update.version.shared_at)
        if not update.mode.is_automatic or expanded_bytes < LARGE_MANIFEST_BYTES:
            await self._bring_to(download, manifest)
            return
        del manifest
        download.manifest = None
        download.set_state(State.WAITING, f"waiting for another large folder from {update.version.shared_by}")
        async with context.catalog.lock(("many paths", update.version.shared_by)):
            download.manifest = await self._fetcher(download).manifest()
            await self._bring_to(download, download.manifest)

    async def _bring_to(self, download: Download, manifest: Manifest) -> None:
        context, copy, update = self._context, download.copy, download.update
        plans, is_stuck = 0, False
        while True:
            download.set_state(State.VERIFYING)
            reads_all = not update.mode.is_automatic and not plans
            async with context.catalog.lock(copy.id):
                work = await self._in_thread(download, partial(self._plan, download, manifest, reads_all))
            await self._claim_room(download, work.plan)
            is_complete = await self._collect(download, manifest, work, is_stuck=is_stuck)
            is_stuck, plans = not is_complete, plans + is_complete
            may_end = is_complete and plans == PLANS_MAX
            if await finish_even_if_cancelled(self._apply(download, manifest, work, is_complete, may_end)):
                return

    def _fetcher(self, download: Download) -> Fetcher:
        copy, manifest_id = download.copy, download.update.version.manifest_id
        asked = FetchRequest(
            copy.group,
            copy.name,
            manifest_id,
            lambda code, reason: download.set_state(State.WAITING, reason, code),
        )
        return Fetcher(self._context, asked, download.answered)

    async def _in_thread(self, download: Download, work: Callable[[Callable[[int], None]], T]) -> T:
        """Do work that reports the bytes which it reads. If the run is cancelled, the work ends at its next report."""
        is_stopped, download.read_bytes = threading.Event(), 0

        def on_read(size_bytes: int) -> None:
            if is_stopped.is_set():
                raise _StoppedError
            download.read_bytes += size_bytes

        running = asyncio.get_running_loop().run_in_executor(self._context.file_threads, work, on_read)
        return await finish_even_if_cancelled(running, is_stopped.set)

    # --- 1. the plan ----------------------------------------------------------------------------

    def _plan(
        self, download: Download, manifest: Manifest, reads_all: bool, on_read: Callable[[int], None]
    ) -> _Work:
        """Blocks."""
        store, copy, update = self._context.store, download.copy, download.update
        selector = Selector(update.selection)
        wanted = wanted_of(manifest, copy.top, selector)
        if not wanted:
            raise errors.nothing_selected(copy)
        download.size_bytes = sum(each.size_bytes for each in wanted.values())
        if update.mode is Mode.HISTORY:
            recover(copy, store)
            plan = plan_history(wanted, store.index.kept_by(copy))
            return _Work(plan, {}, [step.new.number for step in plan.puts if step.new], set())
        folders = [path.partition("/")[2] for path, each in wanted.items() if each.content == FOLDER]
        reject_homes(self._context.home.folder, Path(copy.path), folders)
        if not update.mode.is_automatic:
            copy.folder.mkdir(parents=True, exist_ok=True)
        recover(copy, store)
        rows = store.index.rows(copy)
        # With the rows, because files of two versions can be there at once.
        paths = (path.partition("/")[2] for path in chain(wanted, rows))
        is_unasked = update.mode.is_automatic and copy.top != copy.hidden_top
        if is_unasked and (unsafe_paths := first_unsafe_path(copy.name, paths)) is not None:
            raise errors.unsafe_paths(copy, update.version.shared_by, unsafe_paths)
        with Tree(copy.folder) as tree:
            look = DiskInspector(tree, copy, rows, store, on_read, reads_all=reads_all)
            local = (
                self._local_changes(download, tree, wanted) if update.mode is Mode.MIRROR else LocalChanges()
            )
            plan = make_plan(wanted, rows, look, update.mode, selector, clashing_paths(wanted, tree), local)
        if update.consent is not None:
            require_consent(copy, update, plan, paths, is_foreign=_is_foreign(download, plan, manifest, rows))
        elif update.mode is Mode.ADD and plan.obstacles:
            raise errors.target_exists(copy, plan.obstacles)
        elif update.mode in (Mode.ADD, Mode.FOLLOW) and _is_foreign(download, plan, manifest, rows):
            raise errors.target_exists(copy, [])
        if rows and not update.mode.is_automatic and not download.unsafe_paths:
            new = (step.path.partition("/")[2] for step in plan.puts)
            download.unsafe_paths = list(islice(iter_unsafe_paths("", new), NAMED_MAX))
        kept = {step.new.content: step.new for step in plan.keeps if step.new and step.new.size_bytes}
        held = {row.content for row in rows.values() if row.listing is Listing.LISTED and row.content in kept}
        held |= store.index.statuses(copy.group, kept.keys() - held).keys()
        needed = [step.new.number for step in plan.puts if step.new and step.new.entry]
        if (
            update.mode is not Mode.ADD
        ):  # a file that only has the right hash is offered once it has come from the group
            needed += [each.number for content, each in kept.items() if content not in held]
        # What the user does not follow may grow old.
        others = rows.items() if not update.mode.is_followed else ()
        download.outdated_files = sum(
            is_file(row.content)
            and path not in wanted
            and not selector.takes(path)
            and _differs(manifest, path, row)
            for path, row in others
        )
        download.is_own_copy = not kept.keys() <= held
        reads_whole_range = (
            update.selection.has_patterns
            and (manifest.kind == "file" or all(f"{copy.top}/{path}" in wanted for path in manifest.paths()))
            and all(path in wanted or selector.takes(path) for path in rows)
        )
        return _Work(plan, rows, needed, held, reads_whole_range)

    def _local_changes(self, download: Download, tree: Tree, wanted: Container[str]) -> LocalChanges:
        """Blocks."""
        copy, update = download.copy, download.update
        added = untracked(tree, copy.top, wanted, Selector(update.selection))
        folders = {path.rpartition("/")[0].partition("/")[2] for path in added}
        reject_homes(self._context.home.folder, Path(copy.path), folders)
        if copy.version is None or copy.version.manifest_id != update.version.manifest_id:
            return LocalChanges(added)  # a new version always arrives whole

        @cache  # only if something has changed, because the trash may be large
        def trashed() -> Counter[str]:
            rows = self._context.trash.rows(copy.folder)
            return Counter(row.path for row in rows if row.reason is Reason.CHANGED)

        return LocalChanges(added, lambda path: trashed()[path])

    async def _claim_room(self, download: Download, plan: Plan) -> None:
        context, copy, quota_bytes = self._context, download.copy, download.update.quota_bytes
        if not quota_bytes:
            return

        async def claim() -> None:
            others = (
                each for each in self._claims if each is not download and each.copy.folder == copy.folder
            )
            claimed_bytes = sum(self._claims[each] for each in others if each.copy.group == copy.group)
            self._claims[download] = await asyncio.to_thread(
                fit_into_room, context, copy, quota_bytes, plan, claimed_bytes
            )

        async with self._claiming:
            try:
                await claim()
            except TrimaranError:  # the user may have deleted files since they were counted
                for other in list(context.catalog.copies.values()):
                    if other.group == copy.group and other.folder == copy.folder:
                        await context.catalog.inspect(other, reads=False)
                await claim()

    # --- 2. and 3. the new files ----------------------------------------------------------------

    async def _collect(self, download: Download, manifest: Manifest, work: _Work, *, is_stuck: bool) -> bool:
        """Bring the needed files into the staging folder. Return False if those that are complete should be put in place
        without waiting for the others, which no peer has."""
        if not work.needed and all(step.new and step.new.content == FOLDER for step in work.plan.puts):
            return True
        context, copy, key = self._context, download.copy, (download.copy.group, manifest.id)
        staging = await self._open_staging(download)
        is_automatic = download.update.mode.is_automatic
        if (
            is_automatic and not download.update.is_begun
        ):  # before the chunk lists, which a member could make endless
            await asyncio.to_thread(fit_onto_disk, context, copy, work.plan.new_bytes, keeps_reserve=True)
        await self._fetch_lists(download, manifest, work.needed)

        def prepare(on_read: Callable[[int], None]) -> None:
            staging.want(manifest, work.needed, on_read)
            files = [manifest.files[number] for number in work.needed]
            twice_bytes = sum(each.size_bytes for each in files) - sum(
                {e.file_hash: e.size_bytes for e in files}.values()
            )
            fit_onto_disk(context, copy, staging.bytes_to_reserve() + twice_bytes, keeps_reserve=is_automatic)
            staging.reserve()
            unlisted = context.store.index.unlisted_places(copy) if _is_by_same_author(download) else None
            staging.reuse(on_read, unlisted)

        while True:
            download.set_state(State.VERIFYING)
            await self._in_thread(download, prepare)
            download.done_bytes = download.size_bytes - staging.missing_bytes
            if not staging.missing_bytes:
                return True
            download.update.is_begun = True
            if (turn := context.catalog.lock(("fetching", key))).locked():
                await self._wait_for_turn(download, key, turn)
                continue  # the other download has brought chunks, which are copied now
            async with turn:
                download.set_state(State.DOWNLOADING)
                await download.save()
                if await self._fetch(download, staging, work, is_stuck=is_stuck):
                    if staging.is_suspect:
                        continue
                    return True
            if download.may_place_some and _has_something_to_place(work.plan, staging):
                return False

    async def _fetch_lists(self, download: Download, manifest: Manifest, needed: list[int]) -> None:
        """Fetch the chunk lists of the needed files, and pin them until the run ends."""
        context = self._context
        large = [
            manifest.files[number] for number in needed if manifest.files[number].size_bytes > SMALL_BYTES_MAX
        ]
        if large and download.update.mode.is_automatic:
            await asyncio.to_thread(fit_lists_into_home, context, large)
        context.store.pinned_lists[download.copy.id] = frozenset(file.file_hash for file in large)
        await self._fetcher(download).lists(manifest, needed, is_pinned=True)

    async def _wait_for_turn(self, download: Download, key: SwarmKey, turn: asyncio.Lock) -> None:
        download.set_state(State.WAITING, "waiting for another download of this version")
        for driver in self._context.drivers:
            if driver.swarm.key == key:  # it may have another name, under which only slow peers offer it
                self._context.peer_discovery.find(driver)
        self._queued.append(key)
        download.is_behind_other = True
        try:
            async with turn:
                pass
        finally:
            self._queued.remove(key)
            download.is_behind_other = False

    async def _open_staging(self, download: Download) -> Staging:
        context, copy, update = self._context, download.copy, download.update
        if download.staging is None:
            if not update.staging:
                update.staging, update.file_system = (
                    staging_name(secrets.token_hex(12)),
                    await asyncio.to_thread(file_system_of, copy.folder),
                )
            await context.catalog.save(
                copy
            )  # first: after a kill, a folder without a record would never be deleted

            def open_staging() -> None:
                download.staging = Staging(copy.folder / update.staging, copy.group, context.store)

            await finish_even_if_cancelled(asyncio.to_thread(open_staging))
            context.store.stagings[str(copy.folder / update.staging)] = copy.group
        assert download.staging is not None
        return download.staging

    async def _fetch(self, download: Download, staging: Staging, work: _Work, *, is_stuck: bool) -> bool:
        """Fetch the missing chunks. Return False if no peer has them, and there is something better to do than to wait."""
        context, copy, manifest = self._context, download.copy, staging.manifest
        missing = await asyncio.to_thread(staging.missing_pieces)
        holding = partial(context.store.holding, copy.group, manifest, [copy])
        held, _ = await asyncio.to_thread(holding, staging.needed_hashes)
        # Others are not invited to ask for a piece that is on its way. But it may never come, and has other files.
        have = without(held, missing[0])
        if is_stuck:
            have |= (await asyncio.to_thread(holding))[0]
        async with context.catalog.fetching(copy, manifest, have) as swarm:

            def on_answer(index: int, is_complete: bool) -> None:
                swarm.add_pieces(is_complete << index)

            answered, download.answered = download.answered, Responders()
            driver = download.driver = context.drivers.start(
                swarm, staging, missing, download.sources, answered, on_answer
            )
            try:
                driver.own_limiter.set_rate(download.down_bytes_per_second, asyncio.get_running_loop().time())
                context.drivers.hold(driver, is_held=download.is_held)
                context.drivers.update_budgets()
                if is_complete := await self._wait_for_driver(download, driver, work.plan, staging):
                    context.catalog.keep_pieces(swarm)
                return is_complete
            finally:
                try:
                    await context.drivers.stop(driver)
                finally:
                    download.driver, download.done_bytes = None, download.size_bytes - staging.missing_bytes

    async def _wait_for_driver(
        self, download: Download, driver: DownloadDriver, plan: Plan, staging: Staging
    ) -> bool:
        looked_at_bytes = -1
        while True:
            received_bytes = driver.received_bytes
            await asyncio.wait({driver.done}, timeout=self._context.timings.unavailable_seconds)
            if driver.done.done():
                driver.done.result()
                return True
            if driver.received_bytes != received_bytes or driver.waiting is not ev.WaitReason.PIECES_MISSING:
                continue
            if driver.swarm.key in self._queued:
                return False
            if looked_at_bytes != received_bytes:
                looked_at_bytes = received_bytes
                driver.unfinished = await asyncio.to_thread(staging.unfinished_paths)
                download.may_place_some = download.update.mode.is_followed or driver.has_met_changed_file
                if download.may_place_some and _has_something_to_place(plan, staging):
                    return False

    # --- 4. in place ----------------------------------------------------------------------------

    async def _apply(
        self, download: Download, manifest: Manifest, work: _Work, is_complete: bool, may_end: bool
    ) -> bool:
        """Carry out the plan as far as the files are there. Return whether the download has ended."""
        context, copy, update, staging = self._context, download.copy, download.update, download.staging
        now = max(time.time(), context.agent.clock.trackers_seconds() or 0)  # either clock may be wrong

        def is_held(file_hash: bytes) -> bool:
            return file_hash in work.held or (
                bool(work.needed) and staging is not None and staging.has(file_hash)
            )

        def apply_plan() -> Outcome:
            if update.mode is Mode.HISTORY:
                if work.needed and staging is not None:
                    add_to_history(copy, staging, work.plan.puts, context.store.index, now)
                return Outcome()
            copy.publishing = ""  # if the group gets that content again, it is not from here
            outcome = Updater(copy, work.rows, context.store, staging, now).apply_plan(work.plan, is_held)
            copy.conflicts = outcome.conflicts
            context.store.index.change(copy, outcome.rows, saves_copy=True)
            return outcome

        async with context.catalog.lock(copy.id):
            context.trash.busy[str(copy.folder)] += 1
            try:
                outcome = await asyncio.get_running_loop().run_in_executor(context.file_threads, apply_plan)
            finally:
                context.trash.busy[str(copy.folder)] -= 1
        download.trashed += outcome.trashed
        kept = (step.new for step in work.plan.keeps if step.new and step.new.size_bytes)
        download.is_own_copy = not all(is_held(each.content) for each in kept)
        has_ended = may_end or (is_complete and not outcome.is_outdated)
        if has_ended and not download.outdated_files and update.mode is not Mode.HISTORY:
            is_whole = work.reads_whole_range or (
                copy.version and copy.version.manifest_id == manifest.id and copy.selection == Selection()
            )
            copy.version, copy.selection = update.version, Selection() if is_whole else update.selection
            copy.is_pinned, copy.is_mixed = update.is_pinned, False
        if copy.state is not State.COMPLETE:
            await context.catalog.inspect(copy, reads=False)
        await context.catalog.offer(copy.group, copy.name, manifest, update.version.shared_at)
        if has_ended:
            if update.quota_bytes:
                await self._claim_room(download, Plan())
            await download.complete()
        return has_ended


def _is_by_same_author(download: Download) -> bool:
    """Whether all files in place came from the author of the new version. Only then may they be reused after their version
    has left the history: that member has them anyway, and a copy whose version was thinned need not be fetched anew."""
    copy, author = download.copy, download.update.version.shared_by
    return copy.version is not None and not copy.is_mixed and copy.version.shared_by == author


def _is_foreign(download: Download, plan: Plan, manifest: Manifest, rows: dict[str, Row]) -> bool:
    """Whether the target only has the name of a share. No member adds files to it without leave.

    It is taken for a copy if it has a file of the version; by the follower, only if it has all, and no others.
    """
    copy, update = download.copy, download.update
    is_new = not any(row.listing is not Listing.OWN and row.content != FOLDER for row in rows.values())
    if not is_new or (rows and copy.version) or not any(_contents(Path(copy.path))):
        return False
    if update.mode is Mode.FOLLOW:
        known = {Path(copy.path, path) for path in manifest.paths()}
        if plan.puts or plan.conflicts or not all(map(known.__contains__, _contents(Path(copy.path)))):
            return True
    has_file = any(step.new and step.new.content != FOLDER for step in plan.keeps)
    return bool(plan.puts) and not has_file and not update.selection.only


def _contents(path: Path) -> Iterator[Path]:
    """Yield all that is at or below a path, except folders."""
    if path.is_dir() and not path.is_symlink():
        for inner in path.iterdir():
            yield from _contents(inner)
    elif os.path.lexists(path):
        yield path


def _differs(manifest: Manifest, path: str, row: Row) -> bool:
    entry = manifest.find(path.partition("/")[2])
    return entry is None or entry.file_hash != row.content


def _has_something_to_place(plan: Plan, staging: Staging) -> bool:
    return any(step.new and staging.has(step.new.content) for step in plan.puts)


def _is_away(download: Download) -> bool:
    """Whether the folder of a download that has begun is not there, or another disk is in its place. Blocks."""
    folder, update = download.copy.folder, download.update
    if not update.is_begun:
        return False
    try:
        return not (folder / update.staging).exists() and file_system_of(folder) != update.file_system
    except OSError as error:
        return error.errno in (
            errno.ENOENT,
            errno.ENOTDIR,
            errno.EIO,
            errno.ESTALE,
            errno.ENOTCONN,
            errno.ENODEV,
        )


async def _watch(download: Download, activity: Activity, after_seconds: float) -> None:
    await asyncio.sleep(after_seconds)
    activity.note(progress_of(download))
