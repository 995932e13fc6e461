"""The actions of the page: what its buttons do.

`server.py` calls `Actions.do` with the name and the arguments that a browser has sent. An action is a verb that is marked
for the page, or one of the few here that concern the page itself.

Downloads run in the background, so that they do not end with the tab that began them. The document `start/GROUP/NAME`
says what a download waits for that has no row in `ps` yet, and `problem/GROUP/NAME` why one failed.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct

from cluster.api.tasks import cancel_and_wait
from peer.page.board import Board
from peer.page.clusters import ClusterDocuments
from peer.page.dropped_files import group_folder
from peer.verbs import files
from peer.verbs.errors import user_error
from peer.verbs.host import Host
from peer.verbs.perform import perform
from trimaran.errors import ErrorDocument, NotFoundError, TrimaranError, usage_error
from trimaran.reports import GetChoices, Progress
from trimaran.values import parse_shared_name
from trimaran.verbs.verb import VERBS

# Codes of errors that end a `get`, and that the row of the transfer shows anyway, such as a pause.
_SHOWN_BY_THE_TRANSFER: Final = frozenset({"cancelled", "unfinished", "peer-stopped"})

S = TypeVar("S")


class FileArguments(Struct, frozen=True, forbid_unknown_fields=True):
    shared: str
    only: tuple[str, ...] = ()  # patterns of the wanted files of a folder; without any, all of them


class ClusterArguments(Struct, frozen=True, forbid_unknown_fields=True):
    home: str


class Actions:
    def __init__(self, board: Board, host: Host, other_clusters: ClusterDocuments) -> None:
        self._board = board
        self._host = host
        self._other_clusters = other_clusters
        self._downloads: dict[str, asyncio.Task[None]] = {}  # by GROUP/NAME

    async def stop(self) -> None:
        await cancel_and_wait(*self._downloads.values())

    async def do(self, action: str, arguments: dict[str, Any]) -> Any:
        """Return the result of an action. Raises TrimaranError."""
        match action:
            case "page.get":
                return self._start_download(_converted(arguments, FileArguments))
            case "page.dismiss":
                return self._board.remove(f"problem/{_converted(arguments, FileArguments).shared}")
            case "page.open_cluster":
                return await self._other_clusters.open_page(_converted(arguments, ClusterArguments).home)
            case "downloads.cancel" if download := self._downloads.get(
                _converted(arguments, FileArguments).shared
            ):
                await cancel_and_wait(download)  # it has no row in `ps` before a peer has answered
                with suppress(NotFoundError):
                    await self._perform(action, arguments)
                return None
            case "client.join":
                report = await self._perform(action, arguments)
                await self._other_clusters.read()
                return report
        return await self._perform(action, arguments)

    async def _perform(self, name: str, arguments: dict[str, Any]) -> Any:
        if name not in VERBS or not VERBS[name].is_for_page:
            raise usage_error(
                f"The page cannot {name!r}. Nothing was done.",
                "Reload the page: this peer has another version.",
                code="no-such-action",
            )
        return await perform(self._host, name, arguments, lambda callback, value: None)

    def _start_download(self, file: FileArguments) -> None:
        if file.shared not in self._downloads:
            task = asyncio.create_task(self._download(*parse_shared_name(file.shared), file.only))
            self._downloads[file.shared] = task
            task.add_done_callback(lambda _: self._downloads.pop(file.shared))

    async def _download(self, group: str, name: str, only: tuple[str, ...]) -> None:
        """Download a file to where this peer has a previous version of it, else into the folder of its group."""
        problem, start = f"problem/{group}/{name}", f"start/{group}/{name}"
        self._board.remove(problem)

        def put_start(progress: Progress) -> None:
            self._board.put(start, {"state": progress.state, "reason": progress.message})

        try:
            rows = [row for row in await files.ps(self._host) if (row.group, row.name) == (group, name)]
            paths = [Path(row.path) for row in rows if Path(row.path).name == name and not row.is_removed]
            to = paths[-1].parent if paths else await asyncio.to_thread(group_folder, group)
            # With `replace`, what the user has edited is kept beside it.
            await files.get(self._host, group, name, to, GetChoices(only=only, replace=True), put_start)
        except (TrimaranError, OSError) as error:
            shown = user_error(error, self._host.home.folder)
            if shown.code not in _SHOWN_BY_THE_TRANSFER:
                self._board.put(problem, ErrorDocument.of(shown))
        finally:
            self._board.remove(start)


def _converted(arguments: Any, kind: type[S]) -> S:
    try:
        return msgspec.convert(arguments, kind)
    except msgspec.ValidationError as error:
        raise usage_error(
            f"The page sent wrong arguments: {error}. Nothing was done.", "Reload the page."
        ) from error
