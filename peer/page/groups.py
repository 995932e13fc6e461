"""The documents of the page that come from the trackers: the groups of the user, their files, and the trackers.

    group/GROUP       name, owner, role, `requested`, `members`, and for admins the `requests` to join
    file/GROUP/NAME   a file of a group, as the trackers' API describes it
    trackers          the nodes, and whether changes are possible; with `error` while none answers
    account           the signed-in user

`server.py` runs `keep_reading` while a tab is open. It follows the trackers' event stream. An event only says which
group or file has changed; that one is then read again, so the page shows what the API answers.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import Any, Final

import msgspec

from cluster.api import types as t
from cluster.api.network.backoff import backoff_seconds
from cluster.client.client import TrackerClient
from cluster.client.errors import ApiProblem, HistoryGone, TrackerError
from cluster.client.watch_stream import Heartbeat
from peer.api import TrimaranError
from peer.errors import translate_tracker_error
from peer.home.account import Account
from peer.page.board import Board

STATUS_SECONDS: Final = 5.0  # between two looks at the trackers
STATUS_SECONDS_MAX: Final = 2.0  # for an answer
RETRY_SECONDS: Final = 0.5
RETRY_SECONDS_MAX: Final = 5.0
# An event is shown after the first pause, and so are others that come with it. The second pause limits the requests
# while many peers download the same file.
COLLECT_SECONDS: Final = 0.1
READ_SECONDS: Final = 1.0
# So many changed files of a group are read one by one; of more, the whole group is read.
FILES_READ_MAX: Final = 16


class GroupDocuments:
    def __init__(self, board: Board, account: Callable[[], Awaitable[Account]]) -> None:
        self._board = board
        self._account = account
        self._all_changed = True
        self._changed_groups: set[str] = set()
        self._changed_files: set[tuple[str, str]] = set()
        self._has_changes = asyncio.Event()

    async def keep_reading(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for work in (self._follow, self._read_changes, self._read_status):
                tasks.create_task(self._repeat(work))

    async def _repeat(self, work: Callable[[Account], Awaitable[None]]) -> None:
        """Do some work again and again. Wait longer after each failure in a row."""
        failures = 0
        while True:
            try:
                await work(await self._account())
                failures = 0
            except HistoryGone:
                continue
            except (TrackerError, TrimaranError) as error:
                if isinstance(error, ApiProblem) and error.status == 401:
                    self._put_error("account", translate_tracker_error(error))
                elif isinstance(error, TrimaranError):
                    self._put_error("account", error)
                failures += 1
                await asyncio.sleep(backoff_seconds(failures, RETRY_SECONDS, RETRY_SECONDS_MAX, _random))

    def _put_error(self, key: str, error: TrimaranError) -> None:
        known = self._board[key]
        since = known["since"] if known and "error" in known else time.time()
        described = {
            "code": error.code,
            "message": error.message,
            "hint": error.hint,
            "outcome": error.outcome,
        }
        self._board.put(key, {"error": described, "since": since})

    # --- what has changed -----------------------------------------------------------------------

    async def _follow(self, account: Account) -> None:
        """Note what the events name, until the stream fails. Before, everything may have changed."""
        revision = (await account.trackers.list_own_groups()).revision
        self._board.put("account", {"user": account.user})
        self._all_changed = True
        self._has_changes.set()
        stream = account.trackers.watch(["/groups"], revision)
        async with aclosing(stream) as messages:  # type: ignore[type-var]
            async for message in messages:
                if not isinstance(message, Heartbeat):
                    for event in message.events:
                        self._note(event.path.split("/")[2:])

    def _note(self, path: list[str]) -> None:
        match path:
            case [group, "files", name, *_]:
                self._changed_files.add((group, name))
            case [group, *_]:
                self._changed_groups.add(group)
        self._has_changes.set()

    # --- reading it -----------------------------------------------------------------------------

    async def _read_changes(self, account: Account) -> None:
        await self._has_changes.wait()
        await asyncio.sleep(COLLECT_SECONDS)
        self._has_changes.clear()
        is_all, self._all_changed = self._all_changed, False
        groups, self._changed_groups = self._changed_groups, set()
        files, self._changed_files = self._changed_files, set()
        try:
            if is_all or groups:
                await self._read_groups(account.trackers, None if is_all else groups)
            if not is_all:
                await self._read_files(account.trackers, {file for file in files if file[0] not in groups})
        except BaseException:
            self._all_changed = True
            self._has_changes.set()
            raise
        await asyncio.sleep(READ_SECONDS)

    async def _read_groups(self, trackers: TrackerClient, names: set[str] | None) -> None:
        """Read groups with their files; with None, all groups of the user."""
        own = {group.name: group for group in (await trackers.list_own_groups()).groups}
        if names is None:
            known = self._board.names_below("group/")
            names = own.keys() | known
        for name in names:
            if (group := own.get(name)) is not None:
                await self._read_group(trackers, group)
            else:
                self._remove_group(name)

    async def _read_group(self, trackers: TrackerClient, group: t.GroupView) -> None:
        document: dict[str, Any] = msgspec.to_builtins(group) | {"members": [], "requests": []}
        files: list[t.FileView] = []
        try:
            if group.role is not None:
                document["members"] = msgspec.to_builtins((await trackers.list_members(group.name)).members)
                files = (await trackers.list_files(group.name)).files
            if group.role in ("owner", "admin"):
                requests = (await trackers.list_join_requests(group.name)).requests
                document["requests"] = msgspec.to_builtins(requests)
        except ApiProblem as error:
            if error.status not in (403, 404):
                raise
            return  # the user was removed meanwhile; an event says so
        self._board.put(f"group/{group.name}", document)
        documents = {_file_key(file.group, file.name): msgspec.to_builtins(file) for file in files}
        self._board.replace_all(f"file/{group.name}/", documents)

    def _remove_group(self, name: str) -> None:
        self._board.replace_all(f"file/{name}/", {})
        self._board.remove(f"group/{name}")

    async def _read_files(self, trackers: TrackerClient, files: set[tuple[str, str]]) -> None:
        by_group: dict[str, list[str]] = {}
        for group, name in files:
            if self._board[f"group/{group}"] is not None:
                by_group.setdefault(group, []).append(name)
        for group, names in by_group.items():
            if len(names) > FILES_READ_MAX:
                await self._read_groups(trackers, {group})
                continue
            for name in names:
                await self._read_file(trackers, group, name)

    async def _read_file(self, trackers: TrackerClient, group: str, name: str) -> None:
        try:
            file = (await trackers.show_file(group, name)).file
        except ApiProblem as error:
            if error.status not in (403, 404):
                raise
            self._board.remove(_file_key(group, name))
        else:
            self._board.put(_file_key(group, name), msgspec.to_builtins(file))

    # --- trackers -------------------------------------------------------------------------------

    async def _read_status(self, account: Account) -> None:
        try:
            status = await account.trackers.within(STATUS_SECONDS_MAX).status()
        except TrackerError as error:
            self._put_error("trackers", translate_tracker_error(error))
            raise
        nodes = [
            {
                "id": node.id,
                "address": node.address,
                "role": node.role,
                "reachable": node.reachable,
                "behind": max(0, node.committed - node.applied),
            }
            for node in status.nodes
        ]
        self._board.put("trackers", {"quorum": status.quorum, "version": status.version, "nodes": nodes})
        await asyncio.sleep(STATUS_SECONDS)


def _file_key(group: str, name: str) -> str:
    return f"file/{group}/{name}"


_random = random.Random()  # noqa: S311 - jitter
