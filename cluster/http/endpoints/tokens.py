"""HTTP handlers for access tokens, their revocations, and the public keys that verify them.

For the routes within a group, the dispatcher has just checked the caller's membership on current state.
`issue_token` relies on that check, so it must not await before it signs.
"""

from __future__ import annotations

from jwt.utils import base64url_encode

from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.api.tokens import Claims
from cluster.http.handlers import handler
from cluster.http.pagination import paginate
from cluster.service.access import require_own_peer
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import queries
from state_machine.commands import AcknowledgeRevocations
from state_machine.rules.permissions import require_admin
from state_machine.schema.timestamps import rfc3339
from state_machine.state.rows import revocation_key
from trimaran.structs import convert_struct


@handler
async def issue_token(service: Service, request: Request, args: t.IssueToken) -> t.TokenResponse:
    require_own_peer(service, request, args.peer_id)
    # Check again, because a node that has just started may have learned its clock skew while the request waited.
    service.require_correct_clock()
    if not service.keys.ready:
        raise ProblemError(
            kinds.UNAVAILABLE,
            "This node has just started, and the cluster does not know its signing key yet.",
            retry_after_seconds=0.5,
        )
    # Tokens have a resolution of whole seconds.
    issued_at_ms = service.wall_ms() // 1000 * 1000
    expires_at_ms = issued_at_ms + service.group_settings(args.group).token_lifetime_seconds * 1000
    if key := service.state.access_key(request.user):
        expires_at_ms = min(expires_at_ms, key.expires_ms)
    claims = Claims(
        user=request.user,
        peer_id=args.peer_id,
        group=args.group,
        epoch=queries.token_epoch(service.state, args.group, request.user),
        issued_at_ms=issued_at_ms,
        expires_at_ms=expires_at_ms,
        group_id=queries.group_id(service.state, args.group),
    )
    return convert_struct(claims, t.TokenResponse, token=service.keys.sign_token(claims))


@handler
async def list_revocations(
    service: Service, request: Request, args: t.ListRevocations
) -> t.RevocationsResponse:
    """Return one page of the group's revocations, oldest first, with the group's settings."""
    # A renewed revocation gets a higher epoch, so it moves to a later page and is never missed.
    revocations, cursor = paginate(
        service,
        request,
        service.state.revocations.rows(args.group).values(),
        key=lambda row: (row.epoch, f"{row.user}/{row.manifest_id}"),
        view=lambda row: convert_struct(row, t.RevocationView, group=args.group),
        # Revocations must stay readable even if a member has inflated other lists to exhaust the caller's
        # quota.
        is_urgent=True,
    )
    return t.RevocationsResponse(
        revocations=revocations,
        next=cursor,
        settings=service.group_settings(args.group),
        group_id=queries.group_id(service.state, args.group),
        removals=[]
        if "cursor" in request.http_request.query
        else service.rollback.removal_proofs(args.group),
    )


@handler
async def repeat_removals(service: Service, request: Request, args: t.RepeatRemovals) -> t.Done:
    await service.rollback.repeat_removals(args.group, args.removals)
    return t.Done()


@handler
async def list_unconfirmed_peers(
    service: Service, request: Request, args: t.ListUnconfirmedPeers
) -> t.UnconfirmedPeersResponse:
    """List the peers that have not acknowledged the revocation of a user's tokens.

    They may still accept the revoked tokens.
    """
    state = service.state
    if args.user != request.user:  # Members ask about themselves after they have removed a device.
        require_admin(state, args.group, request.user)
    revocation = state.revocations.get(args.group, revocation_key(args.user, ""))
    if revocation is None:
        return t.UnconfirmedPeersResponse(peers=[])
    service.row_rate.take(request, len(state.members.rows(args.group)))
    peers = queries.unconfirmed_peers(state, args.group, revocation)
    return t.UnconfirmedPeersResponse(peers=peers, until=rfc3339(revocation.expires_ms))


@handler
async def acknowledge_revocations(
    service: Service, request: Request, args: t.AcknowledgeRevocations
) -> t.Done:
    """Record that a peer has stored all revocations up to an epoch."""
    peer_id, epoch = args.peer_id, args.epoch
    if epoch > (service.state.acknowledged_epochs.get(peer_id) or 0):
        await service.write_for(request, AcknowledgeRevocations(peer_id, request.user, epoch))
    return t.Done()


@handler
async def list_signing_keys(
    service: Service, request: Request, _: t.ListSigningKeys
) -> t.SigningKeysResponse:
    """List the public keys of all nodes, including retired keys that still verify."""
    keys = [
        convert_struct(
            key, t.SigningKeyView, key_id=key_id, public_key=base64url_encode(key.public_key).decode()
        )
        for key_id, key in queries.signing_keys(service.state).items()
    ]
    return t.SigningKeysResponse(keys=keys)
