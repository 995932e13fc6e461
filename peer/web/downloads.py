"""A queue for the downloads that are started from the web UI.

The downloads run as tasks of the daemon, so they continue after the tab is closed. A working copy can have
only one download at a time, and a new download would replace the running one. Each share therefore has a
FIFO queue, in which every job adds files to the working copy.

The queue reports to the browser through these documents:

    start/GROUP/NAME     The state of the running job, which may not be in the transfer list yet.
    problem/GROUP/NAME   An error. With `consent` it is a confirmation prompt, and with `is_notice` it
                         lists the local changes that were moved to the trash. While a prompt is open,
                         later problems wait behind it.
    gets/GROUP/NAME      The number of finished jobs. A small download can start and finish between two
                         polls of the transfer list.

A download that would overwrite a user's file, or create a path that other programs execute (such as `.git`), raises
`ConsentError`. Its `consent` value identifies the prompt, and the job is repeated with that value once the user
agrees.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from peer.errors import ConsentError
from peer.rpc.errors import user_error
from peer.rpc.host import Host
from peer.rpc.shares import conflicts, files, working_copies
from peer.rpc.shares.spooling import group_folder
from peer.web.documents import DocumentStore
from peer.web.write_locations import check_share_path
from trimaran.errors import ConflictError, ErrorDocument, NotFoundError, TrimaranError
from trimaran.formatting import format_names
from trimaran.reports import DownloadResult, Progress
from trimaran.tasks import cancel_and_wait
from trimaran.values import parse_shared_name

WAITING_MAX: Final = 100  # Jobs per share, including the running one.
POLL_SECONDS: Final = 0.5  # How often a job checks whether an earlier download has finished.
# The transfer list already shows these errors, for example as "paused".
_SHOWN_BY_THE_TRANSFER: Final = frozenset({"cancelled", "unfinished", "peer-stopped"})


class _Job(Struct, frozen=True):
    only: tuple[str, ...] = ()
    synced_folder: Path | None = None  # The synced folder to download into, if any.
    consent: str = ""


class _Problem(Struct, frozen=True):
    job: _Job
    document: dict[str, object]

    @property
    def is_prompt(self) -> bool:
        return "consent" in self.document


class DownloadQueues:
    """The download queues of all shares. Use it only on the event loop."""

    def __init__(self, store: DocumentStore, host: Host) -> None:
        self._store = store
        self._host = host
        # These three are keyed by GROUP/NAME. A share has a task exactly as long as it has a queue.
        self._queues: dict[str, list[_Job]] = {}  # The first job is the running one.
        self._problems: dict[str, list[_Problem]] = {}  # The first problem is the displayed one.
        self._tasks: dict[str, asyncio.Task[None]] = {}

    async def stop(self) -> None:
        await cancel_and_wait(*self._tasks.values())

    async def start(self, shared: str, only: tuple[str, ...] = ()) -> None:
        """Queue a download of `GROUP/NAME`, and return without waiting for it. Raises TrimaranError.

        The patterns in `only` select files of a folder. The destination is an existing working copy, or else the
        group's default folder. The job asks for confirmation before it replaces a user's file or writes an
        unsafe path.
        """
        await self._enqueue(*parse_shared_name(shared), _Job(only))

    async def start_in_synced_folder(self, shared: str) -> None:
        """Like `start`, for a share that its group folder has blocked until the user confirms it.

        Raises NotFoundError if the share is not blocked in that way.
        """
        group, name = parse_shared_name(shared)
        report = await conflicts.group_folder(self._host, group)
        if report is not None and not report.is_deployment:
            codes = {share.code for share in report.skipped if share.name == name}
            codes |= {
                issue.code for issue in report.ignored if issue.path.startswith(f"{report.folder}/{name}/")
            }
            if codes & {"pinned", "unsafe-path", "target-exists"}:
                return await self._enqueue(group, name, _Job(synced_folder=Path(report.folder)))
        raise NotFoundError(f"{name} has no conflict. Nothing was changed.", code="no-conflict")

    async def agree(self, shared: str, consent: str) -> None:
        """Queue the job that asked for confirmation again. `consent` identifies the prompt that the user saw.

        Raises TrimaranError.
        """
        problems = self._problems.get(shared)
        if not problems or not problems[0].is_prompt:
            raise NotFoundError(
                "This prompt has expired. Nothing was changed.", code="no-question", hint="Download it again."
            )
        self._set_problems(shared, problems[1:])
        await self._enqueue(*parse_shared_name(shared), replace(problems[0].job, consent=consent))

    async def dismiss(self, shared: str) -> None:
        """Remove the displayed error or prompt of a share, and display the next one."""
        self._set_problems(shared, self._problems.get(shared, [])[1:])

    def _set_problems(self, shared: str, problems: list[_Problem]) -> None:
        if problems:
            self._problems[shared] = problems
            self._store.put(f"problem/{shared}", problems[0].document)
        else:
            self._problems.pop(shared, None)
            self._store.remove(f"problem/{shared}")

    def _other_prompts(self, shared: str, job: _Job) -> list[_Problem]:
        """Return the unanswered prompts of a share, except any that is about the same files as `job`."""
        problems = self._problems.get(shared, [])
        return [problem for problem in problems if problem.is_prompt and problem.job.only != job.only]

    def _add_problem(self, shared: str, job: _Job, document: dict[str, object]) -> None:
        """Replace the share's error or notice, but keep the prompts that the user has yet to answer."""
        self._set_problems(shared, [*self._other_prompts(shared, job), _Problem(job, document)])

    async def _enqueue(self, group: str, name: str, job: _Job) -> None:
        await working_copies.resume_paused(self._host, group, name)
        shared = f"{group}/{name}"
        queue = self._queues.setdefault(shared, [])
        if len(queue) >= WAITING_MAX:
            raise ConflictError(
                f"{len(queue)} downloads of {name} are already queued. This one was not added.",
                code="too-many-downloads",
                hint="Wait for them to finish, or select several files at once.",
            )
        if job not in queue:
            queue.append(job)
        if shared not in self._tasks:
            self._set_problems(shared, self._other_prompts(shared, job))
            self._tasks[shared] = asyncio.create_task(self._drain_queue(group, name))

    async def cancel(self, shared: str) -> None:
        """Cancel the running and queued downloads of a share. Raises TrimaranError."""
        if (task := self._tasks.get(shared)) is None:
            await files.cancel(self._host, shared)
            return
        await cancel_and_wait(task)
        if self._tasks.get(shared) is task:  # A task that never started has not run its cleanup.
            del self._tasks[shared], self._queues[shared]
        with suppress(NotFoundError):  # The transfer is not listed until a peer has responded.
            await files.cancel(self._host, shared)

    async def _drain_queue(self, group: str, name: str) -> None:
        shared = f"{group}/{name}"
        queue = self._queues[shared]
        try:
            while queue:
                try:
                    self._publish_trashed(shared, queue[0], await self._get(group, name, queue[0]))
                except (TrimaranError, OSError) as error:
                    self._publish_error(shared, queue[0], user_error(error, self._host.home.folder))
                del queue[0]
                self._store.put(f"gets/{shared}", (self._store[f"gets/{shared}"] or 0) + 1)
        finally:
            del self._tasks[shared], self._queues[shared]
            self._store.remove(f"start/{shared}")

    async def _get(self, group: str, name: str, job: _Job) -> DownloadResult:
        def publish_progress(progress: Progress) -> None:
            self._store.put(f"start/{group}/{name}", {"state": progress.state, "reason": progress.message})

        # A paused download can last for days, and no event signals its end.
        while await working_copies.selects_other_files(self._host, group, name, job.only):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        to = job.synced_folder or await working_copies.existing_copy_path(self._host, group, name)
        if to is None:
            to = await asyncio.to_thread(group_folder, self._host.options.home_folder, group)
        await check_share_path((await self._host.engine()).sync.gets.target(group, name, to))
        report = await files.get_with_consent(
            self._host, group, name, to, job.only, job.consent, publish_progress
        )
        if job.synced_folder:
            await conflicts.retry_share(self._host, group, name)
        return report

    def _publish_error(self, shared: str, job: _Job, error: TrimaranError) -> None:
        if error.code in _SHOWN_BY_THE_TRANSFER:
            return
        problem = msgspec.to_builtins(ErrorDocument.from_error(error))
        if isinstance(error, ConsentError):
            problem["consent"] = error.consent
        elif error.code == "target-exists":  # This job joined a download from the command line, which failed.
            problem["hint"] = "Download it again."
        self._add_problem(shared, job, problem)

    def _publish_trashed(self, shared: str, job: _Job, report: DownloadResult) -> None:
        if report.trashed_changes:
            message = f"Moved your version of {format_names(report.trashed_changes)} to the trash."
            self._add_problem(shared, job, {"message": message, "is_notice": True})
