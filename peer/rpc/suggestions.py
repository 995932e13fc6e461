"""Adds "Did you mean" to the error of a call that names an unknown group, share or user.

The candidates come from the caller's own queries, so a suggestion reveals nothing that the caller cannot list.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import PurePath
from typing import Any, Final

from peer.home.account import signed_in_user
from peer.rpc.admin import groups, members
from peer.rpc.host import Host
from state_machine.schema.names import is_key_user
from trimaran.errors import TrimaranError
from trimaran.formatting import format_names
from trimaran.hints import command_line
from trimaran.spelling import closest_name
from trimaran.values import split_version

LOOKUP_SECONDS_MAX: Final = 3.0
_CODES: Final = ("denied", "not-found", "not-downloading", "not-shared", "not-shared-here", "not-synced")


async def add_suggestion(host: Host, method: str, arguments: dict[str, Any], error: TrimaranError) -> None:
    """Improve the hint of a call's error if an argument looks mistyped. A failed lookup leaves the hint as it is."""
    group, _, rest = str(arguments.get("group") or arguments.get("shared") or "").partition("/")
    if not group or error.code not in _CODES:
        return
    name, _ = split_version(rest.partition("/")[0] or arguments.get("name") or "")
    user = arguments.get("user") or ""
    with suppress(TrimaranError, TimeoutError):
        async with asyncio.timeout(LOOKUP_SECONDS_MAX):
            own = await groups.own_group_names(host)
            if group not in own:
                second_argument = user or PurePath(arguments.get("path") or "").name
                if second_argument in own and method != "client.share":
                    error.hint = f"Did you mean the group {second_argument}? Name the group first."
                else:
                    error.hint = await _group_hint(host, group, own, error.hint)
            elif error.code != "denied" and (match := await _closest_in_group(host, group, name, user)):
                error.hint = f"Did you mean {match}? {error.hint}".strip()


async def _group_hint(host: Host, group: str, own: list[str], hint: str) -> str:
    """Return the hint for a group that the user is not in. `hint` is the original one."""
    match = closest_name(group, own)
    if not await groups.is_missing(host, group):
        return f"Did you mean {match}? {hint}".strip() if match else hint
    match = match or closest_name(group, [view.name for view in await groups.list_groups(host, own=False)])
    create = f"To create a new group: {command_line('group create', group)}"
    user = await asyncio.to_thread(signed_in_user, host.home.folder)
    if user is not None and is_key_user(user):
        return f"This access key is for {format_names(own)}."
    if match:
        return f"Did you mean {match}? {create}"
    return f"Your groups are: {format_names(own)}. {create}" if own else hint


async def _closest_in_group(host: Host, group: str, name: str, user: str) -> str | None:
    if user:
        listing = await members.list_members(host, group)
        users = [member.user for member in listing.members] + [request.user for request in listing.requests]
        return closest_name(user, users)
    if not name:
        return None
    view = host.running_engine.agent.views.by_name(group) if host.running_engine else None
    if view is not None and view.is_loaded:
        heads = list(view.shares.values())
    else:
        async with host.account() as account:
            heads = (await account.trackers.list_files(group)).files
    names, stem = [head.name for head in heads], name.rpartition("@")[0] or name
    if name in names or stem in names:
        return None
    match = await asyncio.to_thread(lambda: closest_name(name, names) or closest_name(stem, names))
    return match and f"{group}/{match}"
