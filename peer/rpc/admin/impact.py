"""Dry-run RPC handlers that report the impact of removing a member, a role, a replica, a device or a group.

The handlers change nothing, and must be kept consistent with these membership rules of the state machine:

- A user who stops being an admin, or who changes their password, loses the invites and keys that they created.
- Removing a member revokes all of the group's invites. Demoting one to reader revokes those that allow
  writing.
- A member who leaves, is removed or becomes a reader loses their replicas, and their copies no longer count.
"""

from __future__ import annotations

from cluster.api import types as t
from peer.rpc.admin import access_keys, accounts, groups, invites, replication
from peer.rpc.host import Host, handles
from trimaran import reports as r
from trimaran.errors import NotFoundError, TrimaranError
from trimaran.formatting import format_count, format_names
from trimaran.rpc.devices import Devices
from trimaran.rpc.groups import Groups
from trimaran.structs import convert_struct


@handles(Groups.impact)
async def impact_of_group_action(host: Host, group: str, action: r.DryRunAction, target: str) -> r.Impact:
    """Return the impact of `action` on `target`.

    `target` is a user, by default the caller. For "remove-replica" it is a device, by default this one.
    "reader" and "member" are demotions to that role, "remove-member" and "leave" end a membership, and
    "delete" deletes the group.
    """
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
    replicas = (await replication.replicas(host, group)).replicas
    names = [replication.device_label(replica) for replica in replicas if replica.user == user]
    if action == "leave":
        last = await _last_copies(host, group, "all")
        return r.Impact(
            invites=own_invite_count, keys=keys, replicas=names, last_copies=last, successor=listed.successor
        )
    # Removing a member revokes every invite. Demoting one to reader leaves the read-only invites valid.
    writable_invites = [invite for invite in group_invites if not invite.read_only]
    revoked = len(group_invites if action == "remove-member" else writable_invites)
    last = await _last_copies(host, group, "all", user)
    return r.Impact(invites=revoked, keys=keys, replicas=names, last_copies=last)


@handles(Devices.impact)
async def impact_of_device_removal(host: Host, peer_id: str) -> r.Impact:
    """Return the impact of removing one of the user's devices or, without `peer_id`, of changing the password."""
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


async def _last_copies(host: Host, group: str, device: str, member: str | None = None) -> list[str]:
    """Return warnings about the last copies on a device, which is "this", "all", a replica or a peer id.

    "all" means the devices of `member` together, or by default the user's own.
    """
    try:
        peer_id = await replication.find_peer_id(host, group, device)
        found = await host.read(t.CountLastCopies(group, peer_id, member))
    except NotFoundError:
        return []  # The group has no such device or replica.
    except TrimaranError:
        return ["The trackers could not count the last copies."]
    subjects = {"this": "This device has", "all": f"{member} has" if member else "Your devices have"}
    subject = subjects.get(device, "That device has")
    at_risk = []
    if found.files:
        are_all_named = found.files == len(found.names)
        at_risk.append(format_names(found.names) if are_all_named else format_count(found.files, "file"))
    if found.earlier_versions:
        at_risk.append(format_count(found.earlier_versions, "earlier version"))
    if found.removed_files:
        at_risk.append(format_count(found.removed_files, "removed file"))
    return [f"{subject} the last copy of {what} in {group}." for what in at_risk]
