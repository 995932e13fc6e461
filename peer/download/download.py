"""One unfinished download: its record, its part on the disk, and its state.

    queued → downloading → complete
                ├────────→ waiting, paused, failed → queued
                └────────→ verifying → queued or paused

A *run* is the time from `start` until the download is complete, has failed, or was stopped. Only `Download` changes the
state. The manager calls `start`, `stop`, `verify` and `cancel`; a lock makes them wait for each other. The runner
(`runner.py`) performs a run, and calls `fail` or `complete` at its end.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Protocol, TypeVar, TypeVarTuple

import msgspec

from peer.bitfield import PieceSet, full_mask
from peer.download import errors
from peer.download.driver import DownloadDriver
from peer.download.manifest_fetcher import ManifestResult
from peer.download.peer_discovery import PeerDiscovery
from peer.home.state_db import ShareKey, ShareRecord, StateDatabase
from peer.manifest import Manifest
from peer.settings import PeerSettings
from peer.sharing.catalog import ShareCatalog, SharingContext
from peer.storage.part_files import PROCESS_UMASK, remove_part
from peer.storage.part_store import PartStore, new_part_paths
from peer.strategy.bandwidth import RateLimiter
from peer.swarm.authorization import Authorizer
from peer.swarm.client import PeerClient
from trimaran.errors import TrimaranError
from trimaran.formatting import format_count
from trimaran.reports import State

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")
log = logging.getLogger("trimaran.peer.download")


class DownloadContext(SharingContext, Protocol):
    """The parts of the running peer that downloads use. `Engine` implements it."""

    settings: PeerSettings
    catalog: ShareCatalog
    authorizer: Authorizer
    peer_client: PeerClient
    peer_discovery: PeerDiscovery
    piece_threads: ThreadPoolExecutor
    download_limiter: RateLimiter

    def serving_report(self) -> str: ...


class Verification(msgspec.Struct):
    """A running verification. Other commands set its fields to influence it."""

    start_afterwards: bool = False  # whether the download starts when the verification has ended
    is_interrupted: bool = False  # set by a command that needs the part: the verification ends early


class Download:
    """`run` performs a run (`DownloadRunner.run`). `on_end` is called when the download is complete or cancelled."""

    def __init__(
        self,
        context: DownloadContext,
        record: ShareRecord,
        manifest: Manifest,
        run: Callable[[Download], Coroutine[Any, Any, None]],
        on_end: Callable[[Download], None],
    ) -> None:
        self._context = context
        self._run = run
        self._on_end = on_end
        self.record = record  # has the state and its reason; change them with `set_state`
        self.manifest = manifest
        self.part: PartStore | None = None  # while it is open
        self.have: PieceSet = 0  # pieces on the disk, when no driver runs
        self.driver: DownloadDriver | None = None  # of this run, or of the last one
        self.manifest_result: ManifestResult | None = None  # peers that just sent the manifest
        self.down_bytes_per_second = 0
        self.waiting_commands = 0  # number of `get` commands that wait for the end
        self.error: TrimaranError | None = None  # why the last run ended; the waiting commands raise it
        self.kept_path: str | None = None  # what was at the target before, if the download replaced it
        self.is_ended = False  # complete or cancelled: no command changes it any more
        self._saved_record: ShareRecord | None = None
        self._task: asyncio.Task[None] | None = None
        self._verification: Verification | None = None
        self._lock = asyncio.Lock()  # locked by the command that changes the state

    # --- state ----------------------------------------------------------------------------------

    @property
    def key(self) -> ShareKey:
        return self.record.key

    @property
    def state(self) -> State:
        return self.record.state

    @property
    def is_running(self) -> bool:
        return self._task is not None and not self._task.done()

    @property
    def is_idle(self) -> bool:
        """Whether the download does not run, and does not start again without a command."""
        return not self.is_running and self.state is not State.VERIFYING

    def done_bytes(self) -> int:
        return self.manifest.layout.size_of(self.complete_pieces())

    def complete_pieces(self) -> PieceSet:
        return self.driver.scheduler.have if self.driver is not None and self.is_running else self.have

    def set_state(self, state: State, reason: str | None = None) -> None:
        self.record = msgspec.structs.replace(self.record, state=state, reason=reason or "")

    def set_replace(self, replace: bool, versions_folder: str = "") -> None:
        """Decide whether the complete download replaces an older version at its path, and which folder keeps that."""
        self.record = msgspec.structs.replace(self.record, replace=replace, versions_folder=versions_folder)

    async def save(self) -> None:
        """Write the record to the home. Raises OSError, as on a full disk."""
        record = self.record
        if record != self._saved_record:
            await asyncio.to_thread(self._context.database.put, record)
            self._saved_record = record

    async def save_if_possible(self) -> None:
        """Save the record, but only log an error. The next start of the peer then uses the record saved before."""
        try:
            await self.save()
        except OSError as error:
            log.warning("not saved: %s/%s: %s", self.record.group, self.record.name, error.strerror)

    # --- commands -------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start a run, unless the download runs already. If it is being verified, it starts afterwards."""
        if self._verification is not None and not self._verification.is_interrupted:
            self._verification.start_afterwards = True
            return
        async with self._lock:
            if not self.is_ended:
                self._start()

    def _start(self) -> None:
        if not self.is_running:
            self.error = None
            self.driver = None
            self.set_state(State.QUEUED)
            self._task = asyncio.create_task(self._run(self))

    async def stop(self, state: State, reason: str | None = None, error: TrimaranError | None = None) -> None:
        """End the run, close the part and save `state`. Does nothing if the download is complete first. Commands that
        wait for the download raise `error`, or one made from `state` and `reason`."""
        self._interrupt_verification()
        await self._exclusively(self._stop(state, reason, error))

    async def _stop(
        self, state: State, reason: str | None = None, error: TrimaranError | None = None
    ) -> None:
        if self.is_ended:
            return
        # `ps` shows the new state at once, though the run may take a while to end.
        self.set_state(state, reason)
        if self._task is not None and not self._task.done():
            self._task.cancel()
            await asyncio.wait({self._task})
        if self.is_ended:  # the run has completed the download meanwhile
            return
        await self.close_part()
        if error is not None:
            self.error = error
        self.set_state(state, reason)  # again: the run may have failed meanwhile
        await self.save_if_possible()

    async def suspend(self) -> None:
        """Stop because the peer stops. A running download, or one to start after its verification, gets the state
        `WAITING`, so that the next start of the peer resumes it."""
        state = self.state
        if self.is_running or (self._verification is not None and self._verification.start_afterwards):
            state = State.WAITING
        elif state is State.VERIFYING:
            state = State.PAUSED
        await self.stop(state, self.record.reason)

    async def pause_if_unwanted(self) -> None:
        """Pause after a `get` was interrupted, unless another `get` waits for the download."""
        if not self.waiting_commands:
            await self._exclusively(self._pause_if_unwanted())

    async def _pause_if_unwanted(self) -> None:
        # Check again, because another `get` may have started while this waited for the lock.
        if not self.waiting_commands:
            await self._stop(State.PAUSED, "interrupted")

    async def cancel(self) -> None:
        """Stop, and delete the part and the record. Does nothing if the download is complete first."""
        self._interrupt_verification()
        await self._exclusively(self._cancel())

    async def _cancel(self) -> None:
        await self._stop(State.PAUSED)
        if not self.is_ended:
            self.error = errors.cancelled(self.record)
            await asyncio.to_thread(delete_download, self._context.database, self.record)
            self._end()

    async def verify(self) -> str | None:
        """Hash the pieces on the disk, and forget those that are wrong, so that they are fetched again. Return a
        message if there were any. Raises TrimaranError."""
        if self._verification is not None:
            raise errors.verifying_already(self.record)
        verification = self._verification = Verification()
        try:
            return await self._exclusively(self._verify(verification))
        except asyncio.CancelledError:
            verification.is_interrupted = True
            raise

    async def _verify(self, verification: Verification) -> str | None:
        message = None
        try:
            verification.start_afterwards |= self.is_running
            await self._stop(State.VERIFYING)
            if self.is_ended:
                if self.error is not None:  # it was cancelled
                    raise self.error
                return None  # complete: each piece was hashed when it arrived
            part = await self.open_part()
            wrong = await self._in_file_thread(part.verify, lambda: verification.is_interrupted)
            self.have = part.map.mask
            if wrong:
                message = f"{format_count(len(wrong), 'wrong piece')} will be fetched again"
        finally:
            await self._end_verification(verification, message)
        if verification.is_interrupted:
            raise errors.verification_interrupted(self.record)
        return message

    async def _end_verification(self, verification: Verification, message: str | None) -> None:
        self._verification = None
        if self.is_ended:
            return
        if verification.start_afterwards:
            self._start()
        else:
            self.set_state(State.PAUSED, message)
            await self.save_if_possible()

    def _interrupt_verification(self) -> None:
        if self._verification is not None:
            self._verification.is_interrupted = True

    async def _exclusively(self, work: Coroutine[Any, Any, T]) -> T:
        """Do `work` while no other command changes the state, and finish it even if the caller is cancelled. Otherwise
        a part could be closed while threads write to it, and their descriptor could belong to another file by then."""

        async def locked() -> T:
            async with self._lock:
                return await work

        return await asyncio.shield(self._context.run_in_background(locked()))

    async def wait(self, seconds: float) -> None:
        """Wait for the end of the run, at most for `seconds`."""
        if self._task is not None and not self._task.done():
            await asyncio.wait({self._task}, timeout=seconds)
        else:
            await asyncio.sleep(seconds)  # no run: the download is being verified, and may start afterwards

    async def wait_for_command(self) -> None:
        """Wait until the command that stopped the download has finished."""
        async with self._lock:
            pass

    # --- the end of a run -----------------------------------------------------------------------

    async def fail(self, error: TrimaranError, reason: str) -> None:
        await self.close_part()
        self.error = error
        self.set_state(State.FAILED, reason)
        await self.save_if_possible()

    def completed_record(self) -> ShareRecord:
        """Return the record that the download will have when it is complete."""
        return msgspec.structs.replace(
            self.record, state=State.COMPLETE, reason="", part="", map="", replace=False, versions_folder=""
        )

    def complete(self, record: ShareRecord) -> None:
        self.record = record
        self.have = full_mask(self.manifest.pieces)
        self._end()

    def _end(self) -> None:
        self.is_ended = True
        self._on_end(self)

    # --- the part -------------------------------------------------------------------------------

    async def open_part(self) -> PartStore:
        """Return the open part. Open it first if needed, or make a new one if it is gone. Raises TrimaranError."""
        record = self.record
        if self.part is None:
            self.part = await self._in_file_thread(PartStore.resume, *self._part_arguments())
        if self.part is not None:
            return self.part
        log.warning("the part of %s/%s is gone: starting from the beginning", record.group, record.name)
        await self._in_file_thread(_delete_part, record)
        return await self.create_part()

    async def close_part(self) -> None:
        """Sync and close the part, if it is open. The next run opens it again, and finds what is right on the disk."""
        if self.part is not None:
            part, self.part = self.part, None
            await asyncio.to_thread(_sync_and_close, part)
            self.have = part.map.mask

    async def create_part(self) -> PartStore:
        """Reserve the room for a new part beside the target. Raises TrimaranError."""
        target, maps = Path(self.record.path), self._context.home.maps
        part, piece_map = new_part_paths(self.record.manifest_id, target, maps)
        self.record = msgspec.structs.replace(self.record, part=str(part), map=str(piece_map))
        # Save the record first: after a kill, a part without a record would never be deleted.
        await self.save()
        self.part = await self._in_file_thread(PartStore.create, *self._part_arguments())
        return self.part

    def _part_arguments(self) -> tuple[Manifest, Path, Path, Path, int]:
        record = self.record
        umask = record.umask if record.umask is not None else PROCESS_UMASK
        return self.manifest, Path(record.part), Path(record.path), Path(record.map), umask

    async def _in_file_thread(self, work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._context.file_threads, work, *arguments)


def delete_download(database: StateDatabase, record: ShareRecord) -> None:
    """Delete the part, then the record: on a full disk, the database has no room before the part is gone. Blocks."""
    _delete_part(record)
    database.delete(record)


def _delete_part(record: ShareRecord) -> None:
    remove_part(Path(record.part))
    Path(record.map).unlink(missing_ok=True)


def _sync_and_close(part: PartStore) -> None:
    try:
        part.sync()
    except OSError as error:
        log.warning("syncing %s failed: %s", part.path, error.strerror)
    part.close()
