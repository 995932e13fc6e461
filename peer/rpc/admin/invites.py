"""RPC handlers that create, list and revoke group invites and device invites.

A `valid_seconds` of None selects the trackers' default for the grant.
"""

from __future__ import annotations

import msgspec

from cluster.api import types as t
from cluster.api.invite_links import hash_secret
from cluster.api.logins import hash_access_key
from cluster.client.link_addresses import new_invite_link, reachability_warning
from peer.rpc.host import Host, handles
from state_machine.commands import RevokeInvite
from state_machine.schema.invites import GroupGrant, KeyGrant, UserInviteType
from trimaran import reports as r
from trimaran.errors import usage_error
from trimaran.hints import command_line
from trimaran.rpc.groups import Invites


async def issue(
    host: Host, grant: GroupGrant | KeyGrant | t.DeviceGrantBody, valid_seconds: int | None
) -> dict[str, object]:
    """Create an invite or an access key. Return the fields of the result, with the secret text as `link`."""
    async with host.account() as account:
        if account.ca is None:
            raise usage_error(
                "This cluster has no CA of its own, and invites and access keys need one.",
                f"Use accounts with passwords instead: {command_line('register', 'USER')}",
                code="no-ca",
            )
        if isinstance(grant, t.DeviceGrantBody):
            link = await new_invite_link(account.trackers, "device", account.user)
        else:
            link = await new_invite_link(
                account.trackers, "key" if isinstance(grant, KeyGrant) else "group", grant.group
            )
        secret_hash = (hash_access_key if isinstance(grant, KeyGrant) else hash_secret)(link.secret)
        answer = await account.trackers.create_invite(grant, secret_hash, valid_seconds)
    details = {
        "link": str(link),
        "warning": reachability_warning(link),
        "makes_accounts": answer.makes_accounts,
    }
    return msgspec.structs.asdict(answer.invite) | details


def _invite_type(group: str, device: bool) -> UserInviteType:
    if bool(group) == device:
        raise usage_error("Specify either a group or a device invite.")
    return "device" if device else "group"


@handles(Invites.create)
async def create(
    host: Host,
    group: str,
    device: bool,
    uses: int,
    valid_seconds: int | None,
    ask: bool | None,
    read_only: bool,
) -> r.Invite:
    grant: GroupGrant | t.DeviceGrantBody
    if _invite_type(group, device) == "group":
        grant = GroupGrant(group, uses=uses, ask=uses > 1 if ask is None else ask, read_only=read_only)
    elif uses != 1 or ask or read_only:
        raise usage_error("A device invite works once, and grants all permissions of your account.")
    else:
        grant = t.DeviceGrantBody()
    return msgspec.convert(await issue(host, grant, valid_seconds), r.Invite)


@handles(Invites.list)
async def list_invites(host: Host, group: str, device: bool) -> list[t.InviteView]:
    return (await host.read(t.ListInvites(_invite_type(group, device), group))).invites


@handles(Invites.revoke)
async def revoke(host: Host, invite_id: str, group: str, device: bool) -> t.InvitesRevokedResponse:
    return await host.write(RevokeInvite(_invite_type(group, device), invite_id, group))
