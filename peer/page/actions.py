"""The actions of the page: what its buttons do.

`server.py` calls `Actions.do` with the name and the arguments that a browser has sent. An action is a verb that is marked
for the page, or one of the few here that concern the page itself.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from msgspec import Struct

from cluster.api.invite_links import LinkError, parse_link
from peer.page import browsing
from peer.page.board import Board
from peer.page.clusters import ClusterDocuments
from peer.page.downloads import Agree, Downloads, Get
from peer.page.local_files import LocalFiles
from peer.page.previews import Previews
from peer.page.write_locations import check_directory, check_share_path
from peer.verbs import conflicts, own_copies, sync
from peer.verbs.errors import user_error
from peer.verbs.host import Host
from peer.verbs.perform import perform
from peer.verbs.saved_copies import DOWNLOADS_FOLDER
from trimaran.errors import TrimaranError, usage_error
from trimaran.hints import command_line
from trimaran.values import parse_shared_name, split_version
from trimaran.verbs.verb import VERBS

S = TypeVar("S")
# A stolen browser token must not be able to weaken revocation or redundancy.
_WEB_UI_GROUP_SETTINGS = frozenset({"editors", "public_links"})


class FileArguments(Struct, frozen=True, forbid_unknown_fields=True):
    shared: str


class CopyArguments(Struct, frozen=True, forbid_unknown_fields=True):
    group: str
    name: str
    path: str  # of the copy that `save_copy` has made
    replace: bool


class LinkArguments(Struct, frozen=True, forbid_unknown_fields=True):
    shared: str
    valid_seconds: int


class ShareArguments(Struct, frozen=True, forbid_unknown_fields=True):
    group: str
    path: str


class AddressArguments(Struct, frozen=True, forbid_unknown_fields=True):
    address: str


class ClusterArguments(Struct, frozen=True, forbid_unknown_fields=True):
    home: str


class Actions:
    def __init__(
        self, board: Board, host: Host, other_clusters: ClusterDocuments, previews: Previews
    ) -> None:
        self._host = host
        self._other_clusters = other_clusters
        self._previews = previews
        self._local = LocalFiles(host)
        self.copies: set[str] = set()  # of dropped files that are not shared yet
        self._downloads = Downloads(board, host)

    async def stop(self) -> None:
        await self._downloads.stop()

    async def do(self, action: str, arguments: dict[str, Any], token: str) -> Any:
        """Return the result of an action that the browser with this token has asked for. Raises TrimaranError."""
        if (local := self._local.actions.get(action)) is not None:
            kind, work = local
            try:
                return await work(_converted(arguments, kind))
            except OSError as error:
                raise user_error(error, self._host.home.folder) from None
        match action:
            case "page.get":
                return await self._downloads.start(_converted(arguments, Get))
            case "page.agree":
                return await self._downloads.agree(_converted(arguments, Agree))
            case "page.browse":
                return await browsing.list_shared(self._host, _converted(arguments, browsing.BrowseArguments))
            case "client.diff":
                return await browsing.diff(self._host, _converted(arguments, browsing.DiffArguments))
            case "files.stat":
                return await browsing.stat(self._host, _converted(arguments, FileArguments).shared)
            case "page.list_local":
                return await asyncio.to_thread(
                    browsing.list_local, _converted(arguments, browsing.LocalArguments)
                )
            case "page.name_for":
                chosen = _converted(arguments, ShareArguments)
                return await own_copies.name_for(self._host, chosen.group, Path(chosen.path))
            case "page.share_copy":
                return await self._share_copy(_converted(arguments, CopyArguments))
            case "page.guest_link":  # the verb can also write files, which the page must not
                link = msgspec.structs.asdict(_converted(arguments, LinkArguments))
                return await perform(self._host, "links.create", link, lambda callback, value: None)
            case "page.dismiss":
                return self._downloads.dismiss(_converted(arguments, FileArguments).shared)
            case "page.open_cluster":
                return await self._other_clusters.open_page(_converted(arguments, ClusterArguments).home)
            case "page.preview":
                return await self._previews.grant(_converted(arguments, FileArguments).shared, token)
            case "page.preview_problem":
                return self._previews.problem(_converted(arguments, AddressArguments).address)
            case "page.get_instead":
                get = _converted(arguments, Get)
                return await self._downloads.start(get, await self._local.folder_to_replace_in(get.shared))
            case "transfers.cancel":
                return await self._downloads.cancel(_converted(arguments, FileArguments).shared)
            case "client.join":
                _reject_tracker_link(_converted(arguments.get("link"), str))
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
        if name in ("sync.add", "sync.remove"):
            await self._refuse_command_and_mirror(arguments)
        if name == "groups.config":
            changes = _converted(arguments.get("changes") or {}, dict[str, Any])
            if changes.keys() - _WEB_UI_GROUP_SETTINGS:
                raise usage_error(
                    "The web UI cannot change this setting. Nothing was done.", "Use a terminal."
                )
        arguments = await self._check_destination(name, arguments)
        return await perform(self._host, name, arguments, lambda callback, value: None)

    async def _check_destination(self, name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        """Check where a verb will write, and return its arguments with that path resolved. Raises TrimaranError."""
        match name:
            case "sync.add":
                if arguments.get("path") is not None:
                    directory = _converted(arguments["path"], str)
                else:
                    group = _converted(arguments.get("shared"), str)
                    followed = await conflicts.followed(self._host, group)
                    directory = followed.folder if followed else f"~/{DOWNLOADS_FOLDER}/{group}"
                return arguments | {"path": str(await check_directory(directory))}
            case "replicas.add" if arguments.get("folder") is not None:
                return arguments | {
                    "folder": str(await check_directory(_converted(arguments["folder"], str)))
                }
            case "client.restore":  # A revert also updates the watched working copies.
                group, typed = parse_shared_name(_converted(arguments.get("shared"), str))
                share_name, _ = split_version(typed)
                for copy in (await self._host.engine()).catalog.find(group, share_name):
                    if copy.is_watched:
                        await check_share_path(Path(copy.path))
        return arguments

    async def _refuse_command_and_mirror(self, arguments: dict[str, Any]) -> None:
        """The page cannot set them. So it does not take them away either: it could not put them back. Raises TrimaranError."""
        groups = [
            each.group
            for each in await sync.list_folders(self._host)
            if each.command or each.mode == "mirror"
        ]
        if "command" in arguments or "mode" in arguments or arguments.get("shared") in groups:
            raise usage_error(
                "The page cannot begin, change or stop a follow that runs a command or is a mirror. Nothing was done.",
                "Do it in a terminal.",
            )

    async def _share_copy(self, dropped: CopyArguments) -> None:
        """Share the copy of a dropped file. One that is refused is deleted, because the user still has the file."""
        if dropped.path not in self.copies:
            raise usage_error("That is no dropped file. Nothing was done.", "Drop it again.")
        self.copies.remove(dropped.path)
        arguments = msgspec.structs.asdict(dropped)
        try:
            await perform(self._host, "client.share_copy", arguments, lambda callback, value: None)
        except TrimaranError as error:
            if error.outcome == "definite":
                await asyncio.to_thread(Path(dropped.path).unlink, missing_ok=True)
            raise


def _reject_tracker_link(link: str) -> None:
    with suppress(LinkError):  # `join` reports it.
        if parse_link(link).type == "tracker":
            raise usage_error(
                "This link adds a tracker, which the web UI cannot do.",
                f"Type in a terminal: {command_line('join')}",
            )


def _converted(arguments: Any, kind: type[S]) -> S:
    try:
        return msgspec.convert(arguments, kind)
    except msgspec.ValidationError as error:
        raise usage_error(
            f"The page sent wrong arguments: {error}. Nothing was done.", "Reload the page."
        ) from error
