"""The actions of the page: what its buttons do.

`server.py` calls `Actions.do` with the name and the arguments that a browser has sent. Most actions are verbs of
`PeerSession`, called like the verbs of a command in another process. Changes of groups go to the trackers, as those of
`trimaran group` do. Downloads run in the background, so that they do not end with the tab that began them. The document
`start/GROUP/NAME` says what a download waits for that has no row in `ps` yet, and `problem/GROUP/NAME` why one failed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar

import msgspec
from msgspec import Struct

from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from peer.api import Exit, OnProgress, PeerSession, Progress, TrimaranError
from peer.errors import translate_tracker_error
from peer.home.account import Account
from peer.home.invitations import enter_by_link, make_link
from peer.page.board import Board
from peer.page.dropped_files import group_folder

# The verbs of `PeerSession` that the page may call. It cannot sign in or out, or read a password.
SESSION_VERBS: Final = frozenset(
    {"pause", "resume", "share", "unshare", "limits", "list_folder", "follow", "unfollow"}
)
# Codes of errors that end a `get`, and that the row of the transfer shows anyway, such as a pause.
_SHOWN_BY_THE_TRANSFER: Final = frozenset({"cancelled", "unfinished", "peer-stopped"})

S = TypeVar("S")

# Performs a verb of `PeerSession` whose arguments come from outside of this process.
Perform = Callable[[str, dict[str, Any], OnProgress], Awaitable[Any]]


class PageSession(PeerSession, Protocol):
    """The session that the page belongs to. `LocalSession` implements it."""

    async def account(self) -> Account: ...


class GroupArguments(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The arguments of the actions that change a group. `user` is another user, where the action needs one."""

    group: str
    user: str = ""


class LinkArguments(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    link: str


class FileArguments(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    group: str
    name: str


class DownloadArguments(FileArguments, frozen=True, kw_only=True, forbid_unknown_fields=True):
    only: tuple[str, ...] = ()  # patterns of the wanted files of a folder; without any, all of them


GroupChange = Callable[[TrackerClient, GroupArguments, str], Awaitable[t.Done]]

# Each takes the client, the arguments and an idempotency key.
_GROUP_CHANGES: Final[Mapping[str, GroupChange]] = {
    "create": lambda trackers, at, key: trackers.create_group(at.group, key=key),
    "join": lambda trackers, at, key: trackers.request_join(at.group, key=key),
    "accept": lambda trackers, at, key: trackers.put_member(at.group, at.user, "accept", key=key),
    "reject": lambda trackers, at, key: trackers.delete_join_request(at.group, at.user, key=key),
    "kick": lambda trackers, at, key: trackers.remove_member(at.group, at.user, key=key),
}


class Actions:
    def __init__(self, board: Board, session: PageSession, perform: Perform) -> None:
        self._board = board
        self._session = session
        self._perform = perform
        self._downloads: dict[tuple[str, str], asyncio.Task[None]] = {}

    async def stop(self) -> None:
        downloads = list(self._downloads.values())
        for download in downloads:
            download.cancel()
        await asyncio.gather(*downloads, return_exceptions=True)

    async def do(self, action: str, arguments: dict[str, Any]) -> Any:
        """Return the result of an action, as data for JSON. Raises TrimaranError."""
        if action in SESSION_VERBS:
            return msgspec.to_builtins(await self._perform(action, arguments, _ignore_progress))
        if action in _GROUP_CHANGES:
            return await self._change_group(action, _converted(arguments, GroupArguments))
        match action:
            case "get":
                self._start_download(_converted(arguments, DownloadArguments))
            case "cancel":
                await self._cancel(_converted(arguments, FileArguments))
            case "dismiss":
                file = _converted(arguments, FileArguments)
                self._board.remove(f"problem/{file.group}/{file.name}")
            case "invite":
                return await self._invite(_converted(arguments, GroupArguments))
            case "enter":
                return await self._enter(_converted(arguments, LinkArguments))
            case "peers":
                return await self._peers(_converted(arguments, FileArguments))
            case _:
                raise TrimaranError(
                    f"The page cannot {action!r}. Nothing was done.",
                    exit_code=Exit.USAGE,
                    code="no-such-action",
                    hint="Reload the page: this peer has another version.",
                )
        return None

    # --- groups ---------------------------------------------------------------------------------

    async def _change_group(self, action: str, arguments: GroupArguments) -> Any:
        account = await self._session.account()
        change = _GROUP_CHANGES[action]
        intent = (action, arguments.group, *([arguments.user] if arguments.user else []))
        try:
            done = await account.write(intent, lambda key: change(account.trackers, arguments, key))
        except TrackerError as error:
            raise translate_tracker_error(error) from error
        return {"revision": done.revision}

    async def _invite(self, at: GroupArguments) -> Any:
        """Make a link to a group, for one person and a week."""
        try:
            made = await make_link(await self._session.account(), at.group)
        except TrackerError as error:
            raise translate_tracker_error(error) from error
        return {"link": str(made.link), "expires_at": made.expires_at, "makes_accounts": made.makes_accounts}

    async def _enter(self, at: LinkArguments) -> Any:
        try:
            group, asked = await enter_by_link(await self._session.account(), at.link)
        except TrackerError as error:
            raise translate_tracker_error(error) from error
        return {"group": group, "asked": asked}

    async def _peers(self, file: FileArguments) -> Any:
        account = await self._session.account()
        try:
            answer = await account.trackers.show_swarm(file.group, file.name)
        except TrackerError as error:
            raise translate_tracker_error(error) from error
        return [
            {"user": peer.user, "pieces": peer.pieces, "complete": peer.complete, "peer_id": peer.peer_id}
            for peer in answer.peers
        ]

    # --- files ----------------------------------------------------------------------------------

    def _start_download(self, file: DownloadArguments) -> None:
        key = file.group, file.name
        if key not in self._downloads:
            self._downloads[key] = asyncio.create_task(self._download(file))
            self._downloads[key].add_done_callback(lambda _: self._downloads.pop(key))

    async def _download(self, file: DownloadArguments) -> None:
        """Download a file to where this peer has a previous version of it, else into the folder of its group."""
        problem, start = f"problem/{file.group}/{file.name}", f"start/{file.group}/{file.name}"
        self._board.remove(problem)

        def put_start(progress: Progress) -> None:
            self._board.put(start, {"state": progress.state, "reason": progress.message})

        try:
            rows = [
                row for row in await self._session.ps() if (row.group, row.name) == (file.group, file.name)
            ]
            paths = [
                Path(row.path) for row in rows if Path(row.path).name == file.name and not row.is_removed
            ]
            await self._session.get(
                file.group,
                file.name,
                paths[-1].parent if paths else await asyncio.to_thread(group_folder, file.group),
                down_bytes_per_second=0,
                checksum=False,
                replace=True,  # what the user has edited is kept beside it
                only=file.only,
                on_progress=put_start,
            )
        except TrimaranError as error:
            if error.code not in _SHOWN_BY_THE_TRANSFER:
                self._board.put(problem, described(error))
        finally:
            self._board.remove(start)

    async def _cancel(self, file: FileArguments) -> None:
        """Cancel a download, even one that has no row in `ps` yet because no peer has answered."""
        download = self._downloads.get((file.group, file.name))
        if download is not None:
            download.cancel()
            await asyncio.gather(download, return_exceptions=True)
        try:
            await self._session.cancel(file.group, file.name)
        except TrimaranError as error:
            if download is None or error.code != "not-downloading":
                raise


def described(error: TrimaranError) -> dict[str, Any]:
    """Return an error as data for JSON, with the fields that the errors of commands have."""
    return {
        "code": error.code,
        "message": error.message,
        "outcome": error.outcome,
        "hint": error.hint,
        "details": error.details,
    }


def _converted(arguments: Any, kind: type[S]) -> S:
    """Raises TrimaranError."""
    try:
        return msgspec.convert(arguments, kind)
    except msgspec.ValidationError as error:
        raise TrimaranError(
            f"The page sent something that this peer does not understand: {error}. Nothing was done.",
            exit_code=Exit.USAGE,
            code="usage",
            hint="Reload the page.",
        ) from error


def _ignore_progress(_progress: Progress) -> None:
    """The documents of transfers show the progress."""
