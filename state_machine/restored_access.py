"""Lists and revokes the access that a saved state grants, before a new cluster is created from it.

The old cluster may have removed members, devices and keys after the state was saved. Their daemons would reconnect
within seconds, so those removals must be repeated before the new cluster starts.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from . import commands as c
from .draft import Draft
from .recovery import REVISIONS_AHEAD
from .rules.registry import RULES
from .schema.invites import KeyGrant
from .state.state import State


def list_access(state: State) -> list[str]:
    """Return everything that can be revoked, as names such as `member:crew/ben`, sorted."""
    return sorted(_revocations(state, now_ms=0))


def revoke_access(state: State, names: Collection[str], now_ms: int) -> None:
    """Revoke entries of `list_access`. Unknown names are skipped, because one revocation can imply another.

    The caller must then call `begin_new_cluster`, which revokes all tokens.
    """
    for name in names:
        if (command := _revocations(state, now_ms).get(name)) is None:
            continue
        state.begin()
        RULES[type(command)](state, command, Draft(state.revision + 1, has_subscriber=False))
        state.undo.commit()
        state.revision += 1
        if isinstance(command, c.DisableUser):
            _end_sessions(state, command.user)
        elif isinstance(command, c.RemovePeer):
            _end_sessions(state, command.actor)


def _revocations(state: State, now_ms: int) -> dict[str, c.Command]:
    """Return the command that revokes each entry. Groups act through their owners, who cannot be removed."""
    found: dict[str, c.Command] = {}
    for user, account in state.users.items():
        if not account.is_disabled:
            found[f"user:{user}"] = c.DisableUser(user, now_ms, now_ms)
        for peer_id, peer in state.user_peers(user).items():
            found[f"device:{user}/{peer.name or peer_id}"] = c.RemovePeer(
                peer_id, user, now_ms, now_ms, now_ms
            )
    for group, row in state.groups.items():
        for user in state.human_members(group).keys() - {row.owner}:
            found[f"member:{group}/{user}"] = c.RemoveMember(group, user, row.owner, now_ms, now_ms)
        for key in state.invites_in_scope(KeyGrant, group).values():
            found[f"key:{group}/{key.id}"] = c.RevokeInvite("key", key.id, group, row.owner, now_ms, now_ms)
    for fingerprint, operator in state.operators.items():
        if not (operator.node_id or operator.revoked_ms):  # The operators of nodes are always revoked.
            found[f"operator:{operator.name}/{fingerprint[:16]}"] = c.RevokeOperator(fingerprint, now_ms)
    return found


def _end_sessions(state: State, user: str) -> None:
    """End all sessions of a user, including those that the old cluster issued after the state was saved."""
    account = state.users.get(user)
    assert account is not None
    state.users.put(user, replace(account, session_epoch=account.session_epoch + REVISIONS_AHEAD))
