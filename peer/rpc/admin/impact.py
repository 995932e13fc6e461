"""Dry-run RPC handlers that report the impact of removing a member, a role, a replica, a device or a group.

The handlers change nothing, and must be kept consistent with these membership rules of the state machine:

- A user who stops being an admin, or who removes a device, loses the invites and keys that they created.
- Removing a member revokes all of the group's invites. Demoting one to reader revokes those that allow
  writing.
- A member who leaves, is removed or becomes a reader loses their replicas, and their copies no longer count.
"""

from __future__ import annotations

from typing import Final

from cluster.api import types as t
from peer.rpc.admin import access_keys, accounts, groups, invites, replication
from peer.rpc.host import Host, handles
from trimaran import reports as r
from trimaran.errors import NotFoundError, TrimaranError
from trimaran.formatting import format_count, format_names
from trimaran.rpc.devices import Devices
from trimaran.rpc.groups import Groups
from trimaran.structs import convert_struct

DEVICES_COUNTED_MAX: Final = 4  # Per member. Each count scans all files of the group.
NOT_COUNTED: Final = "The trackers could not count the last copies."


@handles(Groups.impact)
async def impact_of_group_action(host: Host, group: str, action: r.DryRunAction, target: str) -> r.Impact:
    if action == "remove-replica":
        return r.Impact(last_copies=await _last_copies(host, group, target or "this"))
    listed = await host.read(t.ListMembers(group))
    user = target or (await accounts.saved(host)).user or ""
    role = next((member.role for member in listed.members if member.user == user), None)
    # The change revokes nothing if it is a no-op, or if the trackers will reject it. A demotion goes down by
    # exactly one role: from admin to member, or from member to reader.
    is_invalid_demotion = (action == "reader" and role != "member") or (
        action == "member" and role != "admin"
    )
    if role is None or is_invalid_demotion:
        return r.Impact()
    group_invites: list[t.InviteView] = []
    keys: list[r.AccessKey] = []
    # `role` is that of `user`, and `listed.role` is the caller's. Only admins can create invites and keys.
    if listed.role in ("owner", "admin"):
        group_invites = await invites.list_invites(host, group, device=False)
        keys = await _keys(host, group)
    if action == "delete":
        return r.Impact(invites=len(group_invites), keys=keys)
    keys = [key for key in keys if key.made_by == user]
    own_invite_count = sum(invite.made_by == user for invite in group_invites)
    if action == "member":
        return r.Impact(invites=own_invite_count, keys=keys)
    replicas = [
        replica for replica in (await replication.replicas(host, group)).replicas if replica.user == user
    ]
    names = list(map(replication.device_label, replicas))
    if action == "leave":
        last = await _last_copies(host, group, "all")
        return r.Impact(
            invites=own_invite_count, keys=keys, replicas=names, last_copies=last, successor=listed.successor
        )
    # Removing a member revokes every invite. Demoting one to reader leaves the read-only invites valid.
    writable_invites = [invite for invite in group_invites if not invite.read_only]
    revoked = len(group_invites if action == "remove-member" else writable_invites)
    last = await _last_copies_of_member(host, group, user, replicas)
    return r.Impact(invites=revoked, keys=keys, replicas=names, last_copies=last)


@handles(Devices.impact)
async def impact_of_device_removal(host: Host, peer_id: str) -> r.Impact:
    user = (await accounts.saved(host)).user
    links, keys, last = 0, [], []
    for group in await groups.list_groups(host, own=True):
        if group.role in ("owner", "admin") and not peer_id:
            links += sum(
                invite.made_by == user
                for invite in await invites.list_invites(host, group.name, device=False)
            )
            keys += [key for key in await _keys(host, group.name) if key.made_by == user]
        if group.role and peer_id:
            last += await _last_copies(host, group.name, peer_id)
    return r.Impact(invites=links, keys=keys, last_copies=list(dict.fromkeys(last)))


async def _keys(host: Host, group: str) -> list[r.AccessKey]:
    """Return the group's access keys that have not expired."""
    keys = await access_keys.list_keys(host, group)
    return [convert_struct(key, r.AccessKey) for key in keys if not key.is_expired]


async def _last_copies(host: Host, group: str, device: str, subject: str = "") -> list[str]:
    """Return warnings about the last copies on a device, which is "this", "all" (the user's) or a peer id.

    `subject` starts each sentence, and includes the verb. By default it is derived from `device`.
    """
    try:
        found = await replication.last_copies(host, group, device)
    except NotFoundError:
        return []  # The group has no such device or replica.
    except TrimaranError:
        return [NOT_COUNTED]
    subjects = {"this": "This device has", "all": "Your devices have"}
    subject = subject or subjects.get(device, "That device has")
    at_risk = []
    if found.files:
        are_all_named = found.files == len(found.names)
        at_risk.append(format_names(found.names) if are_all_named else format_count(found.files, "file"))
    if found.earlier_versions:
        at_risk.append(format_count(found.earlier_versions, "earlier version"))
    if found.removed_files:
        at_risk.append(format_count(found.removed_files, "removed file"))
    return [f"{subject} the last copy of {what} in {group}." for what in at_risk]


async def _last_copies_of_member(
    host: Host, group: str, user: str, replicas: list[t.ReplicaView]
) -> list[str]:
    """Return warnings about the last copies on another member's devices.

    The trackers do not list those devices, so this checks the member's replicas and the holders of files at risk.
    """
    devices = {replica.peer_id: replica.device for replica in replicas}
    try:
        async with host.account() as account:
            trackers = account.trackers.with_timeout(replication.RISK_SECONDS_MAX)
            for name in (await trackers.show_risk(group)).names:
                holders = (await trackers.list_copies(group, name)).holders
                devices |= {holder.peer_id: holder.device for holder in holders if holder.user == user}
    except TrimaranError:
        return [NOT_COUNTED]
    return [
        sentence
        for peer_id, name in list(devices.items())[:DEVICES_COUNTED_MAX]
        for sentence in await _last_copies(host, group, peer_id, f"{user}/{name} has")
    ]
