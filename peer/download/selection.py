"""Selections: downloads of some files of a shared folder, and of the files that a folder on the disk lacks.

The manager (`manager.py`) calls `get` for a command that names files inside a folder, and the preparation calls
`complete` when the target folder has only some of the files. `storage/selected_files.py` stores the files. Only the
pieces that contain the files are fetched. The result is not offered to others; a later `get` of the whole folder
completes it, and offers it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from weakref import WeakValueDictionary

from cluster.api import types as t
from cluster.api.tasks import cancel_and_wait
from peer.bitfield import full_mask, without
from peer.download import errors
from peer.download.completion_wait import ALONE_SECONDS, PROGRESS_SECONDS_MAX
from peer.download.download import DownloadContext
from peer.download.driver import DownloadDriver, finish_even_if_cancelled
from peer.download.manifest_fetcher import ManifestResult
from peer.download.preparation import GetRequest, check_target
from peer.download.runner import DownloadRunner
from peer.download.selected_pieces import note_selected_pieces
from peer.download.status import sources
from peer.home.state_db import ShareKey
from peer.patterns import Patterns
from peer.storage.part_store import DiskError, no_space
from peer.storage.selected_files import SelectedFiles
from peer.swarm.swarm import Swarm, SwarmKey
from trimaran.errors import NotFoundError
from trimaran.hints import command_line
from trimaran.reports import GetReport, Progress, State


class Selections:
    def __init__(self, context: DownloadContext, runner: DownloadRunner) -> None:
        self._context = context
        self._runner = runner
        # One selection of a folder at a time. Weak: a lock exists only while a command holds it or waits for it.
        self._locks: WeakValueDictionary[SwarmKey, asyncio.Lock] = WeakValueDictionary()

    async def get(
        self,
        file: t.FileView,
        result: ManifestResult,
        request: GetRequest,
        only: Sequence[str],
        down_bytes_per_second: int,
    ) -> GetReport:
        """Download the files that match the patterns `only`. Raises TrimaranError."""
        started_at = asyncio.get_running_loop().time()
        patterns, layout = Patterns(only), result.manifest.layout
        numbers = [number for number, entry in enumerate(layout.files) if patterns.match(entry.path)]
        if layout.kind == "file" or not numbers:
            raise NotFoundError(
                f"{errors.name_of(file)} has no such file.",
                code="not-found",
                hint=f"To list its files: {command_line('files', f'{file.group}/{file.name}')}",
            )
        await asyncio.to_thread(check_target, self._context.home, file, layout, request)
        selected, driver = await self._fetch(file, result, request, numbers, down_bytes_per_second)
        received_bytes = driver.received_bytes if driver is not None else 0
        path = request.target / layout.files[numbers[0]].path if len(numbers) == 1 else request.target
        return GetReport(
            path=str(path),
            size_bytes=selected.size_bytes,
            manifest_id=file.manifest_id,
            verified=True,
            seconds=round(asyncio.get_running_loop().time() - started_at, 6),
            received_bytes=received_bytes,
            reused_bytes=max(0, selected.size_bytes - received_bytes),
            sources=sources(driver.sources) if driver is not None else [],
        )

    async def complete(self, file: t.FileView, result: ManifestResult, request: GetRequest) -> None:
        """Download the files that the target folder lacks. Raises TrimaranError."""
        await self._fetch(file, result, request, range(len(result.manifest.layout.files)), 0)

    async def _fetch(
        self,
        file: t.FileView,
        result: ManifestResult,
        request: GetRequest,
        numbers: Iterable[int],
        down_bytes_per_second: int,
    ) -> tuple[SelectedFiles, DownloadDriver | None]:
        loop, context = asyncio.get_running_loop(), self._context
        driver = None
        group_id = context.agent.credentials.require_group_id(file.group)
        key = file.group, group_id, file.manifest_id
        try:
            async with self._locks.setdefault(key, asyncio.Lock()):
                selected = SelectedFiles(result.manifest, request.target, numbers, f"{file.group}/{group_id}")
                await finish_even_if_cancelled(self._prepare(selected, file, request), selected.stop)
                shared = context.swarms.get(key)
                if shared is not None and shared.driver is not None:
                    raise errors.downloading_whole(file)
                if shared is not None and not shared.withdrawn_reason:
                    await loop.run_in_executor(
                        context.file_threads, selected.copy_from, shared.content, shared.have
                    )
                if without(selected.wanted, selected.have):
                    driver = await self._fetch_pieces(
                        file, group_id, result, request, selected, down_bytes_per_second
                    )
                    selected.fetched |= driver.swarm.have
                await asyncio.to_thread(note_selected_pieces, context.database, key, selected.fetched)
                await finish_even_if_cancelled(loop.run_in_executor(context.file_threads, selected.finish))
        except DiskError as error:
            if error.full:
                raise no_space(request.target, file.size_bytes) from error
            raise errors.selection_not_written(file, str(error)) from error
        except OSError as error:
            raise errors.selection_not_written(file, f"{error.filename}: {error.strerror}") from error
        return selected, driver

    async def _prepare(self, selected: SelectedFiles, file: t.FileView, request: GetRequest) -> None:
        """Let the store read the files that are there already, and report the progress."""
        loop, layout = asyncio.get_running_loop(), selected.manifest.layout
        preparing = loop.run_in_executor(self._context.file_threads, selected.prepare)
        while not preparing.done():
            await asyncio.wait({preparing}, timeout=PROGRESS_SECONDS_MAX)
            size_bytes = layout.size_of(selected.wanted)
            request.on_progress(
                Progress(
                    group=file.group,
                    name=file.name,
                    state=State.VERIFYING,
                    done_bytes=min(selected.read_pieces * layout.piece_bytes, size_bytes),
                    size_bytes=size_bytes,
                    rate_bytes_per_second=0.0,
                    seconds_left=None,
                    peers=0,
                    sources=[],
                )
            )
        await preparing

    async def _fetch_pieces(
        self,
        file: t.FileView,
        group_id: int,
        result: ManifestResult,
        request: GetRequest,
        selected: SelectedFiles,
        down_bytes_per_second: int,
    ) -> DownloadDriver:
        context, manifest = self._context, result.manifest
        swarm = Swarm(context.peer_id, file.group, group_id, manifest, selected.content, selected.fetched)
        swarm.names.add(file.name)
        if (damaged := context.swarms.get(swarm.key)) is not None:
            context.connections.reopen(damaged)
        context.swarms.add(swarm)
        context.agent.join_group(file.group)
        unwanted = without(full_mask(manifest.pieces), selected.wanted) | selected.have
        driver = self._runner.make_driver(swarm, selected, file.group, down_bytes_per_second, unwanted)
        running = asyncio.create_task(self._runner.run_driver(driver, result))
        try:
            await _wait(driver, running, file, request, selected)
        finally:
            await cancel_and_wait(running)
            swarm.driver = None
            context.agent.announcer.withdraw(ShareKey(file.group, file.name, manifest.id))
            context.connections.leave_swarm(swarm, "it has the pieces that it wanted")
            context.swarms.remove(swarm)
            context.catalog.offer_remains(swarm.key)
        return driver


async def _wait(
    driver: DownloadDriver,
    running: asyncio.Task[None],
    file: t.FileView,
    request: GetRequest,
    selected: SelectedFiles,
) -> None:
    """Report the progress until all pieces are there. Raises TrimaranError after a minute without any peer."""
    loop, layout = asyncio.get_running_loop(), selected.manifest.layout
    moved_at, previous_bytes = loop.time(), -1
    size_bytes = layout.size_of(selected.wanted)
    while not running.done():
        await asyncio.wait({running}, timeout=PROGRESS_SECONDS_MAX)
        done_bytes = layout.size_of((driver.swarm.have | selected.have) & selected.wanted)
        rate, reason = driver.bytes_per_second(), driver.waiting
        peers = len(driver.scheduler.connected_peers)
        request.on_progress(
            Progress(
                group=file.group,
                name=file.name,
                state=State.WAITING if reason is not None else State.DOWNLOADING,
                done_bytes=done_bytes,
                size_bytes=size_bytes,
                rate_bytes_per_second=rate,
                seconds_left=(size_bytes - done_bytes) / rate if rate else None,
                peers=peers,
                sources=sources(driver.sources),
                message=driver.wait_message,
            )
        )
        if done_bytes != previous_bytes or peers:
            moved_at, previous_bytes = loop.time(), done_bytes
        elif request.patience_seconds is not None and loop.time() - moved_at > ALONE_SECONDS:
            raise errors.no_peers(file, driver.wait_message, "")
    await running
