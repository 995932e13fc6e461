"""The runner: performs the steps of a download.

It opens the part, copies the pieces that this peer has in other files, fetches the rest from other peers, gives the
complete file its final name, and offers it to the group. `Download.start` calls `run`. `strategy/scheduler.py` decides
which piece comes from which peer, and `driver.py` sends the requests.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from peer.bitfield import PieceSet, full_mask, mask_of
from peer.download import errors
from peer.download.activity import STALLED_SECONDS, Activity
from peer.download.download import Download, DownloadContext
from peer.download.driver import DownloadDriver, PieceWriter, finish_even_if_cancelled
from peer.download.local_copies import LocalCopy, copy_pieces, find_local_copies
from peer.download.manifest_fetcher import ManifestResult
from peer.download.status import progress_of
from peer.errors import is_disk_full
from peer.home.state_db import ShareRecord
from peer.storage.completion import move_to_target
from peer.storage.content import Content
from peer.storage.part_files import remove_part
from peer.storage.part_store import DiskError, PartAwayError, PartStore, is_away, no_space
from peer.storage.piece_map import PieceMapDamagedError, pieces_on_disk
from peer.storage.verification import same_content
from peer.strategy import events as ev
from peer.swarm.swarm import Swarm
from trimaran.errors import TrimaranError
from trimaran.reports import State

log = logging.getLogger("trimaran.peer.download")

RUNNING_MAX: Final = 8  # downloads that are not stalled; others are queued
AWAY_SECONDS: Final = 2.0  # between looks for a disk or folder that is away
OTHER_DOWNLOAD_SECONDS: Final = 0.2  # between looks at another download of the same content


class DownloadRunner:
    """Runs all downloads of this peer, and divides the memory for pieces and the download rate among them.
    `other_versions(download)` returns the unfinished downloads of other versions of the same file."""

    def __init__(
        self, context: DownloadContext, other_versions: Callable[[Download], list[Download]]
    ) -> None:
        self._context = context
        self._other_versions = other_versions
        self._slots = asyncio.Semaphore(RUNNING_MAX)
        self._drivers: list[DownloadDriver] = []

    def drivers(self) -> Iterator[DownloadDriver]:
        """Return the drivers of the downloads that receive pieces from other peers now."""
        return iter(tuple(self._drivers))

    def update_budgets(self) -> None:
        """Divide the memory for pieces and the download rate among the running downloads."""
        rate = self._context.download_limiter.bytes_per_second
        running = [driver for driver in self._drivers if not driver.is_held]
        for driver in running:
            piece_bytes = driver.swarm.manifest.layout.piece_bytes
            pieces = max(2, self._context.settings.memory_bytes // piece_bytes // len(running))
            limits = [limit for limit in (rate / len(running), driver.own_limiter.bytes_per_second) if limit]
            driver.feed(ev.BudgetChanged(pieces, min(limits, default=0.0)))

    # --- a run ----------------------------------------------------------------------------------

    async def run(self, download: Download) -> None:
        """Run until the download is complete or has failed. While its disk or folder is away, wait for it."""
        while True:
            try:
                await self._run_once(download)
                return
            except PartAwayError as error:
                download.set_state(State.WAITING, error.reason)
                await download.save_if_possible()
            await asyncio.sleep(AWAY_SECONDS)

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
        """Give the slot back while the download is stalled, and queue it again when it could go on."""
        while True:
            async with self._slots:
                may_begin.set()
                self._hold(download, False)
                activity = Activity()
                while not activity.is_stalled:
                    await _watch(download, activity)
            while activity.is_stalled:
                # With a source it goes on requesting: nothing else shows that a silent peer sends again.
                if download.driver is not None and not download.driver.has_source:
                    self._hold(download, True)
                await _watch(download, activity)
            self._hold(download, True)

    def _hold(self, download: Download, is_held: bool) -> None:
        if (driver := download.driver) is not None and driver.is_held != is_held:
            driver.is_held = is_held
            if is_held:
                driver.feed(ev.BudgetChanged(0, driver.own_limiter.bytes_per_second))
            self.update_budgets()

    async def _run_once(self, download: Download) -> None:
        """Raises PartAwayError; any other error ends the download."""
        async with self._slot(download):
            download.set_state(State.DOWNLOADING)
            try:
                await download.save()
                await self._perform(download)
            except PartAwayError:
                raise
            except TrimaranError as error:
                await download.fail(error, error.message)
            except (DiskError, OSError) as error:
                await download.close_part()
                if await asyncio.to_thread(_is_away, download.record):
                    raise PartAwayError(Path(download.record.path)) from error
                if isinstance(error, OSError):
                    path = error.filename or download.record.path
                    error = DiskError(f"{path}: {error.strerror}", full=is_disk_full(error))
                await download.fail(_disk_error(download, error), str(error))
            except Exception as error:
                # A defect in this program. The waiting commands must still get an error, and `ps` must not show a
                # running download.
                log.exception("download of %s/%s failed", download.record.group, download.record.name)
                reason = f"something unexpected happened ({type(error).__name__})"
                log_file = self._context.home.folder / "peer.log"
                await download.fail(errors.unexpected(download.record, reason, log_file), reason)

    async def _perform(self, download: Download) -> None:
        if self._context.agent.credentials.is_earlier_group(download.record.group, download.record.group_id):
            raise errors.of_earlier_group(download.record)
        if download.part is None and await self.finish_after_crash(download):
            return
        part = await download.open_part()
        # The user may just have deleted the copy that is served.
        await self._context.catalog.check_copies(download.record.swarm_key)
        swarm, is_copied = self._join_swarm(download, part), True
        try:
            have = part.map.mask | await self._copy_local_pieces(download, part)
            download.have = have
            if _is_served(part, swarm):
                swarm.add_pieces(have)
                if have != swarm.all_pieces:
                    await self._fetch(download, part, swarm)
            elif have != swarm.all_pieces:
                is_copied = await self._copy_from_other_download(download, part, swarm)
            if is_copied:
                await finish_even_if_cancelled(self._finish(download, part, swarm))
        finally:
            if download.driver is not None:
                # Not earlier: another download of the same content waits for this, and then copies the complete file.
                swarm.driver = None
            if download.state is not State.COMPLETE:
                self._leave_swarm(download, part, swarm)
        if not is_copied:  # the other copy was wrong, and is not served any more
            await self._perform(download)

    def _join_swarm(self, download: Download, part: PartStore) -> Swarm:
        """Return the swarm of this version, and offer it to the group. The swarm serves the pieces of the part, unless
        it already serves another copy of the same content on this peer."""
        context, manifest, record = self._context, download.manifest, download.record
        swarm = context.swarms.get(record.swarm_key)
        if swarm is not None and not swarm.is_complete and swarm.content.signatures is not None:
            context.connections.reopen(swarm)  # a damaged share: the download has the missing pieces soon
            swarm = None
        if swarm is None or swarm.withdrawn_reason:
            swarm = Swarm(
                context.peer_id, record.group, record.group_id, manifest, part.content, part.map.mask
            )
            context.swarms.add(swarm)
        swarm.names.add(record.name)
        context.agent.join_group(download.record.group)
        if _is_served(part, swarm):
            context.announce(swarm)
        return swarm

    def _leave_swarm(self, download: Download, part: PartStore, swarm: Swarm) -> None:
        context = self._context
        if _is_served(part, swarm):
            context.agent.announcer.withdraw(download.key)
            context.connections.leave_swarm(swarm, "paused")
            context.swarms.remove(swarm)
            swarm.names.clear()
            context.server.recheck()
            context.catalog.offer_remains(swarm.key)
            return
        complete = context.catalog.records.get(download.key)  # a share of the same version from another path
        if complete is None or complete.state is not State.COMPLETE:
            context.catalog.stop_offering(download.record, "paused")

    # --- pieces from this peer ------------------------------------------------------------------

    async def _copy_local_pieces(self, download: Download, part: PartStore) -> PieceSet:
        """Copy pieces from shares of this peer and from other versions of this file. Return the copied pieces."""
        if not download.manifest.pieces:
            return 0
        copies = await find_local_copies(self._context, download, self._other_versions(download))
        return await self._copy_from(copies, part) if copies else 0

    async def _copy_from(self, copies: Sequence[LocalCopy], part: PartStore) -> PieceSet:
        copied: list[int] = []
        is_stopped = threading.Event()
        copying = asyncio.get_running_loop().run_in_executor(
            self._context.file_threads, copy_pieces, part, copies, copied.append, is_stopped.is_set
        )
        await finish_even_if_cancelled(copying, is_stopped.set)
        return mask_of(copied)

    async def _copy_from_other_download(self, download: Download, part: PartStore, swarm: Swarm) -> bool:
        """Wait until another download of the same content is complete, and copy its file instead of fetching it. If the
        file turns out to be wrong, stop serving it, and return False."""
        # While the swarm has a driver, the file may not have its final name yet.
        while not swarm.is_complete or swarm.driver is not None:
            if swarm.withdrawn_reason or self._context.swarms.get(swarm.key) is not swarm:
                raise errors.other_download_ended()
            await asyncio.sleep(OTHER_DOWNLOAD_SECONDS)
        await self._copy_from([LocalCopy(swarm.manifest, swarm.content, is_version=False)], part)
        download.have = part.map.mask
        if download.have == swarm.all_pieces:
            return True
        await self._context.catalog.check_copies(swarm.key, swarm.all_pieces)
        if swarm.is_complete and not swarm.withdrawn_reason:  # it could not be read now, but is right
            raise errors.other_download_ended()
        return False

    # --- pieces from the swarm ------------------------------------------------------------------

    async def _fetch(self, download: Download, part: PartStore, swarm: Swarm) -> None:
        driver = download.driver = self.make_driver(
            swarm, part, download.record.group, download.down_bytes_per_second
        )
        found, download.manifest_result = download.manifest_result, None
        try:
            await self.run_driver(driver, found)
        finally:
            download.have = part.map.mask

    def make_driver(
        self,
        swarm: Swarm,
        store: PieceWriter,
        group: str,
        down_bytes_per_second: int,
        unwanted: PieceSet = 0,
    ) -> DownloadDriver:
        """Return a driver that fetches the missing pieces of a swarm, except the `unwanted`, and gives them to `store`."""
        context = self._context
        driver = DownloadDriver(
            peer_id=context.peer_id,
            swarm=swarm,
            part=store,
            group=group,
            unwanted=unwanted,
            peer_client=context.peer_client,
            memory_bytes=context.settings.memory_bytes,
            executor=context.piece_threads,
            connections=context.connections,
            token=context.agent.credentials.token,
            limiter=context.download_limiter,
            find_peers=context.peer_discovery.find,
            report=context.peer_discovery.report,
            announce=context.announce,
        )
        driver.own_limiter.set_rate(down_bytes_per_second, asyncio.get_running_loop().time())
        return driver

    async def run_driver(self, driver: DownloadDriver, found: ManifestResult | None) -> None:
        """Fetch pieces until the driver is done. `found` are the peers that just sent the manifest."""
        context = self._context
        if context.agent.trackers_unreachable:
            driver.feed(ev.TrackersAway())
        driver.swarm.driver = driver
        driver.start()
        self._drivers.append(driver)
        self.update_budgets()
        if found is not None:
            driver.ask_first(found.seeders_that_answered())
            context.peer_discovery.add_peers(driver, found.peers)
        context.peer_discovery.find(driver)
        try:
            await driver.done
        finally:
            await driver.stop()
            self._drivers.remove(driver)
            self.update_budgets()

    # --- the complete file ----------------------------------------------------------------------

    async def _finish(self, download: Download, part: PartStore, swarm: Swarm) -> None:
        """Give the complete part its final name, and offer it as a share."""
        context, loop = self._context, asyncio.get_running_loop()
        record = download.completed_record()
        previous = await context.catalog.previous_version(record)
        try:
            async with context.catalog.replacing(record) as replaced:
                signatures, kept = await loop.run_in_executor(
                    context.file_threads,
                    partial(
                        move_to_target,
                        part,
                        replace=download.record.replace,
                        previous=previous,
                        versions_folder=Path(folder) if (folder := download.record.versions_folder) else None,
                    ),
                )
                download.kept_path = str(kept) if kept is not None else None
                part.map.delete()  # before `save_complete`, which deletes the record with the path of the piece map
                await context.catalog.save_complete(record, signatures, [*replaced, download.record])
        except (OSError, TrimaranError):
            # The part may already have its final name, as after a kill at this point. Then the next run calls
            # `finish_after_crash`.
            download.part = None
            await loop.run_in_executor(context.file_threads, part.close)
            raise
        content = Content(Path(record.path), download.manifest.layout, signatures)
        if _is_served(part, swarm):
            swarm.content = content
        download.complete(record)
        await self._cancel_superseded(download)
        part.close()
        download.part = None
        context.catalog.offer(record, download.manifest, content)

    async def finish_after_crash(self, download: Download) -> bool:
        """Complete a download whose part has its final name, but whose record was not saved, because of a kill or a
        full disk. Return whether the download is complete now."""
        context, manifest = self._context, download.manifest
        loop, record = asyncio.get_running_loop(), download.completed_record()
        part, piece_map = Path(download.record.part), Path(download.record.map)
        target = Path(record.path)
        if part.exists() or not target.exists():
            return False
        if piece_map.exists() and await asyncio.to_thread(
            pieces_on_disk, piece_map, manifest.pieces
        ) != full_mask(manifest.pieces):
            return False  # the part was deleted, and what is at the target did not come from the group
        signatures = await loop.run_in_executor(context.file_threads, same_content, target, manifest)
        if signatures is None:
            return False
        await asyncio.to_thread(remove_part, part)
        piece_map.unlink(missing_ok=True)
        async with context.catalog.replacing(record) as replaced:
            await context.catalog.save_complete(record, signatures, [*replaced, download.record])
        download.complete(record)
        await self._cancel_superseded(download)
        context.catalog.offer(record, manifest, Content(target, manifest.layout, signatures))
        return True

    async def _cancel_superseded(self, download: Download) -> None:
        """Cancel the unfinished downloads of other versions with the same target path, where the complete file is
        now."""
        for other in self._other_versions(download):
            has_same_target = is_same_path(Path(other.record.path), Path(download.record.path))
            if has_same_target and other.is_idle and not other.waiting_commands:
                try:
                    await other.cancel()
                except OSError as error:
                    log.warning("the unfinished part of another version could not be deleted: %s", error)


async def _watch(download: Download, activity: Activity) -> None:
    await asyncio.sleep(STALLED_SECONDS / 2)
    activity.note(progress_of(download))


def is_same_path(one: Path, other: Path) -> bool:
    """Whether both paths name the same file, though links may lead to its folder. The file need not exist."""
    if one == other:
        return True
    try:
        return one.name == other.name and one.parent.samefile(other.parent)
    except OSError:
        return False


def _is_served(part: PartStore, swarm: Swarm) -> bool:
    """Whether the swarm serves this part. Otherwise it serves another copy on this peer."""
    return swarm.content is part.content


def _is_away(record: ShareRecord) -> bool:
    with suppress(OSError, PieceMapDamagedError):
        return is_away(Path(record.part), Path(record.path), Path(record.map))
    return False


def _disk_error(download: Download, error: DiskError) -> TrimaranError:
    if error.full:
        return no_space(Path(download.record.path), download.record.size_bytes - download.done_bytes())
    return errors.disk_failed(download.record, str(error))
