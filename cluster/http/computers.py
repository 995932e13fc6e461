"""Handlers for the several computers of a person: device links, and the runs of a peer.

As with group links, the client chooses every secret and sends its hash.
"""

from __future__ import annotations

from cluster.api import types as t
from cluster.api.group_links import hash_of
from cluster.http.handlers import handler
from cluster.service.access import require_own_peer
from cluster.service.authority import AuthorityError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import commands as c
from state_machine import queries
from state_machine.commands import CreateDeviceLink, EndDeviceLinks, RecoverUser, UseDeviceLink

from .group_links import stored_expiry
from .swarms import problem_of_authority
from .users import check_password, last_session_expiry_ms, registration_caller


@handler
async def create_device_link(
    service: Service, request: Request, args: t.CreateDeviceLink
) -> t.DeviceLinkAnswer:
    body = args.body
    await service.barrier()
    await require_own_peer(service, request)
    user, peer_id = request.user, args.peer_id
    state = service.machine.state
    # Not on the caller's word: a thief with a session could then replace a password that the user has chosen.
    keeps_account_password = (
        body.kept_password is not None
        and queries.peer_with_password(state, user, hash_of(body.kept_password)) is None
        and await check_password(
            service, request, user, body.kept_password, queries.password_hash(state, user)
        )
    )
    now_ms = service.wall_ms()
    expires_ms = now_ms + body.valid_seconds * 1000
    command = CreateDeviceLink(
        peer_id, body.secret_hash, expires_ms, body.is_for_copy, keeps_account_password, user, now_ms
    )
    outcome = await service.write(request, command, request_hash=request.request_hash({"kept_password": ""}))
    link = service.machine.state.device_links.get(user, body.secret_hash)
    return t.DeviceLinkAnswer(expires_at=stored_expiry(service, link), revision=outcome.revision)


@handler
async def revoke_device_links(
    service: Service, request: Request, _: t.RevokeDeviceLinks
) -> t.LinksEndedAnswer:
    outcome = await service.write(request, EndDeviceLinks(request.user, service.wall_ms()))
    return t.LinksEndedAnswer(links_ended=outcome.value["links_ended"], revision=outcome.revision)


@handler
async def recover_user(service: Service, request: Request, args: t.RecoverUser) -> t.DeviceLinkAnswer:
    body = args.body
    now_ms = service.wall_ms()
    expires_ms = now_ms + body.valid_seconds * 1000
    command = RecoverUser(args.user, body.secret_hash, expires_ms, now_ms, service.token_expiry_ms())
    outcome = await service.write(request, command)
    link = service.machine.state.device_links.get(args.user, body.secret_hash)
    return t.DeviceLinkAnswer(expires_at=stored_expiry(service, link), revision=outcome.revision)


@handler
async def use_device_link(service: Service, request: Request, args: t.UseDeviceLink) -> t.Done:
    body = args.body
    hashed = hash_of(body.secret)
    await service.barrier()
    if service.authority is not None and service.machine.state.device_links.get(body.user, hashed):
        try:  # only as a proof of the key: nobody may take the id of another person's peer
            await service.authority.certify_peer(body.peer_id, body.csr_pem)
        except AuthorityError as error:
            raise problem_of_authority(error) from None
    expiries_ms = last_session_expiry_ms(service, body.user), service.token_expiry_ms()
    command = UseDeviceLink(
        body.user, hashed, body.peer_id, body.name, body.password_hash, service.wall_ms(), *expiries_ms
    )
    request_hash = request.request_hash({"secret": hashed})
    outcome = await service.write(
        request, command, caller=registration_caller(body.user, hashed), request_hash=request_hash
    )
    return t.Done(revision=outcome.revision)


@handler
async def claim_run(service: Service, request: Request, args: c.ClaimRun) -> t.RunAnswer:
    outcome = await service.write(request, args)
    return t.RunAnswer(run=outcome.value, revision=outcome.revision)
