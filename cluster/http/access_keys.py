"""Handlers for access keys, with which computers sign in to a group.

The admin's computer chooses the secret and sends only its hash. Wrong secrets are not counted as failed sign-ins: nobody can
guess one, and computers with a revoked key must not lock out the others behind their address.
"""

from __future__ import annotations

from msgspec.structs import asdict

from cluster.api import types as t
from cluster.api.group_links import hash_of
from cluster.http.handlers import handler
from cluster.service.key_peers import session_id_of
from cluster.service.request import Request
from cluster.service.service import Service
from cluster.service.sessions import key_ended
from state_machine.commands import CreateAccessKey
from state_machine.timestamps import rfc3339

from .swarms import certify
from .users import signed_session


@handler
async def list_access_keys(service: Service, request: Request, args: t.ListAccessKeys) -> t.AccessKeysAnswer:
    state, group = service.machine.state, args.group
    members = state.members.rows(group)
    keys = [
        t.AccessKeyView(
            name=key.name,
            group=group,
            user=user,
            write=members[user].role != "reader",
            made_by=key.made_by,
            made_at=rfc3339(members[user].since_ms),
            expires_at=rfc3339(key.expires_ms) if key.expires_ms else None,
            computers=len(state.peers_by_user.get(user, ())),
            running=sum(peer_id in state.leases for peer_id in state.peers_by_user.get(user, ())),
            is_expired=key.has_expired(service.wall_ms()),
        )
        for user, key in sorted(state.access_keys.rows(group).items())
    ]
    return t.AccessKeysAnswer(keys=keys)


@handler
async def create_access_key(service: Service, request: Request, args: t.CreateAccessKey) -> t.AccessKeyAnswer:
    body = args.body
    now_ms = service.wall_ms()
    # In whole seconds, as in sessions and tokens.
    expires_ms = (now_ms // 1000 + 1 + body.valid_seconds) * 1000 if body.valid_seconds else 0
    command = CreateAccessKey(
        args.group, body.name, body.secret_hash, body.write, expires_ms, request.user, now_ms
    )
    outcome = await service.write(request, command)
    key = t.AccessKeyView(
        name=body.name,
        group=args.group,
        user=outcome.value["user"],
        write=body.write,
        made_by=request.user,
        made_at=rfc3339(outcome.value["made_ms"]),
        expires_at=rfc3339(outcome.value["expires_ms"]) if expires_ms else None,
        computers=0,
    )
    return t.AccessKeyAnswer(key=key, revision=outcome.revision)


@handler
async def login_with_key(service: Service, request: Request, args: t.LoginWithKey) -> t.KeySessionAnswer:
    body = args.body
    await service.barrier()
    keys, secret_hash = service.machine.state.access_keys.rows(args.group), hash_of(body.secret)
    user = next((user for user, key in keys.items() if key.secret_hash == secret_hash), None)
    if user is None or keys[user].has_expired(service.wall_ms()):
        raise key_ended()
    service.key_peers.count_change(user)
    certificate_pem, _ = await certify(service, body.peer_id, body.csr_pem)
    session_id = session_id_of(body.peer_id, body.name)
    await service.key_peers.bind(user, session_id)
    session = signed_session(service, user, session_id, 0)
    return t.KeySessionAnswer(**asdict(session), certificate_pem=certificate_pem)
