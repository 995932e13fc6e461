"""Rules that create, revoke and prune invites of every type.

A group's admins manage its invites and access keys, a user manages their own device invites, and operators
manage account and tracker invites. Invites are also revoked when their creator loses that permission (see
`revoke_grants`).
"""

from __future__ import annotations

import re
from collections.abc import Container
from typing import Any

import msgspec
from msgspec.structs import replace

from state_machine import limits
from state_machine.commands import CreateInvite, RecoverUser, RemovePeer, RevokeAllInvites, RevokeInvite
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.schema.fields import ROLE
from state_machine.schema.invites import (
    ALL,
    GRANTS,
    NEVER_MS,
    AnyGrant,
    DeviceGrant,
    GroupGrant,
    Invite,
    InviteType,
    KeyGrant,
    TrackerGrant,
    invite_subject,
)
from state_machine.schema.names import ACCESS_KEY_NAME_PATTERN
from state_machine.state.rows import DISCOVERY_SECRET, NO_PASSWORD, Member
from state_machine.state.state import State

from .audit_log import log_action
from .devices.peers import find_own_peer, remove_peer
from .operators import is_active_operator
from .permissions import remove_invites, remove_join_request, require_admin
from .registry import rule
from .swarms import emit_replicas_changed, lock_out_peers
from .users import find_user, log_out, revoke_account
from .validation import check_hash, check_limit


def _invites_max(invite_type: InviteType) -> int:
    return {
        "group": limits.GROUP_INVITES_PER_GROUP_MAX,
        "key": limits.ACCESS_KEYS_PER_GROUP_MAX,
        "device": limits.DEVICE_INVITES_PER_USER_MAX,
        "account": limits.ACCOUNT_INVITES_MAX,
        "tracker": limits.TRACKER_INVITES_MAX,
    }[invite_type]


def expiry_ms(grant: AnyGrant, now_ms: int, valid_seconds: int | None) -> int:
    """Return the expiry for a new invite. Raises `RuleError` if its type does not allow that lifetime.

    The proposer calls this, and the rules trust the `expires_ms` in a command. A `valid_seconds` of None or 0
    selects the default of the grant's type.
    """
    seconds = valid_seconds or grant.default_seconds
    if seconds is None:
        return NEVER_MS
    if seconds > grant.seconds_max:
        raise RuleError(Error.INVITE_LIFETIME_TOO_LONG, type=grant.type, days=grant.seconds_max // 86_400)
    # A key's tokens expire with the key, and use whole seconds.
    if isinstance(grant, KeyGrant):
        return (now_ms // 1000 + 1 + seconds) * 1000
    return now_ms + seconds * 1000


def require_invite_permission(state: State, invite_type: InviteType, subject: str, actor: str) -> None:
    """Raise `RuleError` unless the actor may manage the invites of this scope. An operator's actor is ""."""
    if invite_type in ("group", "key"):
        require_admin(state, subject, actor)
    elif invite_type == "device":
        find_user(state, actor)  # An access key has devices too, but is not a user.
        if subject != actor:
            raise RuleError(Error.USER_NOT_FOUND, user=subject)
    elif actor:
        # Account and tracker invites are closed to users. An empty actor passes, because the HTTP layer has
        # already checked the caller's certificate.
        raise RuleError(Error.OPERATOR_NOT_LISTED)


@rule
def create_invite(state: State, command: CreateInvite, draft: Draft) -> Any:
    """Store an invite, and return it as JSON, so that a repeated request reports the same expiry.

    A user's command has an `actor`. The command of an operator or a node has an `issuer` instead.
    """
    grant, issuer = command.grant, command.issuer
    require_invite_permission(state, grant.type, grant.subject, command.actor)
    if (
        issuer is not None
        and issuer.operator_key is not None
        and not is_active_operator(state, issuer.operator_key)
    ):
        raise RuleError(Error.OPERATOR_NOT_LISTED)
    made_by = command.actor or (issuer.name if issuer else "")
    invite: Invite[Any] = Invite(
        command.secret_hash, grant, made_by, command.at_ms, command.expires_ms, draft.revision, issuer
    )
    match grant:
        case GroupGrant():
            check_limit(grant.uses, "uses", 1, limits.GROUP_INVITE_USES_MAX)
            draft.emit("invite.added", f"/groups/{grant.group}/invites/{invite.id}", {"id": invite.id})
            log_action(state, draft, grant.group, command.at_ms, made_by, "create_invite", invite=invite.id)
        case KeyGrant():
            _add_key_member(state, draft, invite)
        case DeviceGrant():
            invite = _prepare_device_invite(state, draft, invite)
        case TrackerGrant(peer_id=peer_id) if peer_id:
            _announce_approval(state, draft, peer_id, command.secret_hash)
    return _store(state, invite)


def _announce_approval(state: State, draft: Draft, peer_id: str, secret_hash: str) -> None:
    """Tell a device that it may join the cluster. Raises `RuleError` unless it has asked with this hash."""
    groups = [
        group
        for group in sorted(state.role_groups_by_peer.get(peer_id, ()))
        if state.tracker_offers.get(group, peer_id) == secret_hash
    ]
    if not groups or (peer := state.peers.get(peer_id)) is None or peer.is_locked_out:
        raise RuleError(Error.INVITE_INVALID)
    draft.emit("peer.tracker_approved", f"/users/{peer.user}/peers/{peer_id}", {})
    for group in groups:
        emit_replicas_changed(draft, group)


def _store(state: State, invite: Invite[AnyGrant]) -> Any:
    check_hash(invite.secret_hash, "secret_hash")
    others, invites_max = state.invites.rows(invite.scope), _invites_max(invite.grant.type)
    if invite.secret_hash in others:
        raise RuleError(Error.INVITE_EXISTS)
    if len(others) >= invites_max:
        raise RuleError(
            Error.TOO_MANY_INVITES, type=invite.grant.type, subject=invite.grant.subject, limit=invites_max
        )
    state.put_invite(invite)
    # `credential_counts` already includes this invite, hence `>`.
    if state.credential_counts.get(invite.made_by, 0) > limits.CREDENTIALS_PER_USER_MAX:
        raise RuleError(Error.TOO_MANY_CREDENTIALS, limit=limits.CREDENTIALS_PER_USER_MAX)
    return msgspec.json.encode(invite)


def _add_key_member(state: State, draft: Draft, key: Invite[KeyGrant]) -> None:
    """Add the member row under which a new access key acts."""
    group, name = key.grant.group, key.grant.name
    if not re.fullmatch(ACCESS_KEY_NAME_PATTERN, name):
        raise RuleError(Error.INVALID_KEY_NAME, limit=limits.ACCESS_KEY_NAME_CHARS_MAX)
    if any(other.id == name for other in state.invites_in_scope(KeyGrant, group).values()):
        raise RuleError(Error.KEY_EXISTS, group=group, name=name)
    if len(state.revoked_keys.rows(key.made_by)) >= limits.REVOKED_KEYS_PER_CREATOR_MAX:
        # Revoking a key adds a revocation and must never fail, so the limit applies to creating one.
        raise RuleError(Error.TOO_MANY_REVOKED_KEYS)
    role: ROLE = "member" if key.grant.write else "reader"
    member = Member(
        role, since_ms=key.made_ms, epoch=draft.revision, role_epoch=draft.revision, key_hash=key.secret_hash
    )
    state.members.put(group, key.key_user, member)
    log_action(state, draft, group, key.made_ms, key.made_by, "create_key", name=name, role=role)


def _prepare_device_invite(state: State, draft: Draft, invite: Invite[DeviceGrant]) -> Invite[DeviceGrant]:
    """Return the invite to store. At the user's limit, drop the invite that expires first.

    Raises `RuleError` unless the inviting device, `grant.added_by`, belongs to the user.
    """
    grant = invite.grant
    find_own_peer(state, grant.added_by, grant.user)
    others = state.invites_in_scope(DeviceGrant, grant.user).values()
    if len(others) >= limits.DEVICE_INVITES_PER_USER_MAX:
        remove_invites(state, draft, [min(others, key=lambda other: (other.expires_ms, other.secret_hash))])
    # One secret can admit both a device and its tracker node. The two invites then expire together.
    tracker_invite = state.invites_in_scope(TrackerGrant).get(invite.secret_hash)
    if tracker_invite is None:
        return invite
    return replace(
        invite, grant=replace(grant, needs_tracker_invite=True), expires_ms=tracker_invite.expires_ms
    )


@rule
def recover_user(state: State, command: RecoverUser, draft: Draft) -> Any:
    """Revoke the credentials of an account or of one device, and return a device invite with which its user gets back in.

    The user may be disabled, so that the stolen credentials are gone before the account is enabled again.
    """
    user = find_user(state, command.user)
    if command.peer_id:
        remove_lost_peer(state, command, draft)
    else:
        changed = replace(user, password_hash=NO_PASSWORD)
        revoke_account(state, draft, command, changed, may_resume=False)
        lock_out_peers(state, command.user, command.at_ms)
    grant = DeviceGrant(command.user)
    invite = Invite(
        command.secret_hash,
        grant,
        made_by="",
        made_ms=command.at_ms,
        expires_ms=command.expires_ms,
        revision=draft.revision,
    )
    return _store(state, invite)


def remove_lost_peer(state: State, command: RecoverUser, draft: Draft) -> None:
    """Remove a device as its user would. Also revoke the password, which a thief may have set, and its logins."""
    user = command.user
    state.users.put(user, replace(find_user(state, user), password_hash=NO_PASSWORD))
    for peer_id, peer in state.user_peers(user).items():
        if peer.used_password:
            log_out(state, peer_id, command.at_ms, may_resume=False)
    remove_peer(state, RemovePeer(command.peer_id, user, command.at_ms, command.token_expiry_ms), draft)


@rule
def revoke_invite(state: State, command: RevokeInvite, draft: Draft) -> dict[str, int]:
    """Revoke one invite, or all invites of a scope, with the join requests that were made with them."""
    subject, wanted_id = invite_subject(command.invite_type, command.group, command.actor), command.invite_id
    require_invite_permission(state, command.invite_type, subject, command.actor)
    is_all = wanted_id == ALL and command.invite_type != "key"  # An access key may be named "all".
    invites = state.invites_in_scope(GRANTS[command.invite_type], subject).values()
    revoked = [invite for invite in invites if is_all or invite.id == wanted_id]
    if not revoked and is_all:
        return {"invites_revoked": 0}
    if not revoked:
        raise RuleError(Error.INVITE_NOT_FOUND, type=command.invite_type, subject=subject, id=wanted_id)
    if command.invite_type == "key":
        log_action(state, draft, subject, command.at_ms, command.actor, "revoke_key", name=wanted_id)
    elif command.invite_type == "group":
        log_action(state, draft, subject, command.at_ms, command.actor, "revoke_invite", invite=wanted_id)
        revoked_ids = {invite.id for invite in revoked}
        for user, request in sorted(state.join_requests.rows(subject).items()):
            if request.invite_id in revoked_ids:
                remove_join_request(state, draft, subject, user, "invite_revoked")
    return {"invites_revoked": remove_invites(state, draft, revoked, command.token_expiry_ms)}


@rule
def revoke_all_invites(state: State, command: RevokeAllInvites, draft: Draft) -> None:
    """Revoke the invites of every type as part of a CA rotation. A planned one keeps the access keys."""
    types = GRANTS.keys() - {"key"} if command.is_planned else GRANTS.keys()
    remove_invites(state, draft, state.all_invites(*types), command.token_expiry_ms)
    if not command.is_planned:
        state.discovery_secrets.discard(DISCOVERY_SECRET)  # The leader creates a new one.
    # A removed node that stores an operator's key still controls the cluster, and may even have run this rotation.
    in_control = {
        *command.node_ids,
        *(row.node_id for row in state.operators.values() if not row.revoked_ms),
    }
    state.tracker_devices.drop_where(lambda node_id, _: node_id not in in_control)


def prune_invites(
    state: State, draft: Draft, before_ms: int, partitions: Container[int], *, is_clock_new: bool
) -> int:
    """Remove the invites that expired before `before_ms` in some hash partitions, and return their number.

    A clock that has just started or jumped may be wrong. With `is_clock_new`, only scopes that are at least
    half full are pruned, and access keys are never pruned.
    """

    def may_prune(invite: Invite[AnyGrant], scope_size: int) -> bool:
        if not is_clock_new:
            return True
        return invite.grant.type != "key" and 2 * scope_size >= _invites_max(invite.grant.type)

    expired = [
        invite
        for _, invites in state.invites.items_in(partitions)
        for invite in invites.values()
        if invite.retained_until_ms < before_ms and may_prune(invite, len(invites))
    ]
    # The tokens of an access key expire with the key, so none of them is valid after `before_ms`.
    return remove_invites(state, draft, expired, token_expiry_ms=before_ms)
