"""HTTP handlers that redeem invites: to join a group, register, or add a device or node.

Every redemption needs a write or a linearizable read, so a node without a quorum grants nothing. Only the
hash of an invite's secret is written to the Raft log.

The authoritative check of an invite is in the state machine's rule, which redeems it atomically.

`service.write` executes a command at most once per caller name and Idempotency-Key. A request without a login gets
its caller name from `registration_caller`.
"""

from __future__ import annotations

import asyncio
from itertools import compress

from cluster.api import certificates
from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.api.invite_links import ca_pin_from_pem, hash_secret
from cluster.http.endpoints.users import new_device, registration_caller
from cluster.http.handlers import handler
from cluster.service.auth.user_names import checked_skeletons
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine.commands import (
    AnyCommand,
    EnterGroup,
    RedeemDeviceInvite,
    RedeemTrackerInvite,
    RegisterWithInvite,
)
from state_machine.errors import Error, RuleError
from state_machine.schema.invites import InvitedNode, TrackerGrant
from trimaran.network.acceptor import unmap_ipv4
from trimaran.network.addresses import host_and_port
from trimaran.network.dialing import open_directly, receive_exactly
from trimaran.network.resolver import resolve_untrusted

ADDRESS_CHECK_SECONDS = 2.5  # This allows for one lost SYN, and ends before the client tries another node.


@handler
async def enter_group(service: Service, request: Request, args: t.EnterGroup) -> t.GroupEntryResponse:
    command = EnterGroup(args.group, hash_secret(args.secret), request.user, service.wall_ms())
    return await _redeem_group_invite(service, request, command, request.user)


@handler
async def register_with_invite(
    service: Service, request: Request, args: t.RegisterWithInvite
) -> t.GroupEntryResponse:
    """Create an account and redeem a group invite in one command."""
    device = new_device(request)
    secret_hash = hash_secret(args.secret)
    # A node on a user's device must record its owner first, which restricts who can create accounts.
    await service.claim_tracker()
    command = RegisterWithInvite(
        args.user, device, args.group, secret_hash, service.wall_ms(), checked_skeletons(args.user)
    )
    return await _redeem_group_invite(service, request, command, registration_caller(args.user, secret_hash))


async def _redeem_group_invite(
    service: Service, request: Request, command: AnyCommand, caller: str
) -> t.GroupEntryResponse:
    """Propose a command that redeems a group invite. Raises `ProblemError`.

    Wrong secrets are throttled like failed logins.
    """
    account = f"/invites/{request.group}"  # This cannot collide with a user, because user names have no "/".
    # Only a denied attempt stays counted. `exists=False` withholds the higher limit that real accounts get.
    service.attempts.begin(account, request.network, exists=False)
    try:
        outcome = await service.write(request, command, caller=caller)
    except ProblemError as problem:
        if problem.kind is not kinds.DENIED:
            service.attempts.cancel(account, request.network)
        raise
    service.attempts.succeed(account, request.network)
    return t.GroupEntryResponse(**outcome.value, revision=outcome.revision)


@handler
async def redeem_device_invite(service: Service, request: Request, args: t.RedeemDeviceInvite) -> t.Done:
    device = new_device(request)
    secret_hash = hash_secret(args.secret) if args.secret else device.login_key
    command = RedeemDeviceInvite(args.user, secret_hash, device, service.wall_ms(), service.token_expiry_ms())
    outcome = await service.write(request, command, caller=registration_caller(args.user, secret_hash))
    return t.Done(revision=outcome.revision)


@handler
async def join_node(service: Service, request: Request, args: t.JoinNode) -> t.JoinNodeResponse:
    """Admit a new node with a tracker invite, and return its certificates.

    The invite is redeemed last, after the response is ready, so that a failed request does not consume it.
    """
    body = args.body
    secret_hash = hash_secret(body.secret)
    service.require_correct_clock()
    await service.barrier()
    # Check the secret first, so that unauthenticated clients cannot cause signing work or Raft log
    # entries.
    _require_tracker_invite(service, request, secret_hash)
    skeletons = () if body.user is None else checked_skeletons(body.user)
    response = await service.authority.certify_node(body)
    account = None if body.user is None else (body.user, new_device(request))
    key = certificates.key_fingerprint(certificates.verify_csr(body.csr_pem))
    node = InvitedNode(body.id, body.raft, body.http, key)
    address = unmap_ipv4(request.http_request.remote or "")
    await service.write_idempotent(
        RedeemTrackerInvite(
            secret_hash,
            ca_pin_from_pem(response.ca_pem),
            node,
            account,
            address,
            service.wall_ms(),
            skeletons,
        )
    )
    return response


def _require_tracker_invite(service: Service, request: Request, secret_hash: str) -> None:
    """Raise `RuleError` unless the caller may use the tracker invite with this hash."""
    invite = service.state.invites_in_scope(TrackerGrant).get(secret_hash)
    if invite is None:
        raise RuleError(Error.INVITE_INVALID)
    # An invite that a node created is void once that node has been removed. An operator has no node id.
    issuing_node = invite.issuer.node_id if invite.issuer else None
    if issuing_node is not None and issuing_node not in service.members():
        raise RuleError(Error.INVITE_INVALID)
    # A device sends the secret of its request automatically, so an impostor may have received it.
    if peer_id := invite.grant.peer_id:
        peer, login_key = service.state.peers.get(peer_id), new_device(request).login_key
        if peer is None or not service.state.is_logged_in(peer.user, peer_id, login_key):
            raise RuleError(Error.INVITE_INVALID)


@handler
async def check_node_addresses(
    service: Service, request: Request, args: t.CheckNodeAddresses
) -> t.CheckNodeAddressesResponse:
    """Connect to addresses that the caller has chosen. A tracker invite grants full control anyway."""
    await service.barrier()
    _require_tracker_invite(service, request, hash_secret(args.secret))

    async def is_reached(address: str) -> bool:
        try:
            async with asyncio.timeout(ADDRESS_CHECK_SECONDS):
                with await open_directly(*host_and_port(f"https://{address}"), resolve_untrusted) as opened:
                    return await receive_exactly(opened, len(args.nonce)) == args.nonce.encode()
        except OSError, ValueError:
            return False

    results = await asyncio.gather(*map(is_reached, args.addresses))
    return t.CheckNodeAddressesResponse(reached=list(compress(args.addresses, results)))
