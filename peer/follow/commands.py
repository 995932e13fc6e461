"""When the command of a followed group runs (`follow --exec`). `follower.py` offers the copies, and asks before it changes one.

A copy is *due* while its saved mark (`Copy.command_mark`) is not that of its present version, path and command. The mark is
saved only after a success. So nothing must be written when a version arrives, and no crash can lose a run.

One command runs at a time for each group. A due copy is not updated before its command has ended once. After a failure it
may be updated, because the next version may mend it; until then the command is tried again.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec import Struct

from cluster.api import types as t
from cluster.api.network.backoff import backoff_seconds
from cluster.api.tasks import cancel_and_wait, finish_even_if_cancelled
from peer.download.download import DownloadContext
from peer.follow import command_process
from peer.home.records import Copy
from trimaran.reports import SkippedShare

log = logging.getLogger("trimaran.peer.follow")

RETRY_SECONDS_MAX: Final = 600.0
_LOOK_SECONDS: Final = 0.02
_LOOK_SECONDS_MAX: Final = 0.5


class _Job(Struct, frozen=True):
    copy: Copy
    version: int
    mark: str


class _Failure(Struct, frozen=True):
    job: _Job
    why: str
    count: int
    retry_at: float


class Commands:
    """The runs of one group. It outlasts a change of the group's options. For the event loop only.

    `current(name)` returns the group's version of a file, and `is_busy(name)` whether the follower is about to update it.
    `on_change` gets the name of the file to decide about again, or None for all.
    """

    def __init__(
        self,
        context: DownloadContext,
        group: str,
        command: str,
        current: Callable[[str], t.FileView | None],
        is_busy: Callable[[str], bool],
        on_change: Callable[[str | None], None],
    ) -> None:
        self._context = context
        self._file = context.home.folder / "commands" / hashlib.sha256(group.encode()).hexdigest()[:32]
        self._current = current
        self._is_busy = is_busy
        self._on_change = on_change
        self.command = command
        self._changes = 0  # of the command, that are under way
        self._due: dict[int, Copy] = {}  # by id; those that have not failed
        self._failures: dict[int, _Failure] = {}  # by the id of the copy
        self.running: Copy | None = None
        self._is_slow = False
        self._has_taken_over = False  # no command of an earlier peer runs
        self._earlier = command_process.Run()
        self._task: asyncio.Task[None] | None = None
        self._offered = asyncio.Event()

    # --- for the follower -----------------------------------------------------------------------

    async def set_command(self, command: str) -> None:
        """Begin anew, after a change of the options. Another command ends the one that runs: it may be one that hangs."""
        self._due.clear()
        self._failures.clear()
        if (before := self.command) != command:
            self.command = command
            self._changes += 1
            try:
                await self.stop()
                if before:
                    await asyncio.to_thread(command_process.end, self._file)
            finally:
                self._changes -= 1
                self._on_change(None)

    def start(self) -> None:
        if self.command and self._task is None and not self._changes:
            self._task = self._context.run_in_background(self._keep_running())

    async def stop(self) -> None:
        """A command that runs goes on, because half a deployment is worse than a whole one. The next peer waits for it."""
        task, self._task, self._has_taken_over = self._task, None, False
        await cancel_and_wait(task)

    def offer(self, copy: Copy, *, is_wanted: bool = True) -> bool:
        """Queue the run that a copy in the folder needs. Return whether there is one, other than a retry."""
        job = self._job(copy) if is_wanted else None
        if job is not None and self._failure(job):
            return False
        self._failures.pop(copy.id, None)
        if job is None:
            self._due.pop(copy.id, None)
            return False
        self._due[copy.id] = copy
        self._offered.set()
        return True

    def is_in_use(self, copy: Copy) -> bool:
        """Whether a command may be reading the copy now."""
        return bool(self.command) and (self.running is copy or not self._has_taken_over)

    def may_update(self, copy: Copy) -> bool:
        return not self.is_in_use(copy) and not self.offer(copy)

    def sync_status(self, copy: Copy) -> tuple[t.SYNC_STATUS, str]:
        """Say how far the command is with a copy that has the group's version."""
        if not self.command or copy.command_mark == self._mark(copy):
            return "done", ""
        if (job := self._job(copy)) and (failure := self._failure(job)):
            return "failed", failure.why
        return "fetching", self.why_waiting(copy)

    def why_waiting(self, copy: Copy) -> str:
        if not self._is_slow:
            return ""
        return "the command is still running" if self.running is copy else "waiting for an earlier command"

    def failures(self) -> list[SkippedShare]:
        failures = (each for each in self._failures.values() if self._job(each.job.copy) == each.job)
        return [SkippedShare(name=each.job.copy.name, code="hook-failed", why=each.why) for each in failures]

    # --- what is due ----------------------------------------------------------------------------

    def _version(self, copy: Copy) -> int:
        """A revert or a rename gives the same content a new number, and nothing is downloaded."""
        file, version = self._current(copy.name), copy.version
        if version is None:
            return 0
        return file.version if file and file.manifest_id == version.manifest_id else version.number

    def _mark(self, copy: Copy) -> str:
        content = copy.version and copy.version.manifest_id
        facts = self.command, copy.id, copy.file_id, copy.path, content, copy.selection
        return f"{hashlib.sha256(repr(facts).encode()).hexdigest()[:16]}@{self._version(copy)}"

    def _job(self, copy: Copy) -> _Job | None:
        """Return the run that a copy needs. One that has only a part of a version needs none yet."""
        is_complete = copy.version and not (copy.update or copy.is_mixed or copy.conflicts)
        if not self.command or not is_complete or copy.is_removed or copy.top != copy.name:
            return None
        if copy.id not in self._context.catalog.copies:
            return None
        job = _Job(copy, self._version(copy), self._mark(copy))
        # When the group moves on, the copy is known by the number of its download again, which may be lower.
        content, _, number = copy.command_mark.partition("@")
        return None if job.mark.startswith(f"{content}@") and job.version <= int(number) else job

    def _failure(self, job: _Job) -> _Failure | None:
        failure = self._failures.get(job.copy.id)
        return failure if failure and failure.job == job else None

    def _next(self, *, may_retry: bool) -> _Job | None:
        while self._due:
            copy = self._due.pop(next(iter(self._due)))
            # One that is left out is offered again by the next plan.
            if not self._is_busy(copy.name) and (job := self._job(copy)) and not self._failure(job):
                return job
        now = time.monotonic()
        ripe = [each for each in self._failures.values() if may_retry and each.retry_at <= now]
        for failure in sorted(ripe, key=lambda each: each.retry_at):
            if self._job(copy := failure.job.copy) != failure.job:
                del self._failures[copy.id]
            elif not self._is_busy(copy.name):
                return failure.job
        return None

    # --- running --------------------------------------------------------------------------------

    async def _keep_running(self) -> None:
        self._earlier = await self._wait_for_end()
        self._has_taken_over = True
        self._on_change(None)
        ended_at = 0.0
        # The pause between two retries, however many files have failed.
        pause_seconds = self._context.timings.hook_retry_seconds / 5
        while True:
            self._offered.clear()
            if (job := self._next(may_retry=time.monotonic() - ended_at >= pause_seconds)) is None:
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause_seconds if self._failures else None):
                        await self._offered.wait()
                continue
            self.running = job.copy
            try:
                await self._note(job, await self._run(job))
            finally:
                self.running, ended_at = None, time.monotonic()
            self._on_change(job.copy.name)

    async def _run(self, job: _Job) -> str:
        """Return why the run has failed; "" if it has succeeded."""
        copy = job.copy
        if (self._earlier.mark, self._earlier.exit_code) == (job.mark, 0):
            self._earlier = command_process.Run()
            return ""
        if not await asyncio.to_thread(os.path.lexists, copy.path):
            return "it was deleted before the command ran"
        variables = {
            "TRIMARAN_EVENT_GROUP": copy.group.name,
            "TRIMARAN_EVENT_NAME": copy.name,
            "TRIMARAN_EVENT_VERSION": str(job.version),
            "TRIMARAN_EVENT_PATH": copy.path,
            "TRIMARAN_HOME": str(
                self._context.home.folder
            ),  # so that `trimaran` in the command finds this peer
        }
        starting = asyncio.to_thread(
            command_process.start, self._file, job.mark, self.command, variables, copy.folder
        )
        try:
            process = await finish_even_if_cancelled(starting)
        except OSError as error:
            return f"the command could not start: {error.strerror}"
        threading.Thread(target=process.wait, daemon=True).start()  # only so that it leaves no zombie
        return (await self._wait_for_end()).failure

    async def _wait_for_end(self) -> command_process.Run:
        started_at = time.monotonic()
        try:
            while True:
                run, goes_on = await asyncio.to_thread(command_process.look, self._file)
                if not goes_on:
                    return run
                seconds = time.monotonic() - started_at
                if seconds > self._context.timings.status_report_seconds and not self._is_slow:
                    self._is_slow = True
                    self._on_change(None)
                await asyncio.sleep(min(max(_LOOK_SECONDS, seconds / 10), _LOOK_SECONDS_MAX))
        finally:
            self._is_slow = False

    async def _note(self, job: _Job, why: str) -> None:
        copy, before = job.copy, self._failure(job)
        self._failures.pop(copy.id, None)
        if why:
            log.warning("%s/%s@%d: %s", copy.group.name, copy.name, job.version, why)
            count = before.count + 1 if before else 1
            retry_at = time.monotonic() + backoff_seconds(
                count, self._context.timings.hook_retry_seconds, RETRY_SECONDS_MAX
            )
            self._failures[copy.id] = _Failure(job, why, count, retry_at)
        else:
            log.info("%s/%s@%d: the command succeeded", copy.group.name, copy.name, job.version)
        if copy.command_mark != (mark := "" if why else job.mark):
            copy.command_mark = mark
            await self._context.catalog.save_if_possible(copy)
