"""Handlers for tokens, their revocations, and the keys that verify them. `dispatcher.py` calls them."""

from __future__ import annotations

from base64 import urlsafe_b64encode

from cluster.api import types as t
from cluster.api.tokens import Claims
from cluster.http.groups import require_admin, require_member
from cluster.http.pagination import paginate
from cluster.http.swarms import not_your_peer, own_peer_id_of
from cluster.http.users import require_signing, within_key
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import queries
from state_machine.commands import NoteHeard
from state_machine.rules.offline_time import offline_seconds
from state_machine.state.rows import peer_of_session, revocation_key
from state_machine.timestamps import rfc3339


def _token_seconds(service: Service, group: str) -> int:
    return offline_seconds(service.machine.state, group) or int(service.settings.token_seconds)


async def issue_token(service: Service, request: Request) -> t.TokenAnswer:
    body: t.TokenBody = request.body
    await require_member(service, request)
    peer = queries.peer(service.machine.state, body.peer_id)
    if peer is None or peer.user != request.user:
        raise not_your_peer(body.peer_id)
    if request.is_of_key and peer_of_session(request.session.session_id) != body.peer_id:
        raise not_your_peer(body.peer_id)
    require_signing(service)
    issued_at_ms = service.wall_ms() // 1000 * 1000
    expires_at_ms = within_key(
        service, request.user, issued_at_ms + _token_seconds(service, request.group) * 1000
    )
    epoch = queries.token_epoch(service.machine.state, request.group, request.user)
    group_id = queries.group_id(service.machine.state, request.group)
    claims = Claims(
        user=request.user,
        peer_id=body.peer_id,
        group=request.group,
        epoch=epoch,
        issued_at_ms=issued_at_ms,
        expires_at_ms=expires_at_ms,
        group_id=group_id,
    )
    return t.TokenAnswer(
        token=service.keys.sign_token(claims),
        epoch=epoch,
        issued_at_ms=issued_at_ms,
        expires_at_ms=expires_at_ms,
        group_id=group_id,
    )


async def list_revocations(service: Service, request: Request) -> t.RevocationsAnswer:
    await require_member(service, request)
    # A revocation that is renewed gets a higher epoch, so it moves to a later page and is never missed.
    revocations, cursor = paginate(
        service,
        request,
        queries.revocations(service.machine.state, request.group),
        key=lambda row: (row.epoch, f"{row.user}/{row.manifest_id}"),
        view=lambda row: t.RevocationView(
            group=request.group, user=row.user, manifest_id=row.manifest_id, epoch=row.epoch
        ),
        is_urgent=True,  # a member who inflates other lists must not use up the quota that this one needs
    )
    return t.RevocationsAnswer(
        revocations=revocations,
        next=cursor,
        editors=queries.editors(service.machine.state, request.group),
        guest_links=queries.allows_guest_links(service.machine.state, request.group),
        offline_seconds=_token_seconds(service, request.group),
    )


async def list_unaware_peers(service: Service, request: Request) -> t.UnawareAnswer:
    if request.params["user"] == request.user:  # who has removed a computer
        await require_member(service, request)
    else:
        await require_admin(service, request, "see who has not heard of a removal")
    state = service.machine.state
    revocation = state.revocations.get(request.group, revocation_key(request.params["user"], ""))
    if revocation is None:
        return t.UnawareAnswer(peers=[])
    service.row_rate.take(request, len(state.members.rows(request.group)))
    peers = [
        t.UnawarePeer(peer_id=peer.peer_id, user=peer.user, running=peer.counter is not None)
        for peer in queries.unaware_peers(state, request.group, revocation)
    ]
    return t.UnawareAnswer(peers=peers, until=rfc3339(revocation.expires_ms))


async def note_heard(service: Service, request: Request) -> t.Done:
    peer_id, epoch = await own_peer_id_of(service, request), request.body.epoch
    if epoch > (service.machine.state.heard_epochs.get(peer_id) or 0):
        await service.write_for(request, NoteHeard(peer_id, request.user, epoch))
    return t.Done()


async def list_signing_keys(service: Service, request: Request) -> t.KeysAnswer:
    await service.wait_until_fresh(request)
    keys = [
        t.SigningKeyView(
            key_id=key_id,
            node_id=key.node_id,
            public_key=urlsafe_b64encode(key.public_key).rstrip(b"=").decode(),
            valid_until_ms=key.valid_until_ms,
        )
        for key_id, key in queries.signing_keys(service.machine.state).items()
    ]
    return t.KeysAnswer(keys=keys)
