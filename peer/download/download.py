"""One unfinished download: the update of a copy, its staging folder, and its state.

    queued → verifying → downloading → complete
       ↑         └──────────┴────────→ waiting, paused, failed
       └───────────────────────────────────┘

*Verifying* is all work on this machine: reading what is there, and copying what this peer has. A *run* is the time from
`start` until the download is complete, has failed, or was stopped. The manager calls `start`, `stop` and `cancel`; a lock
makes them wait for each other. The runner (`runner.py`) performs a run, and calls `fail` or `complete` at its end.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeVar

from peer.download import errors
from peer.download.driver import Contribution, DownloadDriver
from peer.download.drivers import DriverContext, Drivers
from peer.home.records import Copy, Mode, Update
from peer.manifest import Manifest
from peer.sharing.fetcher import Responders
from peer.sharing.group_changes import GroupChanges
from peer.storage.atomic import remove_tree
from peer.storage.index import TrashRow
from peer.storage.staging import Staging
from peer.storage.trash import Trash
from peer.storage.update import recover
from trimaran.errors import TrimaranError
from trimaran.reports import State

T = TypeVar("T")
log = logging.getLogger("trimaran.peer.download")


class DownloadContext(DriverContext, Protocol):
    """The parts of the running peer that downloads use. `Engine` implements it."""

    trash: Trash
    changes: GroupChanges
    drivers: Drivers

    def serving_report(self) -> str: ...


class Download:
    """`run` performs a run (`DownloadRunner.run`). `on_end` is called when the download is complete or cancelled."""

    def __init__(
        self,
        context: DownloadContext,
        copy: Copy,
        update: Update,
        run: Callable[[Download], Coroutine[Any, Any, None]],
        on_end: Callable[[Download], None],
    ) -> None:
        self._context = context
        self._run = run
        self._on_end = on_end
        self.copy = copy
        self.update = update  # has the state and its reason; it is the copy's until the download has ended
        self.reason_code = ""  # of `update.reason`; see `Progress.reason_code`
        self.manifest: Manifest | None = None  # None: the run loads it
        self.answered = Responders()  # the peers that have just sent it
        self.staging: Staging | None = None  # while it is open
        self.driver: DownloadDriver | None = None  # while it fetches
        self.size_bytes = update.version.size_bytes  # of the selected files
        self.done_bytes = update.done_bytes  # while no driver runs
        self.read_bytes = 0  # on this machine, in the state `VERIFYING`
        self.sources: dict[str, Contribution] = {}  # of the last run, by peer id
        self.trashed: list[TrashRow] = []
        self.unsafe_paths: list[str] = []  # see `DownloadResult`
        self.is_own_copy = False  # a file was there before with the right content, and is not offered
        self.outdated_files = 0  # outside the selection
        self.may_place_some = False  # the complete files need not wait for those that no peer has
        self.down_bytes_per_second = 0
        self.waiting_commands = 0
        self.is_held = False  # it has no slot, and so makes no requests
        self.is_behind_other = False  # it waits for another download of its version
        self.error: TrimaranError | None = None  # why the last run ended; the waiting commands raise it
        self.is_ended = False  # complete or cancelled: no command changes it any more
        self._task: asyncio.Task[None] | None = None
        self._lock = asyncio.Lock()  # locked by the command that changes the state

    @property
    def state(self) -> State:
        return self.update.state

    @property
    def is_running(self) -> bool:
        return self._task is not None and not self._task.done()

    @property
    def is_idle(self) -> bool:
        """Whether the download does not run, and no command is changing that."""
        return not self.is_running and not self._lock.locked()

    def set_state(self, state: State, reason: str = "", reason_code: str = "") -> None:
        self.update.state, self.update.reason, self.reason_code = state, reason, reason_code

    async def save(self) -> None:
        """Write the update to the home. Only logs a full disk."""
        self.update.done_bytes = self.done_bytes
        await self._context.catalog.save_if_possible(self.copy)

    # --- commands -------------------------------------------------------------------------------

    async def start(self, update: Update | None = None, manifest: Manifest | None = None) -> None:
        """Start a run, unless the download runs already. With another `update`, go on with that, and with all that was
        fetched."""

        async def start() -> None:
            if update is not None and update is not self.update:
                await self._end_run()
                if self.is_ended:
                    return
                before = self.update
                update.staging, update.file_system, update.is_begun = (
                    before.staging,
                    before.file_system,
                    before.is_begun,
                )
                self.update = self.copy.update = update
                self.size_bytes = update.version.size_bytes
            if not self.is_ended and not self.is_running:
                self.manifest, self.error, self.sources = manifest, None, {}
                self.set_state(State.QUEUED)
                self._task = asyncio.create_task(self._run(self))

        await self._exclusively(start())

    async def stop(self, state: State, reason: str = "", error: TrimaranError | None = None) -> None:
        """End the run and save `state`. Does nothing if the download is complete first. Commands that wait for the download
        raise `error`, or one made from `state` and `reason`."""
        await self._exclusively(self._stop(state, reason, error))

    async def _stop(self, state: State, reason: str = "", error: TrimaranError | None = None) -> None:
        await self._end_run()
        if not self.is_ended:
            await self.close_staging()
            self.manifest, self.error = None, error or self.error
            self.set_state(state, reason, error.code if error else "")
            await self.save()

    async def _end_run(self) -> None:
        if self._task is not None and not self._task.done():
            self._task.cancel()
            await asyncio.wait({self._task})

    async def restart(self) -> None:
        """End the run, and begin one that hashes what was fetched."""

        async def restart() -> None:
            await self._stop(State.QUEUED)
            if not self.is_ended:
                self._task = asyncio.create_task(self._run(self))

        await self._exclusively(restart())

    async def pause_if_unwanted(self) -> None:
        """Pause after a `get` was interrupted, unless another `get` waits for the download."""

        async def pause() -> None:
            if not self.waiting_commands:
                await self._stop(State.PAUSED, "interrupted")
                if not self.is_ended and not self.update.staging:  # it has only read
                    await self._discard()

        await self._exclusively(pause())

    async def cancel(self) -> None:
        """Stop, and delete what was fetched. Does nothing if the download is complete first. Raises OSError."""

        async def cancel() -> None:
            await self._stop(State.PAUSED)
            if not self.is_ended:
                self.error = errors.cancelled(self.copy)
                await self._discard()

        await self._exclusively(cancel())

    async def _exclusively(self, work: Coroutine[Any, Any, T]) -> T:
        """Do `work` while no other command changes the state, and finish it even if the caller is cancelled. Otherwise a
        folder could be closed while threads write to it, and their descriptor could belong to another one by then."""

        async def locked() -> T:
            try:
                async with self._lock:
                    return await work
            finally:
                work.close()

        return await asyncio.shield(self._context.run_in_background(locked()))

    async def wait(self, seconds: float) -> None:
        """Wait for the end of the run, at most for `seconds`, or for that of the command that is changing it."""
        if self._task is not None and not self._task.done():
            await asyncio.wait({self._task}, timeout=seconds)
        else:
            async with self._lock:
                pass

    # --- the end of a run -----------------------------------------------------------------------

    async def fail(self, error: TrimaranError) -> None:
        await self.close_staging()
        self.manifest, self.error = None, error.with_traceback(None)  # whose frames have the plan
        self.set_state(State.FAILED, error.message)
        if self.update.is_begun:
            await self.save()
            return
        try:
            await self._discard()
        except OSError as full:
            log.warning("not saved: %s: %s", errors.name_of(self.copy), full.strerror)

    async def complete(self) -> None:
        """Raises OSError."""
        await self._discard()
        self.done_bytes = self.size_bytes
        self.set_state(State.COMPLETE)

    async def _discard(self) -> None:
        """Delete the staging folder, and then the update: on a full disk, the database has no room before."""
        context, copy = self._context, self.copy
        await self.close_staging(syncs=False)

        def remove() -> bool:
            if copy.folder.is_dir():
                recover(copy, context.store)
            if self.update.staging:
                remove_tree(copy.folder / self.update.staging)
            return copy.version is not None or copy.kept is not None or context.store.index.has_rows(copy)

        async with context.catalog.lock(copy.id):
            has_files = await asyncio.to_thread(remove)
        context.store.stagings.pop(str(copy.folder / self.update.staging), None)
        copy.update = None
        try:
            await (context.catalog.save(copy) if has_files else context.catalog.delete(copy))
        except OSError:
            copy.update = self.update
            raise
        self.is_ended = True
        self._on_end(self)
        if (
            self.update.mode is not Mode.HISTORY
        ):  # that takes nothing from other versions, of which there may be many
            context.run_in_background(context.catalog.refresh(copy.group, copy.name, but=self._offered))

    @property
    def _offered(self) -> str:
        """The version that the runner has just offered, if the download is complete."""
        return self.update.version.manifest_id if self.copy.version is self.update.version else ""

    async def close_staging(self, *, syncs: bool = True) -> None:
        """The next run opens the folder again, and finds what is right on the disk."""
        if (staging := self.staging) is None:
            return
        self.staging = None
        try:
            if syncs:
                await asyncio.to_thread(staging.sync)
        except OSError as error:
            log.warning("flushing %s to disk failed: %s", staging.path, error.strerror)
        finally:
            staging.close()
