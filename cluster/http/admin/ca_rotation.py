"""HTTP handlers for rotating the cluster's certificate authority (CA).

Rotation is the remedy for a leaked CA key. A tracker invite hands the CA's key to a joining node, so these invites
are revoked before the new key exists. The other invites are revoked at the end, because the old key could have been
used to impersonate a tracker and collect their secrets. Access keys survive a planned rotation.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.http.handlers import handler
from cluster.service.authority import CaRotation
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine.commands import RevokeAllInvites, RevokeInvite
from state_machine.schema.invites import ALL, TrackerGrant

# How long running peers have to renew the tokens that a removed node has signed.
RENEWAL_SECONDS: Final = 5


@handler
async def next_ca(service: Service, request: Request, _: t.NextCa) -> t.CaKeyResponse:
    """Revoke all tracker invites, then generate the new CA and return its private key.

    The signing keys of removed nodes expire within seconds, because a stolen one can forge tokens for any group.
    """
    with _rotation(service) as rotation:
        if service.state.invites_in_scope(TrackerGrant):
            await service.write_idempotent(RevokeInvite(invite_type="tracker", invite_id=ALL))
        until_ms, removed = service.wall_ms() + RENEWAL_SECONDS * 1000, service.removed_signers()
        for node_id in removed:
            for retirement in service.key_retirement_commands(node_id, until_ms):
                await service.write_idempotent(retirement)
        return t.CaKeyResponse(
            key_pem=await rotation.next_ca(), wait_seconds=RENEWAL_SECONDS if removed else 0
        )


@handler
async def use_ca(service: Service, request: Request, args: t.UseCa) -> t.Done:
    """Switch this node to the new CA.

    Publishing the CA also revokes all invites, except that a planned rotation keeps the access keys.
    """
    with _rotation(service) as rotation:
        await rotation.use_ca(args.key_pem, publish=args.publish)
    return await _finish(service, args)


@handler
async def pass_on_ca(service: Service, request: Request, args: t.PassOnCa) -> t.Done:
    """Like `use_ca`, for a node to which this one is connected."""
    nodes = [node.info for node in service.consensus.status().nodes if node.info.node_id == args.id]
    if not nodes:
        raise ProblemError(kinds.NOT_FOUND, f"The cluster has no node {args.id!r}.", field="id")
    try:
        await service.links.pass_on_ca(nodes[0], args.key_pem, publish=args.publish)
    except ConnectionError as error:
        raise ProblemError(kinds.UNAVAILABLE, f"The new CA was not passed on: {error}.") from None
    return await _finish(service, args)


async def _finish(service: Service, args: t.UseCa | t.PassOnCa) -> t.Done:
    if args.publish:
        await service.write_idempotent(
            RevokeAllInvites(service.token_expiry_ms(), tuple(sorted(service.members())), args.planned)
        )
    return t.Done()


@contextmanager
def _rotation(service: Service) -> Iterator[CaRotation]:
    """Yield the node's `CaRotation`, and convert an `OSError` to `ProblemError`."""
    try:
        yield service.ca_rotation
    except OSError as error:
        raise ProblemError(kinds.UNAVAILABLE, f"This node cannot write its certificates: {error}.") from None
