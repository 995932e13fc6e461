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


class CopyArguments(Struct, frozen=True, forbid_unknown_fields=True):
    group: str
    name: str
    path: str  # of the copy that `save_copy` has made
    replace: bool


class ClusterArguments(Struct, frozen=True, forbid_unknown_fields=True):
    home: str


class Actions:
    def __init__(self, board: Board, host: Host, other_clusters: ClusterDocuments) -> None:
        self._board = board
        self._host = host
        self._other_clusters = other_clusters
        self.copies: set[str] = set()  # of dropped files that are not shared yet
        self._downloads: dict[str, asyncio.Task[None]] = {}  # by GROUP/NAME

    async def stop(self) -> None:
        await cancel_and_wait(*self._downloads.values())

    async def do(self, action: str, arguments: dict[str, Any]) -> Any:
        """Return the result of an action. Raises TrimaranError."""
        match action:
            case "page.get":
                return self._start_download(_converted(arguments, FileArguments))
            case "page.share_copy":
                return await self._share_copy(_converted(arguments, CopyArguments))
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
        if name in ("client.follow", "client.unfollow"):
            await self._refuse_command_and_mirror(arguments)
        return await perform(self._host, name, arguments, lambda callback, value: None)

    async def _refuse_command_and_mirror(self, arguments: dict[str, Any]) -> None:
        """The page cannot set them. So it does not take them away either: it could not put them back. Raises TrimaranError."""
        groups = [each.group for each in await files.followed(self._host) if each.command or each.mirror]
        if "command" in arguments or "mirror" in arguments or arguments.get("group") in groups:
            raise usage_error(
                "The page cannot begin, change or stop a follow that runs a command or is a mirror. Nothing was done.",
                "Do it in a terminal.",
            )

    async def _share_copy(self, dropped: CopyArguments) -> None:
        """Share the copy of a dropped file. A new version takes the place of the old one in the group's folder, and a
        copy that is refused is deleted."""
        host, group, path = self._host, dropped.group, Path(dropped.path)
        if dropped.path not in self.copies:
            raise usage_error("That is no dropped file. Nothing was done.", "Drop it again.")
        self.copies.remove(dropped.path)
        arguments = {"path": dropped.path, "group": group, "name": dropped.name, "replace": dropped.replace}
        try:
            shared = await self._perform("client.share", arguments)
        except TrimaranError as error:
            if error.outcome == "definite":
                await asyncio.to_thread(path.unlink, missing_ok=True)
            raise
        if shared.is_waiting:
            return
        old_path = str(path.resolve().with_name(shared.name))
        if path.name != shared.name and any(
            (row.group, row.path) == (group, old_path) for row in await files.ps(host)
        ):
            await files.get(
                host,
                group,
                f"{shared.name}@@{shared.version}",
                path.parent,
                GetChoices(replace=True),
                lambda _: None,
            )
            await files.delete_source(host, group, shared.name, path)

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
            rows = [row for row in rows if row.manifest_id]  # a share that waits is no earlier copy
            paths = [Path(row.path) for row in rows if Path(row.path).name == name and not row.is_removed]
            to = paths[-1].parent if paths else await asyncio.to_thread(group_folder, group)
            # Only an earlier copy is replaced. What the user has edited in it goes to the trash.
            await files.get(
                self._host, group, name, to, GetChoices(only=only, replace=bool(paths)), put_start
            )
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
