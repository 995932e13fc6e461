"""HTTP handlers that redeem invites: to join a group, register, add a device or node, or use an access key.

Every redemption needs a write or a linearizable read, so a node without a quorum grants nothing. Only the
hash of an invite's secret is written to the Raft log.

An invite is a bearer secret, and its *grant* says what it admits. An *access key* is a reusable invite with
which servers use one group without an account. Except for an access key, the authoritative check of an invite
is in the state machine's rule, which redeems it atomically. A *barrier* waits until this node has applied
every committed write. `request.owner` is the name under which the caller's quotas are counted.

`service.write` executes a command at most once per caller name and Idempotency-Key, and recognizes a retry by
its request hash. That hash is written to the Raft log, so pass `request.request_hash` a replacement for each
secret field of the body. A request without a session gets its caller name from `registration_caller`.
"""

from __future__ import annotations

from msgspec.structs import asdict

from cluster.api import certificates
from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.api.invite_links import ca_pin_from_pem, hash_secret
from cluster.api.network.acceptor import unmap_ipv4
from cluster.http.endpoints.peers import certify
from cluster.http.endpoints.users import last_session_expiry_ms, registration_caller, signed_session
from cluster.http.handlers import handler
from cluster.service.auth.sessions import key_inactive_error
from cluster.service.authority import Authority
from cluster.service.peers.key_peers import key_session_id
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
from state_machine.schema.invites import DeviceGrant, InvitedNode, KeyGrant, TrackerGrant


@handler
async def enter_group(service: Service, request: Request, args: t.EnterGroup) -> t.GroupEntryResponse:
    """Redeem a group invite for the signed-in user."""
    secret_hash = hash_secret(args.secret)
    command = EnterGroup(args.group, secret_hash, request.user, service.wall_ms())
    return await _redeem_group_invite(
        service, request, command, request.user, request.request_hash({"secret": secret_hash})
    )


@handler
async def register_with_invite(
    service: Service, request: Request, args: t.RegisterWithInvite
) -> t.GroupEntryResponse:
    """Create an account and redeem a group invite in one command."""
    password_hash = await service.passwords.hash(
        args.password,
        owner=request.owner,
        user=args.user,
        request_id=request.request_id,
        is_registration=True,
    )
    secret_hash = hash_secret(args.secret)
    # A node on a user's device must record its owner first, which restricts who can create accounts.
    await service.claim_tracker()
    command = RegisterWithInvite(args.user, password_hash, args.group, secret_hash, service.wall_ms())
    request_hash = request.request_hash({"password": password_hash, "secret": secret_hash})
    return await _redeem_group_invite(
        service, request, command, registration_caller(args.user, secret_hash), request_hash
    )


async def _redeem_group_invite(
    service: Service, request: Request, command: AnyCommand, caller: str, request_hash: bytes
) -> t.GroupEntryResponse:
    """Propose a command that redeems a group invite. Raises `ProblemError`.

    Wrong secrets are throttled like failed sign-ins.
    """
    account = f"/invites/{request.group}"  # This cannot collide with a user, because user names have no "/".
    # `begin` counts the attempt as failed in advance, and `cancel` or `succeed` takes that back. So only a
    # denied attempt stays counted. `exists=False` withholds the higher limit that real accounts get.
    service.attempts.begin(account, request.network, exists=False)
    try:
        outcome = await service.write(request, command, caller=caller, request_hash=request_hash)
    except ProblemError as problem:
        if problem.kind is not kinds.DENIED:
            service.attempts.cancel(account, request.network)
        raise
    service.attempts.succeed(account, request.network)
    is_invite_void = outcome.value.get("is_invite_void", False)
    return t.GroupEntryResponse(
        asked=outcome.value["asked"], is_invite_void=is_invite_void, revision=outcome.revision
    )


@handler
async def login_with_key(service: Service, request: Request, args: t.LoginWithKey) -> t.KeySessionResponse:
    """Sign in with an access key, bind the peer to the key, and issue the peer's certificate.

    Wrong secrets are not throttled as failed sign-ins. Secrets are too long to guess, and devices with a
    revoked key must not lock out other devices behind the same address.
    """
    body = args.body
    await service.barrier()
    key = service.state.valid_invite(KeyGrant, args.group, hash_secret(body.secret), service.wall_ms())
    if key is None:
        raise key_inactive_error()
    user = key.key_user
    service.key_peers.charge_write(user)  # Apply the key's write rate limit before the costly signing.
    certificate_pem, _ = await certify(service, body.peer_id, body.csr_pem)
    session_id = key_session_id(body.peer_id, body.name)
    await service.key_peers.bind(user, session_id)
    # An access key has no session epoch. Its sessions are valid while the key exists.
    session = signed_session(service, user, session_id, epoch=0)
    return t.KeySessionResponse(**asdict(session), certificate_pem=certificate_pem)


@handler
async def redeem_device_invite(service: Service, request: Request, args: t.RedeemDeviceInvite) -> t.Done:
    """Add a device to an account. The device signs in afterwards, with the password whose hash it sends."""
    body = args.body
    secret_hash = hash_secret(body.secret)
    await service.barrier()
    # An unknown invite is still proposed: the rule rejects it, unless the request is a retry whose result is
    # in the idempotency cache. Such a command names no peer, in case the invite is created in the meantime.
    proven_peer_id = ""
    if secret_hash in service.state.invites_in_scope(DeviceGrant, body.user):
        # The certificate is discarded. Issuing it proves that the caller has the key of this peer id.
        await certify(service, body.peer_id, body.csr_pem)
        proven_peer_id = body.peer_id
    command = RedeemDeviceInvite(
        body.user,
        secret_hash,
        proven_peer_id,
        body.name,
        body.password_hash,
        # If the rule revokes any sessions or tokens, it keeps the revocations until these times.
        session_expiry_ms=last_session_expiry_ms(service, body.user),
        token_expiry_ms=service.token_expiry_ms(),
        at_ms=service.wall_ms(),
    )
    request_hash = request.request_hash({"secret": secret_hash})
    outcome = await service.write(
        request, command, caller=registration_caller(body.user, secret_hash), request_hash=request_hash
    )
    return t.Done(revision=outcome.revision)


@handler
async def join_node(service: Service, request: Request, args: t.JoinNode) -> t.JoinNodeResponse:
    """Admit a new node with a tracker invite, and return its certificates.

    The invite is redeemed last, after the response is ready, so that a failed request does not consume it.
    """
    body = args.body
    secret_hash = hash_secret(body.secret)
    authority = cluster_authority(service)
    await service.barrier()
    # Check the secret first, so that unauthenticated clients cannot cause signing work or Raft log
    # entries.
    invite = service.state.invites_in_scope(TrackerGrant).get(secret_hash)
    if invite is None:
        raise RuleError(Error.INVITE_INVALID)
    # An invite that a node created is void once that node has been removed. An operator has no node id.
    issuing_node = invite.issuer.node_id if invite.issuer else None
    if issuing_node is not None and issuing_node not in service.members():
        raise RuleError(Error.INVITE_INVALID)
    response = await authority.certify_node(body)
    account = None
    if body.account is not None:
        user, password = body.account.user, body.account.password
        # The salt is derived from `request_id`, so that a retry produces the same hash. This route has no
        # Idempotency-Key, so the hash of the secret takes its place.
        password_hash = await service.passwords.hash(
            password, owner=request.owner, user=user, request_id=secret_hash, is_registration=True
        )
        account = (user, password_hash)
    key = certificates.key_fingerprint(certificates.verify_csr(body.csr_pem))
    node = InvitedNode(body.id, body.raft, body.http, key)
    address = unmap_ipv4(request.http_request.remote or "")
    await service.write_idempotent(
        RedeemTrackerInvite(
            secret_hash, ca_pin_from_pem(response.ca_pem), node, account, address, service.wall_ms()
        )
    )
    return response


def cluster_authority(service: Service) -> Authority:
    """Return the certificate authority. Raises `ProblemError` if there is none, or if this node's clock is wrong."""
    if service.authority is None:
        raise ProblemError(
            kinds.UNSUPPORTED,
            "This cluster runs without certificates (--insecure), so no node can join it with an invite.",
            hint="Set the cluster up without --insecure.",
        )
    service.require_correct_clock()
    return service.authority
