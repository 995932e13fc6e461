"""Handlers that redeem invites. The state machine decides whether one is valid, so a node without a quorum grants nothing."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec.structs import asdict

from cluster.api import certificates
from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.api.invite_links import hash_of, pin_of
from cluster.api.network.acceptor import plain_address
from cluster.http.handlers import handler
from cluster.service.authority import Authority, AuthorityError
from cluster.service.key_peers import session_id_of
from cluster.service.problems import ProblemError, command_refused
from cluster.service.request import Request
from cluster.service.service import Service
from cluster.service.sessions import key_ended
from state_machine.commands import (
    AnyCommand,
    EnterGroup,
    RedeemDeviceInvite,
    RedeemTrackerInvite,
    RegisterWithInvite,
)
from state_machine.errors import Error
from state_machine.invites import DeviceGrant, InvitedNode, KeyGrant, TrackerGrant
from state_machine.outcomes import Refused

from .swarms import certify, problem_of_authority
from .users import last_session_expiry_ms, registration_caller, signed_session


@handler
async def enter_group(service: Service, request: Request, args: t.EnterGroup) -> t.EntryAnswer:
    hashed = hash_of(args.secret)
    command = EnterGroup(args.group, hashed, request.user, service.wall_ms())
    return await _redeem_group_invite(
        service, request, command, request.user, request.request_hash({"secret": hashed})
    )


@handler
async def register_with_invite(
    service: Service, request: Request, args: t.RegisterWithInvite
) -> t.EntryAnswer:
    password_hash = await service.passwords.hash(
        args.password,
        owner=request.owner,
        user=args.user,
        request_id=request.request_id,
        is_registration=True,
    )
    hashed = hash_of(args.secret)
    await service.claim_tracker()
    command = RegisterWithInvite(args.user, password_hash, args.group, hashed, service.wall_ms())
    request_hash = request.request_hash({"password": password_hash, "secret": hashed})
    return await _redeem_group_invite(
        service, request, command, registration_caller(args.user, hashed), request_hash
    )


async def _redeem_group_invite(
    service: Service, request: Request, command: AnyCommand, caller: str, request_hash: bytes
) -> t.EntryAnswer:
    """Execute a command that redeems a group invite. Wrong secrets count as failed sign-ins. Raises `ProblemError`."""
    account = f"/invites/{request.group}"  # no user name contains a "/"
    service.attempts.begin(account, request.network, exists=False)
    try:
        outcome = await service.write(request, command, caller=caller, request_hash=request_hash)
    except ProblemError as problem:
        if problem.kind is not kinds.DENIED:
            service.attempts.cancel(account, request.network)
        raise
    service.attempts.succeed(account, request.network)
    is_invite_void = outcome.value.get("is_invite_void", False)
    return t.EntryAnswer(
        asked=outcome.value["asked"], is_invite_void=is_invite_void, revision=outcome.revision
    )


@handler
async def login_with_key(service: Service, request: Request, args: t.LoginWithKey) -> t.KeySessionAnswer:
    """Sign in with an access key.

    A wrong secret does not count as a failed sign-in. Nobody can guess one, and devices with a revoked key must not lock
    out others behind the same address.
    """
    body = args.body
    await service.barrier()
    key = service.machine.state.valid_invite(KeyGrant, args.group, hash_of(body.secret), service.wall_ms())
    if key is None:
        raise key_ended()
    user = key.key_user
    service.key_peers.count_change(user)
    certificate_pem, _ = await certify(service, body.peer_id, body.csr_pem)
    session_id = session_id_of(body.peer_id, body.name)
    await service.key_peers.bind(user, session_id)
    session = signed_session(service, user, session_id, 0)
    return t.KeySessionAnswer(**asdict(session), certificate_pem=certificate_pem)


@handler
async def redeem_device_invite(service: Service, request: Request, args: t.RedeemDeviceInvite) -> t.Done:
    body = args.body
    hashed = hash_of(body.secret)
    await service.barrier()
    if hashed in service.machine.state.invites_of(DeviceGrant, body.user):
        # The certificate is discarded. Issuing it proves that the caller has the key of this peer id.
        await certify(service, body.peer_id, body.csr_pem)
    expiries_ms = last_session_expiry_ms(service, body.user), service.token_expiry_ms()
    command = RedeemDeviceInvite(
        body.user, hashed, body.peer_id, body.name, body.password_hash, service.wall_ms(), *expiries_ms
    )
    request_hash = request.request_hash({"secret": hashed})
    outcome = await service.write(
        request, command, caller=registration_caller(body.user, hashed), request_hash=request_hash
    )
    return t.Done(revision=outcome.revision)


@handler
async def join_node(service: Service, request: Request, args: t.JoinNode) -> t.JoinAnswer:
    """Prepare the whole answer first, and redeem the invite last. So a request that fails costs no invite."""
    body = args.body
    hashed = hash_of(body.secret)
    with cluster_authority(service) as authority:
        await service.barrier()
        # Without the secret, a caller causes no work and no entry in the log.
        invite = service.machine.state.invites_of(TrackerGrant).get(hashed)
        if invite is None or (invite.issuer and invite.issuer.node_id) not in {None, *service.members()}:
            raise command_refused(Refused(Error.INVITE_INVALID))
        answer = await authority.certify_node(body)
    account = None
    if body.account is not None:
        user, password = body.account.user, body.account.password
        account = (
            user,
            await service.passwords.hash(
                password, owner=request.owner, user=user, request_id=hashed, is_registration=True
            ),
        )
    key = certificates.key_fingerprint(certificates.request_key(body.csr_pem))
    node, address = (
        InvitedNode(body.id, body.raft, body.http, key),
        plain_address(request.http_request.remote or ""),
    )
    await service.write_idempotent(
        RedeemTrackerInvite(hashed, pin_of(answer.ca_pem), node, account, address, service.wall_ms())
    )
    return answer


@contextmanager
def cluster_authority(service: Service) -> Iterator[Authority]:
    """Yield the certificate authority, and turn its errors into `ProblemError`."""
    if service.authority is None:
        raise ProblemError(
            kinds.UNSUPPORTED,
            "This cluster runs without certificates (--insecure), so no node can join it with an invite.",
            hint="Set the cluster up without --insecure.",
        )
    service.require_right_clock()
    try:
        yield service.authority
    except AuthorityError as error:
        raise problem_of_authority(error) from None
