"""The download manager: all unfinished downloads of this peer, and the commands get, pause, resume, cancel, verify and
ps.

The session calls the commands, and the engine reports lost rights. A `get` prepares the download (`preparation.py`),
starts it (`Download.start`, which calls `runner.py`), and waits until it is complete (`completion_wait.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from peer.bitfield import full_mask
from peer.download import errors
from peer.download.completion_wait import ALONE_SECONDS, wait_for_completion
from peer.download.download import Download, DownloadContext, delete_download
from peer.download.driver import DownloadDriver
from peer.download.preparation import DownloadPreparation, GetRequest, target_path
from peer.download.runner import DownloadRunner, is_same_path
from peer.download.selection import Selections
from peer.download.status import row_of_download, row_of_share, sources, state_when_stopped
from peer.errors import in_quarantine, translate_tracker_error
from peer.home.state_db import ShareKey, ShareRecord
from peer.manifest import Manifest
from peer.storage.piece_map import pieces_on_disk
from peer.storage.verification import sha256_of
from peer.swarm.swarm import Swarm
from trimaran.errors import TrimaranError
from trimaran.reports import FolderFile, GetReport, OnProgress, PsRow, State

log = logging.getLogger("trimaran.peer.download")


class DownloadManager:
    def __init__(self, context: DownloadContext) -> None:
        self._context = context
        self.unfinished: dict[ShareKey, Download] = {}
        self._runner = DownloadRunner(context, self._other_versions)
        self._selections = Selections(context, self._runner)
        self.preparation = DownloadPreparation(
            context, self.unfinished, self._new_download, self._selections.complete
        )

    def _new_download(self, record: ShareRecord, manifest: Manifest) -> Download:
        return Download(self._context, record, manifest, self._runner.run, self._forget)

    def _forget(self, download: Download) -> None:
        self.unfinished.pop(download.key, None)

    def _find(self, group: str, name: str) -> Download | None:
        return next((each for each in self.unfinished.values() if each.key[:2] == (group, name)), None)

    def _find_or_raise(self, group: str, name: str) -> Download:
        download = self._find(group, name)
        if download is None:
            raise errors.no_download(group, name, is_complete=bool(self._context.catalog.find(group, name)))
        return download

    def _other_versions(self, download: Download) -> list[Download]:
        return [
            other
            for other in self.unfinished.values()
            if other.key[:2] == download.key[:2] and other.key != download.key
        ]

    def drivers(self) -> Iterator[DownloadDriver]:
        """Return the drivers of the downloads that receive pieces from other peers now."""
        return self._runner.drivers()

    def update_budgets(self) -> None:
        """Divide the memory and the download rate among the running downloads again, after a limit changed."""
        self._runner.update_budgets()

    # --- start and stop of the peer -------------------------------------------------------------

    async def restore(self) -> None:
        """Load the unfinished downloads of the home. `resume_all` starts them."""
        context = self._context
        for record in await asyncio.to_thread(context.database.records):
            if record.user != context.user or not record.part:
                continue
            manifest = await asyncio.to_thread(context.home.load_manifest, record.manifest_id)
            if manifest is None:
                log.warning("the manifest of %s/%s is gone; get it again", record.group, record.name)
                with contextlib.suppress(OSError):  # if the disk is full, the next start tries again
                    await asyncio.to_thread(delete_download, context.database, record)
                continue
            download = self._new_download(record, manifest)
            with contextlib.suppress(OSError):  # if the disk is full, the next `get` tries again
                if await self._runner.finish_after_crash(download):
                    continue
            download.set_state(state_when_stopped(record), record.reason)
            download.have = await asyncio.to_thread(pieces_on_disk, Path(record.map), manifest.pieces)
            self.unfinished[record.key] = download
            context.agent.join_group(record.group)

    async def resume_all(self) -> None:
        """Start all downloads that are not paused."""
        for download in list(self.unfinished.values()):
            if download.state is not State.PAUSED:
                await download.start()

    async def stop(self) -> None:
        for download in list(self.unfinished.values()):
            await download.suspend()

    # --- get ------------------------------------------------------------------------------------

    async def get(
        self,
        group: str,
        name: str,
        target_folder: Path,
        *,
        down_bytes_per_second: int,
        checksum: bool,
        replace: bool,
        umask: int | None = None,
        only: Sequence[str] = (),
        versions_folder: str = "",
        on_progress: OnProgress,
        foreground: bool,
    ) -> GetReport:
        """Download a file; see `Client.get`. With `foreground`, give up after `ALONE_SECONDS` without peers.

        With `versions_folder`, `replace` replaces only an earlier version of the file, which that folder keeps.
        """
        started_at = asyncio.get_running_loop().time()
        request = GetRequest(
            target=target_path(target_folder, name),
            checksum=checksum,
            replace=replace,
            umask=umask,
            versions_folder=versions_folder,
            patience_seconds=ALONE_SECONDS if foreground else None,
            on_progress=on_progress,
        )
        has_download = self._find(group, name) is not None
        file = await self.preparation.find_file(group, name, has_download=has_download)
        if only and file is not None:
            manifest = await self.preparation.fetch_manifest(file, request)
            return await self._selections.get(file, manifest, request, only, down_bytes_per_second)
        if file is not None:
            result = await self.preparation.prepare(file, request)
        elif (existing := self._find(group, name)) is not None:
            result = existing
        else:
            raise errors.file_unknown()
        if isinstance(result, Download) and not is_same_path(Path(result.record.path), request.target):
            raise errors.downloading_elsewhere(result.record)
        if file is not None:
            await self._keep_from_replacing(result.key, request.target)
        if isinstance(result, ShareRecord):
            return await self._report(result, None, started_at, checksum=checksum)
        return await self._run(result, request, started_at, down_bytes_per_second)

    async def list_folder(self, group: str, name: str, *, foreground: bool) -> list[FolderFile]:
        """Return the files of a shared folder, from its manifest. Raises TrimaranError."""
        file = await self.preparation.find_file(group, name, has_download=False)
        if file is None:
            raise errors.file_unknown()
        request = GetRequest(
            target=Path(name),
            checksum=False,
            replace=False,
            patience_seconds=ALONE_SECONDS if foreground else None,
            on_progress=lambda _: None,
        )
        layout = (await self.preparation.fetch_manifest(file, request)).manifest.layout
        return [FolderFile(path=entry.path or name, size_bytes=entry.size_bytes) for entry in layout.files]

    async def _run(
        self, download: Download, request: GetRequest, started_at: float, down_bytes_per_second: int
    ) -> GetReport:
        """Start a download, unless it runs already, and wait for its end."""
        if request.replace:
            download.set_replace(True, request.versions_folder)
        download.down_bytes_per_second = down_bytes_per_second
        download.waiting_commands += 1
        try:
            await download.start()
            await wait_for_completion(
                download,
                self._context.agent,
                request.on_progress,
                patience_seconds=request.patience_seconds,
            )
            report = await self._report(
                download.record, download.driver, started_at, checksum=request.checksum
            )
            return msgspec.structs.replace(report, kept_path=download.kept_path)
        finally:
            download.waiting_commands -= 1

    async def _keep_from_replacing(self, wanted: ShareKey, target: Path) -> None:
        """Make sure that no running download of another version replaces the wanted version when it is complete."""
        for other in list(self.unfinished.values()):
            is_other_version = other.key[:2] == wanted[:2] and other.key != wanted
            if is_other_version and other.record.replace and is_same_path(Path(other.record.path), target):
                other.set_replace(False)
                await other.save_if_possible()

    async def _report(
        self, record: ShareRecord, driver: DownloadDriver | None, started_at: float, *, checksum: bool
    ) -> GetReport:
        loop = asyncio.get_running_loop()
        received_bytes = driver.received_bytes if driver is not None else 0
        digest = None
        if checksum and record.kind == "file":
            digest = await loop.run_in_executor(self._context.file_threads, sha256_of, Path(record.path))
        return GetReport(
            path=record.path,
            size_bytes=record.size_bytes,
            manifest_id=record.manifest_id,
            verified=True,
            seconds=round(loop.time() - started_at, 6),
            received_bytes=received_bytes,
            reused_bytes=record.size_bytes - received_bytes,
            sources=sources(driver.sources) if driver is not None else [],
            sha256=digest,
            is_own_copy=record.state is State.WAITING,
        )

    # --- the other commands ---------------------------------------------------------------------

    async def pause(self, group: str, name: str) -> None:
        download = self._find_or_raise(group, name)
        await download.stop(State.PAUSED)
        if download.state is State.COMPLETE:  # it was complete before it could be paused
            raise errors.no_download(group, name, is_complete=True)

    async def resume(self, group: str, name: str) -> None:
        await self._find_or_raise(group, name).start()

    async def interrupt(self, group: str, name: str, *, except_version: str | None = None) -> None:
        """Pause the downloads of a file that no `get` waits for. `except_version` is the id of a manifest."""
        for key, download in list(self.unfinished.items()):
            if (key.group, key.name) == (group, name) and key.manifest_id != except_version:
                await download.pause_if_unwanted()

    async def cancel(self, group: str, name: str) -> None:
        download = self._find_or_raise(group, name)
        await download.cancel()
        if download.state is State.COMPLETE:
            raise errors.no_download(group, name, is_complete=True)

    async def verify(self, group: str, name: str) -> PsRow:
        """Hash the pieces that this peer has of a file. Return its row, with a message about wrong pieces.

        A download fetches its wrong pieces again. The wrong pieces of a share are not offered any more.
        """
        if shares := self._context.catalog.find(group, name):
            return await self._verify_share(shares[-1])
        download = self._find_or_raise(group, name)
        message = await download.verify()
        row = row_of_download(download)
        return msgspec.structs.replace(row, reason=message) if message else row

    def verify_part(self, swarm: Swarm) -> None:
        """Hash the pieces of an unfinished download in the background, because some on the disk are wrong."""
        for download in self.unfinished.values():
            if download.part is not None and download.part.content is swarm.content:
                self._context.run_in_background(_verify_quietly(download))

    async def _verify_share(self, record: ShareRecord) -> PsRow:
        context = self._context
        manifest = await asyncio.to_thread(context.home.load_manifest, record.manifest_id)
        await context.catalog.check(record, full_mask(manifest.pieces) if manifest is not None else 0)
        current = context.catalog.records.get(record.key)
        if current is None:
            raise errors.share_ended(record.group, record.name)
        return self._row_of_share(current)

    # --- lost rights ----------------------------------------------------------------------------

    def group_lost(self, group: str, reason: str) -> None:
        for download in list(self.unfinished.values()):
            if download.record.group == group:
                self._fail(download, errors.withdrawn(download.record, reason), reason)

    def group_identified(self, group: str, group_id: int) -> None:
        """See `TrackerEvents.group_identified`."""
        for download in self.unfinished.values():
            if download.record.is_of(group, 0):
                download.record = msgspec.structs.replace(download.record, group_id=group_id)
                self._context.run_in_background(download.save_if_possible())

    def stop_earlier_group(self, group: str) -> None:
        """Stop the downloads that were begun in an earlier group of this name."""
        credentials = self._context.agent.credentials
        for download in list(self.unfinished.values()):
            if download.record.group == group and credentials.is_earlier_group(
                group, download.record.group_id
            ):
                error = errors.of_earlier_group(download.record)
                self._fail(download, error, error.message)

    def files_seen(self, group: str, file_ids: Mapping[str, int]) -> None:
        """Cancel the downloads of removed files whose names belong to other files now. `file_ids` is by name."""
        for download in self.unfinished.values():
            record = download.record
            if record.group == group and record.is_before(file_ids.get(record.name, 0)):
                self._context.run_in_background(download.cancel())

    def file_removed(self, group: str, name: str) -> None:
        reason = "it was taken off the group"
        for download in list(self.unfinished.values()):
            if download.key[:2] == (group, name):
                self._fail(download, errors.withdrawn(download.record, reason), reason)

    def rights_changed(self) -> None:
        """Stop running downloads that no peer would serve: this peer is in quarantine, or its session has ended."""
        context, session_error = self._context, self._context.agent.credentials.session_error
        for download in list(self.unfinished.values()):
            group = download.record.group
            if download.is_running and context.authorizer.is_quarantined(group, context.peer_id):
                reason = "this peer is in quarantine in the group"
                self._fail(download, in_quarantine(group, context.peer_id), reason)
            elif download.is_running and session_error and download.driver and download.driver.waiting:
                error = translate_tracker_error(session_error)
                context.run_in_background(
                    download.stop(State.WAITING, "the session has ended; sign in again", error)
                )

    def _fail(self, download: Download, error: TrimaranError, reason: str) -> None:
        self._context.run_in_background(download.stop(State.FAILED, reason, error))

    # --- ps -------------------------------------------------------------------------------------

    def rows(self) -> list[PsRow]:
        rows = [row_of_download(download) for download in self.unfinished.values()]
        rows += [self._row_of_share(record) for record in self._context.catalog.listed()]
        reachability = self._context.serving_report()
        rows = [msgspec.structs.replace(row, reachability=reachability) for row in rows]
        return sorted(rows, key=lambda row: (row.group, row.name))

    def _row_of_share(self, record: ShareRecord) -> PsRow:
        row = row_of_share(record, self._context.swarms.get(record.swarm_key))
        current = self._context.agent.cache.file(record.group, record.name)
        if record.is_removed:
            return row
        if current and (record.group, record.name, current.manifest_id) not in self._context.catalog.records:
            row = msgspec.structs.replace(row, has_new_version=True)
        if row.state is State.COMPLETE and self._context.agent.credentials.session_error is not None:
            reason = "not offered: the session has ended; sign in again"
            return msgspec.structs.replace(row, state=State.WAITING, reason=reason)
        if row.state is State.COMPLETE and self._context.authorizer.is_quarantined(
            record.group, self._context.peer_id
        ):
            error = in_quarantine(record.group, self._context.peer_id)
            return msgspec.structs.replace(
                row, state=State.WAITING, reason=f"not offered: {error.message} {error.hint}"
            )
        return row


async def _verify_quietly(download: Download) -> None:
    with contextlib.suppress(TrimaranError):  # another command verifies the download already, or stops it
        await download.verify()
