"""Requests to join the user's groups, which wait until the user or another admin accepts them.

`trimaran status`, `trimaran peer run` and the menu name them, with the command that accepts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, NamedTuple

from peer.api import TrimaranError
from state_machine.hints import command_line
from trimaran.output import Output

if TYPE_CHECKING:
    from peer.home.account import Account

RETRY_SECONDS = 10.0


class JoinRequest(NamedTuple):
    group: str
    user: str

    def __str__(self) -> str:
        return f"{self.user} asks to join {self.group}. To accept: {command_line('group accept', self.group, self.user)}"


async def waiting_requests(account: Account) -> list[JoinRequest]:
    """The open requests to join the groups whose admin or owner the user is."""
    groups = (await account.trackers.list_own_groups()).groups
    return [
        JoinRequest(group.name, request.user)
        for group in groups
        if group.role in ("owner", "admin")
        for request in (await account.trackers.list_join_requests(group.name)).requests
    ]


async def note_requests(
    account: Callable[[], Awaitable[Account]], out: Output, changed: asyncio.Event
) -> None:
    """Print a note for each new request whenever the peer sets `changed`, until cancelled."""
    from cluster.client.errors import TrackerError

    noted: set[JoinRequest] = set()
    while True:
        await changed.wait()
        changed.clear()
        try:
            waiting = set(await waiting_requests(await account()))
        except (TrackerError, TrimaranError):  # no tracker answers, or the user has signed out
            await asyncio.sleep(RETRY_SECONDS)
            changed.set()
            continue
        for request in sorted(waiting - noted):
            out.note(str(request))
        noted = waiting
