"""The downloads that begin on the page. They run in the background, so that they do not end with the tab.

    start/GROUP/NAME     what a download waits for, while its row in `ps` may not say it
    problem/GROUP/NAME   why one has failed; with `consent`, what it asks; or, with `is_notice`, what it has replaced
    gets/GROUP/NAME      how many have ended, because a small one may come and go between two looks at `ps`

A copy has one download at a time, and a new one would take its place. So the gets of one share wait in a line, and each
adds to what is here.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster.api.tasks import cancel_and_wait
from peer.errors import ConsentError
from peer.page.board import Board
from peer.page.write_locations import check_share_path
from peer.verbs import conflicts, files, own_copies
from peer.verbs.errors import user_error
from peer.verbs.host import Host
from peer.verbs.saved_copies import group_folder
from trimaran.errors import ConflictError, ErrorDocument, NotFoundError, TrimaranError
from trimaran.formatting import format_names
from trimaran.reports import GetReport, Progress
from trimaran.values import parse_shared_name

WAITING_MAX: Final = 100  # gets of one share
LOOK_SECONDS: Final = 0.5  # between two looks at a download that comes first
# Codes of errors that end a `get`, and that the row of the transfer shows anyway, such as a pause.
_SHOWN_BY_THE_TRANSFER: Final = frozenset({"cancelled", "unfinished", "peer-stopped"})


class Get(Struct, frozen=True, forbid_unknown_fields=True):
    shared: str
    only: tuple[str, ...] = ()  # patterns of the wanted files of a folder; without any, all of them


class Agree(Struct, frozen=True, forbid_unknown_fields=True):
    shared: str
    consent: str  # of the question that was shown


class _Job(Struct, frozen=True):
    only: tuple[str, ...]
    followed: Path | None
    consent: str = ""


class Downloads:
    def __init__(self, board: Board, host: Host) -> None:
        self._board = board
        self._host = host
        self._lines: dict[str, list[_Job]] = {}  # by GROUP/NAME; the first one runs
        self._asked: dict[str, _Job] = {}  # by GROUP/NAME: the one whose question is shown
        self._tasks: dict[str, asyncio.Task[None]] = {}

    async def stop(self) -> None:
        await cancel_and_wait(*self._tasks.values())

    async def start(self, get: Get, followed: Path | None = None) -> None:
        """Download to where this peer has an earlier copy, else into the group's folder. Raises TrimaranError.

        With a `followed` folder, download there. It asks before it replaces a file of the user, or brings an obeyed name.
        """
        await self._add(*parse_shared_name(get.shared), _Job(get.only, followed))

    async def agree(self, answer: Agree) -> None:
        """Begin the download again that has asked. Raises TrimaranError."""
        if (job := self._asked.pop(answer.shared, None)) is None:
            raise NotFoundError(
                "This question has ended. Nothing was changed.", code="no-question", hint="Get it again."
            )
        self._board.remove(f"problem/{answer.shared}")
        await self._add(*parse_shared_name(answer.shared), replace(job, consent=answer.consent))

    def dismiss(self, shared: str) -> None:
        self._board.remove(f"problem/{shared}")
        self._asked.pop(shared, None)

    async def _add(self, group: str, name: str, job: _Job) -> None:
        await own_copies.resume_paused(self._host, group, name)
        shared = f"{group}/{name}"
        line = self._lines.setdefault(shared, [])
        if len(line) >= WAITING_MAX:
            raise ConflictError(
                f"{len(line)} downloads of {name} wait already. This one was not added.",
                code="too-many-downloads",
                hint="Wait for them, or choose many files at once.",
            )
        if job not in line:
            line.append(job)
        if shared not in self._tasks:
            self.dismiss(shared)
            self._tasks[shared] = asyncio.create_task(self._work_off(group, name))

    async def cancel(self, shared: str) -> None:
        """End the download of a share, and those that wait for it. Raises TrimaranError."""
        if (task := self._tasks.get(shared)) is None:
            await files.cancel(self._host, shared)
            return
        await cancel_and_wait(task)
        if self._tasks.get(shared) is task:  # it had not begun
            del self._tasks[shared], self._lines[shared]
        with suppress(NotFoundError):  # it has no row in `ps` before a peer has answered
            await files.cancel(self._host, shared)

    async def _work_off(self, group: str, name: str) -> None:
        shared = f"{group}/{name}"
        line = self._lines[shared]
        try:
            while line:
                try:
                    self._tell_of_changes(shared, await self._get(group, name, line[0]))
                except (TrimaranError, OSError) as error:
                    self._tell_of_error(shared, line[0], user_error(error, self._host.home.folder))
                del line[0]
                self._board.put(f"gets/{shared}", (self._board[f"gets/{shared}"] or 0) + 1)
        finally:
            del self._tasks[shared], self._lines[shared]
            self._board.remove(f"start/{shared}")

    async def _get(self, group: str, name: str, job: _Job) -> GetReport:
        def put_start(progress: Progress) -> None:
            self._board.put(f"start/{group}/{name}", {"state": progress.state, "reason": progress.message})

        # A paused download may last for days, and has no event for its end.
        while await own_copies.gets_others(self._host, group, name, job.only):  # noqa: ASYNC110
            await asyncio.sleep(LOOK_SECONDS)
        known = job.followed or await own_copies.earlier_copy(self._host, group, name)
        to = await asyncio.to_thread(group_folder, group) if known is None else known
        await check_share_path((await self._host.engine()).downloads.target(group, name, to))
        report = await files.get_asking(self._host, group, name, to, job.only, job.consent, put_start)
        if job.followed:
            await conflicts.look_again(self._host, group, name)
        return report

    def _tell_of_error(self, shared: str, job: _Job, error: TrimaranError) -> None:
        if error.code in _SHOWN_BY_THE_TRANSFER:
            return
        problem = msgspec.to_builtins(ErrorDocument.of(error))
        if isinstance(error, ConsentError):
            problem["consent"], self._asked[shared] = error.consent, job
        elif error.code == "target-exists":  # of a `get` in a terminal, which this one has joined
            problem["hint"] = "Get it again."
        self._board.put(f"problem/{shared}", problem)

    def _tell_of_changes(self, shared: str, report: GetReport) -> None:
        if report.trashed_changes:
            message = f"What you had as {format_names(report.trashed_changes)} is in the trash now."
            self._board.put(f"problem/{shared}", {"message": message, "is_notice": True})
