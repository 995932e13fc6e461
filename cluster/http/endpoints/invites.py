"""HTTP handlers that create, list and revoke invites, including access keys.

Users manage group invites, access keys and device invites. Operators manage account and tracker invites, and have the
user name "". The state machine's rules check who may create or revoke an invite, so only the list handler checks that
itself.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import asdict

from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.http.handlers import execute_command, handler
from cluster.http.pagination import paginate
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import commands as c
from state_machine.outcomes import Applied
from state_machine.rules.invites import expiry_ms, require_invite_permission
from state_machine.rules.tracker_owners import may_invite_new_users
from state_machine.schema.invites import (
    GRANTS,
    NEVER_MS,
    AnyGrant,
    DeviceGrant,
    Invite,
    Issuer,
    KeyGrant,
    TrackerGrant,
    invite_subject,
)
from state_machine.schema.timestamps import rfc3339
from trimaran.hints import command_line


@handler
async def create_invite(service: Service, request: Request, args: t.CreateInvite) -> t.InviteResponse:
    user, peer_id = request.user, request.login.peer_id
    grant: AnyGrant
    if isinstance(args.grant, t.DeviceGrantBody):
        grant = DeviceGrant(user, added_by=peer_id, copy_of=peer_id if args.grant.is_for_copy else "")
    else:
        grant = args.grant
    now_ms = service.wall_ms()
    expires_ms = expiry_ms(grant, now_ms, args.valid_seconds)
    command = c.CreateInvite(grant, args.secret_hash, expires_ms, actor=user, at_ms=now_ms)
    return _created(service, await service.write(request, command))


@handler
async def create_cluster_invite(
    service: Service, request: Request, args: t.CreateClusterInvite
) -> t.InviteResponse:
    grant: AnyGrant
    if isinstance(args.grant, t.TrackerGrantBody):
        only_for = args.grant.only_for
        if only_for is not None and only_for[0] in service.members():
            raise ProblemError(
                kinds.CONFLICT,
                f"The cluster already has a node {only_for[0]}.",
                field="id",
                hint=f"If that node has lost its data, remove it first: {command_line('cluster remove', only_for[0])}",
            )
        service.require_correct_clock()
        # The pin ties the invite to this node's CA, so that it cannot release the key of a later CA.
        grant = TrackerGrant(
            await service.authority.signing_pin(), only_for, peer_id=args.grant.peer_id or ""
        )
    else:
        grant = args.grant
    now_ms, operator = service.wall_ms(), request.operator
    # An operator has a key and no node id. A member node that acts as an operator has only a node id.
    issuer = Issuer(operator.name, operator.key or None, operator.node_id)
    expires_ms = expiry_ms(grant, now_ms, args.valid_seconds)
    command = c.CreateInvite(grant, args.secret_hash, expires_ms, actor="", at_ms=now_ms, issuer=issuer)
    return _created(service, await service.write(request, command))


@handler
async def recover_user(service: Service, request: Request, args: t.RecoverUser) -> t.InviteResponse:
    """Revoke the credentials of an account or of one device, as an operator, and create a device invite for
    its user.
    """
    now_ms = service.wall_ms()
    expires_ms = expiry_ms(DeviceGrant(args.user), now_ms, args.valid_seconds)
    command = c.RecoverUser(
        args.user,
        args.secret_hash,
        expires_ms,
        now_ms,
        service.token_expiry_ms(),
        args.peer_id or "",
    )
    return _created(service, await service.write(request, command))


@handler
async def list_invites(
    service: Service, request: Request, args: t.ListInvites | t.ListClusterInvites
) -> t.InvitesResponse:
    """Return one page of the invites of one type that the caller manages, oldest first."""
    group = args.group if isinstance(args, t.ListInvites) else ""
    if group and request.query.consistency == "stale":
        # The dispatcher skips its barrier for a stale read, but the caller's role must be up to date.
        await service.barrier()
    state, now_ms = service.state, service.wall_ms()
    grant_type = GRANTS[args.invite_type]
    subject = invite_subject(args.invite_type, group, request.user)
    require_invite_permission(state, args.invite_type, subject, request.user)

    def view(invite: Invite[AnyGrant]) -> t.InviteView | None:
        # Some unusable invites are still listed. Admins need to see an expired key that has locked devices
        # out, and operators need to see a used tracker invite, because that node has the CA's key.
        is_notable = grant_type is KeyGrant or (grant_type is TrackerGrant and invite.used > 0)
        if is_notable or state.valid_invite(grant_type, subject, invite.secret_hash, now_ms):
            return _view(service, invite)
        return None

    invites = state.invites_in_scope(grant_type, subject).values()
    views, cursor = paginate(service, request, invites, key=lambda invite: (invite.revision, ""), view=view)
    return t.InvitesResponse(invites=views, next=cursor)


@handler
async def revoke_cluster_invite(
    service: Service, request: Request, args: t.RevokeClusterInvite
) -> t.InvitesRevokedResponse:
    command = c.RevokeInvite(args.invite_type, args.invite_id, at_ms=service.wall_ms())
    response: t.InvitesRevokedResponse = await execute_command(service, request, command)
    return response


def _created(service: Service, outcome: Applied) -> t.InviteResponse:
    invite = msgspec.json.decode(outcome.value, type=Invite[AnyGrant])
    makes_accounts = invite.grant.type == "group" and may_invite_new_users(service.state, invite.made_by)
    return t.InviteResponse(
        invite=_view(service, invite), makes_accounts=makes_accounts, revision=outcome.revision
    )


def _view(service: Service, invite: Invite[AnyGrant]) -> t.InviteView:
    state, grant = service.state, invite.grant
    # A grant's field appears in the response if `InviteView` has a field of that name. `convert` drops the
    # rest.
    fields = asdict(grant) | {
        "id": invite.id,
        "type": grant.type,
        "made_by": invite.made_by,
        "made_at": rfc3339(invite.made_ms),
        "expires_at": None if invite.expires_ms == NEVER_MS else rfc3339(invite.expires_ms),
        "is_expired": invite.has_expired(service.wall_ms()),
        "used": invite.used,
    }
    if isinstance(grant, KeyGrant):
        peers = state.peers_by_user.get(invite.key_user, ())
        running = sum(peer_id in state.leases for peer_id in peers)  # A peer has a lease while it is online.
        fields |= {"user": invite.key_user, "devices": len(peers), "running": running}
    elif isinstance(grant, TrackerGrant) and grant.used_by is not None:
        fields["node"] = grant.used_by.node_id
    return msgspec.convert(fields, t.InviteView)
