"""The verbs that say what an act would end, and what it may cost. The commands and the page show it before they act.

They mirror the rules in `state_machine/rules/groups/members.py`, and change nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from cluster.api import types as t
from peer.verbs import access_keys, accounts, copies, groups, invites
from peer.verbs.host import Host, performs
from trimaran import reports as r
from trimaran.errors import NotFoundError, TrimaranError
from trimaran.formatting import format_count, format_names
from trimaran.verbs.devices import Devices
from trimaran.verbs.groups import Groups

COMPUTERS_COUNTED_MAX: Final = 4  # of another member; each count reads all files of the group
NOT_COUNTED: Final = "The trackers could not count the last copies."


@performs(Groups.consequences)
async def of_act(host: Host, group: str, act: r.Act, whom: str) -> r.Consequences:
    if act == "unkeep":
        return _report(last=await _last_copies(host, group, whom or "this"))
    listed = await host.read(t.ListMembers(group))
    user = whom or (await accounts.saved(host)).user or ""
    role = next((member.role for member in listed.members if member.user == user), None)
    # The change revokes nothing if it is a no-op, or if the trackers will reject it.
    if role is None or (act == "reader" and role != "member") or (act == "member" and role != "admin"):
        return _report()
    links: list[t.InviteView] = []
    keys: list[t.InviteView] = []
    if listed.role in ("owner", "admin"):  # others have made none
        links, keys = await invites.list_invites(host, group, device=False), await _keys(host, group)
    if act == "delete":
        return _report(links=len(links), keys=keys)
    keys, own_links = (
        [key for key in keys if key.made_by == user],
        sum(each.made_by == user for each in links),
    )
    if act == "member":
        return _report(links=own_links, keys=keys)
    keepers = [each for each in (await copies.keepers(host, group)).keepers if each.user == user]
    if act == "leave":
        return _report(own_links, keys, keepers, await _last_copies(host, group, "all"))
    ended = sum(act == "kick" or not each.read_only for each in links)
    return _report(ended, keys, keepers, await _last_copies_of_member(host, group, user, keepers))


@performs(Devices.consequences)
async def of_removal(host: Host, peer_id: str) -> r.Consequences:
    user, links, keys, last = (await accounts.saved(host)).user, 0, [], []
    for group in await groups.list_groups(host, own=True):
        if group.role in ("owner", "admin"):
            links += sum(
                each.made_by == user for each in await invites.list_invites(host, group.name, device=False)
            )
            keys += [key for key in await _keys(host, group.name) if key.made_by == user]
        if group.role and peer_id:
            last += await _last_copies(host, group.name, peer_id)
    return _report(links, keys, last=list(dict.fromkeys(last)))


async def _keys(host: Host, group: str) -> list[t.InviteView]:
    return [key for key in await access_keys.list_keys(host, group) if not key.is_expired]


async def _last_copies(host: Host, group: str, computer: str, subject: str = "") -> list[str]:
    try:
        found = await copies.last_copies(host, group, computer)
    except NotFoundError:
        return []  # The group has no such device or replica.
    except TrimaranError:
        return [NOT_COUNTED]
    subject = subject or {"this": "This computer has", "all": "Your computers have"}.get(
        computer, "That computer has"
    )
    are_all_named = found.files == len(found.names)
    kinds = (
        found.files and (format_names(found.names) if are_all_named else format_count(found.files, "file")),
        found.earlier_versions and format_count(found.earlier_versions, "earlier version"),
        found.removed_files and format_count(found.removed_files, "removed file"),
    )
    return [f"{subject} the last copy of {what} in {group}." for what in kinds if what]


async def _last_copies_of_member(host: Host, group: str, user: str, keepers: list[t.KeeperView]) -> list[str]:
    """The trackers do not list another member's computers. So ask for the keepers, and for those with files at risk."""
    computers = {each.peer_id: each.computer for each in keepers}
    try:
        async with host.account() as account:
            trackers = account.trackers.within(copies.RISK_SECONDS_MAX)
            for name in (await trackers.show_risk(group)).names:
                holders = (await trackers.list_copies(group, name)).holders
                computers |= {each.peer_id: each.computer for each in holders if each.user == user}
    except TrimaranError:
        return [NOT_COUNTED]
    return [
        sentence
        for peer_id, name in list(computers.items())[:COMPUTERS_COUNTED_MAX]
        for sentence in await _last_copies(host, group, peer_id, f"{user}/{name} has")
    ]


def _report(
    links: int = 0,
    keys: Sequence[t.InviteView] = (),
    keepers: Sequence[t.KeeperView] = (),
    last: Sequence[str] = (),
) -> r.Consequences:
    return r.Consequences(
        links=links,
        keys=msgspec.convert(keys, list[r.AccessKey], from_attributes=True),
        keepers=[f"{each.user}/{each.computer}" for each in keepers],
        last_copies=list(last),
    )
