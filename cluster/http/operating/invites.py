"""Handlers for invites and tracker links, with which a machine becomes a node.

`state_machine/rules/node_invites.py` decides whether one counts. So a node without a quorum never hands out the CA's key.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from cluster.api import certificates
from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.api.group_links import hash_of, new_secret, pin_of
from cluster.api.network.acceptor import plain_address
from cluster.http.group_links import ALL, stored_expiry
from cluster.http.handlers import handler
from cluster.http.swarms import problem_of_authority
from cluster.service.authority import Authority, AuthorityError
from cluster.service.problems import ProblemError, command_refused
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine.commands import CreateNodeInvite, EndNodeInvites, UseNodeInvite
from state_machine.errors import Error
from state_machine.invites import InvitedNode, NodeInvite
from state_machine.outcomes import Refused
from state_machine.state.rows import group_link_id
from state_machine.timestamps import rfc3339
from trimaran.hints import command_line


@handler
async def invite_node(service: Service, request: Request, args: t.InviteNode) -> t.InviteAnswer:
    secret, expires_ms = new_secret(), service.wall_ms() + args.valid_seconds * 1000
    with _authority(service) as authority:
        link = authority.tracker_link(args, secret)
    assert link.raft is not None
    await service.write_idempotent(
        await _creation(service, request, hash_of(secret), expires_ms, (args.id, link.raft))
    )
    return t.InviteAnswer(invite=str(link))


@handler
async def create_tracker_link(
    service: Service, request: Request, args: t.CreateTrackerLink
) -> t.TrackerLinkAnswer:
    body = args.body
    expires_ms = service.wall_ms() + body.valid_seconds * 1000
    outcome = await service.write(
        request, await _creation(service, request, body.secret_hash, expires_ms, None)
    )
    return t.TrackerLinkAnswer(
        link_id=group_link_id(body.secret_hash),
        expires_at=stored_expiry(service, service.machine.state.node_invites.get(body.secret_hash)),
        revision=outcome.revision,
    )


async def _creation(
    service: Service, request: Request, hashed: str, expires_ms: int, only_for: tuple[str, str] | None
) -> CreateNodeInvite:
    with _authority(service) as authority:
        pin = await authority.signing_pin()
    maker = request.operator
    return CreateNodeInvite(
        hashed, NodeInvite(maker.name, maker.key or None, maker.node_id, pin, expires_ms, only_for)
    )


@handler
async def list_tracker_links(
    service: Service, request: Request, _: t.ListTrackerLinks
) -> t.TrackerLinksAnswer:
    links = [
        t.TrackerLinkView(
            link_id=group_link_id(hashed),
            made_by=invite.made_by,
            expires_at=rfc3339(invite.expires_ms),
            used_by=invite.used_by.node_id if invite.used_by else None,
        )
        for hashed, invite in service.machine.state.node_invites.items()
        if service.wall_ms() < invite.kept_until_ms
    ]
    return t.TrackerLinksAnswer(links=sorted(links, key=lambda link: link.expires_at))


@handler
async def revoke_tracker_link(
    service: Service, request: Request, args: t.RevokeTrackerLink
) -> t.LinksEndedAnswer:
    link_id = args.link_id
    outcome = await service.write(request, EndNodeInvites(None if link_id == ALL else link_id))
    if link_id != ALL and not outcome.value["links_ended"]:
        raise ProblemError(
            kinds.NOT_FOUND,
            f"There is no tracker link {link_id!r} that can still be used.",
            field="link_id",
            hint=f"See the links: {command_line('invite', tracker=True, list=True)}",
        )
    return t.LinksEndedAnswer(links_ended=outcome.value["links_ended"], revision=outcome.revision)


@handler
async def join_node(service: Service, request: Request, args: t.JoinNode) -> t.JoinAnswer:
    """Prepare the whole answer first, and use the invite last. So a request that fails costs no invite."""
    body = args.body
    hashed = hash_of(body.secret)
    with _authority(service) as authority:
        await service.barrier()
        # Without the secret, a caller causes no work and no entry in the log.
        invite = service.machine.state.node_invites.get(hashed)
        if invite is None or invite.maker_node not in {None, *service.members()}:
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
        UseNodeInvite(hashed, pin_of(answer.ca_pem), node, account, address, service.wall_ms())
    )
    return answer


@contextmanager
def _authority(service: Service) -> Iterator[Authority]:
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
