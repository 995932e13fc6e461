"""The documents of the page that come from the trackers: the groups of the user, their files, and the trackers.

    group/GROUP       name, owner, role, `requested`, `members`, and for admins the `requests` to join; `changes`
                      counts its events that concern no file, and `newest` is its latest version as NAME@N;
                      `is_key` says that an access key is signed in; writers also get the group's settings
    file/GROUP/NAME   a file of a group, as `client.ls` describes it, with `may_replace` and `may_manage`
    trackers          the nodes, and whether changes are possible; with `error` while none answers
    account           the signed-in user; with `as_of` while the groups are only those that the peer knew

`server.py` runs `keep_reading` while a tab is open. The verb `groups.watch` says which group or file has changed; that one
is then read again. Links, keys, keepers and safety are no documents: the page asks for them while it shows them, and
again when `changes` grows.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from typing import Any, Final

import msgspec

from cluster.api import types as t
from cluster.api.network.backoff import backoff_seconds
from peer.page.board import Board
from peer.verbs import accounts, files, first_steps, groups, members, offline
from peer.verbs.host import Host
from peer.verbs.rights import Describe, with_rights
from state_machine.names import is_key_user
from trimaran.errors import DeniedError, ErrorDocument, NotFoundError, TrimaranError
from trimaran.reports import Change, Trackers

STATUS_SECONDS: Final = 5.0  # between two looks at the trackers
RETRY_SECONDS: Final = 0.5
RETRY_SECONDS_MAX: Final = 5.0
# A change is shown after the first pause, and so are others that come with it. The second pause limits the requests
# while many peers download the same file.
COLLECT_SECONDS: Final = 0.1
READ_SECONDS: Final = 1.0
# No event tells that a peer has left a swarm. So all is read again, at the earliest after this time.
REREAD_SECONDS: Final = 10.0
REREAD_PAUSE_FACTOR: Final = 50  # times the time that it took
# So many changed files of a group are read one by one; of more, the whole group is read.
FILES_READ_MAX: Final = 16
_ANYTHING: Final = Change()


class GroupDocuments:
    def __init__(self, board: Board, host: Host) -> None:
        self._board = board
        self._host = host
        self._changes: set[Change] = set()
        self._change_counts = Counter[str]()  # by group
        self._describers: dict[str, Describe] = {}  # by group
        self._has_changes = asyncio.Event()
        self._reread_seconds = REREAD_SECONDS

    async def keep_reading(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for work in (
                lambda: groups.watch(self._host, self._note),
                self._read_changes,
                self._read_status,
                self._reread,
            ):
                tasks.create_task(self._repeat(work))
            with suppress(TrimaranError):
                await self._recall()

    async def _recall(self) -> None:
        """Show what the peer knew, if no tracker answers when the page opens."""
        if not await offline.are_trackers_away(self._host):
            return
        known, user = await offline.known(self._host), (await accounts.saved(self._host)).user
        for group in known.groups():
            self._describers[group.name] = with_rights(user or "", group.role)
            listed = {
                f"file/{group.name}/{file.name}": self._describers[file.group](file)
                for file in known.files(group.name)
            }
            self._board.put(
                f"group/{group.name}",
                msgspec.to_builtins(group)
                | {"members": [], "requests": [], "is_key": is_key_user(user or "")},
            )
            self._board.replace_all(f"file/{group.name}/", listed)
            self._board.put("account", {"user": user, "as_of": known.rights.heard_at_ms(group.name)})
        self._note(_ANYTHING)  # to be read when a tracker answers

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        """Do some work again and again. Wait longer after each failure in a row."""
        failures = 0
        while True:
            try:
                await work()
                failures = 0
            except TrimaranError as error:
                if error.code == "unauthenticated":
                    self._put_error("account", error)
                failures += 1
                await asyncio.sleep(backoff_seconds(failures, RETRY_SECONDS, RETRY_SECONDS_MAX, _random))

    def _put_error(self, key: str, error: TrimaranError) -> None:
        known = self._board[key]
        since = known["since"] if known and "error" in known else time.time()
        self._board.put(key, {"error": ErrorDocument.of(error), "since": since})

    def _note(self, change: Change) -> None:
        if change.group and change.name is None:
            self._change_counts[change.group] += 1
        self._changes.add(change)
        self._has_changes.set()

    async def _reread(self) -> None:
        await asyncio.sleep(self._reread_seconds)
        self._note(_ANYTHING)

    async def _read_changes(self) -> None:
        await self._has_changes.wait()
        await asyncio.sleep(COLLECT_SECONDS)
        self._has_changes.clear()
        changes, self._changes = self._changes, set()
        try:
            if _ANYTHING in changes:
                started_at = time.monotonic()
                await self._read_groups(None)
                self._reread_seconds = max(
                    REREAD_SECONDS, REREAD_PAUSE_FACTOR * (time.monotonic() - started_at)
                )
                self._board.put("account", {"user": (await accounts.saved(self._host)).user})
            else:
                counts = Counter(change.group for change in changes)
                whole = {
                    each.group for each in changes if each.name is None or counts[each.group] > FILES_READ_MAX
                }
                if whole:
                    await self._read_groups(whole)
                for change in changes:
                    if change.group not in whole and self._board[f"group/{change.group}"] is not None:
                        await self._read_file(f"{change.group}/{change.name}")
        except BaseException:
            self._note(_ANYTHING)
            raise
        await asyncio.sleep(READ_SECONDS)

    async def _read_groups(self, names: Container[str | None] | None) -> None:
        """Read groups with their files; with None, all groups of the user."""
        own = {
            group.name: msgspec.to_builtins(group) for group in await groups.list_groups(self._host, own=True)
        }
        for name in self._board.names_below("group/") - own.keys():
            self._board.replace_all(f"file/{name}/", {})
            self._board.remove(f"group/{name}")
            self._describers.pop(name, None)
        for name, group in own.items():
            if names is None or name in names:
                with suppress(DeniedError, NotFoundError):  # the user was removed meanwhile; a change says so
                    await self._read_group(name, group)

    async def _read_group(self, name: str, group: dict[str, Any]) -> None:
        is_member, is_admin = group["role"] is not None, group["role"] in ("owner", "admin")
        people = await members.list_members(self._host, name)
        listed = await files.list_files(self._host, name) if is_member else []
        newest = max(listed, key=lambda file: file.shared_at, default=None)
        group |= {
            "members": people.members,
            "requests": people.requests,
            "changes": self._change_counts[name],
        }
        user = (await accounts.saved(self._host)).user or ""
        group["is_key"] = is_key_user(user)
        if is_admin or group["role"] == "member":
            group |= await groups.config(self._host, name, None)
        self._describers[name] = with_rights(user, group["role"], group.get("editors"))
        self._board.put(f"group/{name}", group | {"newest": newest and f"{newest.name}@{newest.version}"})
        self._board.replace_all(
            f"file/{name}/",
            {f"file/{name}/{file.name}": self._describers[file.group](file) for file in listed},
        )

    async def _read_file(self, shared: str) -> None:
        try:
            file = await files.show_file(self._host, shared)
            with suppress(TrimaranError):  # The file is shown even if its replicas cannot be counted.
                counted = await self._host.read(t.ListCopies(file.group, file.name))
                file = msgspec.structs.replace(file, copies=counted.copies)
            self._board.put(f"file/{shared}", self._describers[file.group](file))
        except (DeniedError, NotFoundError):
            self._board.remove(f"file/{shared}")

    async def _read_status(self) -> None:
        try:
            status = await first_steps.trackers(self._host)
        except TrimaranError as error:
            self._put_error("trackers", error)
            raise
        self._board.put(
            "trackers", msgspec.to_builtins(msgspec.convert(status, Trackers, from_attributes=True))
        )
        await asyncio.sleep(STATUS_SECONDS)


_random = random.Random()  # noqa: S311 - jitter
