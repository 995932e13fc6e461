"""Lists and revokes the access that a saved state grants, before a new cluster is created from it.

The old cluster may have removed members, devices and keys after the state was saved. Their daemons would reconnect
within seconds, so those removals must be repeated before the new cluster starts.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import NamedTuple

from . import commands as c
from .draft import Draft
from .rules.invites import remove_lost_peer
from .rules.registry import RULES
from .schema.invites import KeyGrant
from .state.state import State


class _Entry(NamedTuple):
    name: str  # Such as `member:crew/ben`.
    revoke: Callable[[Draft], object]
    user: str = ""  # The account that the access depends on, if any.


def list_access(state: State) -> list[str]:
    """Return the sorted names of everything that has access."""
    disabled = {user for user, account in state.users.items() if account.is_disabled}
    return sorted(entry.name for entry in _entries(state, now_ms=0) if entry.user not in disabled)


def describe_access(state: State) -> list[str]:
    """Return `list_access` for a review: with each member's role, the owners of the groups, and the invites."""
    roles = {
        f"member:{group}/{user}": member.role
        for group in state.groups
        for user, member in state.human_members(group).items()
    }
    lines = {name for name in list_access(state) if name not in roles}
    lines |= {f"{name} ({role})" for name, role in roles.items()}
    for invite in state.all_invites("tracker", "account", "device", "group"):
        lines.add(f"invite:{invite.scope.rstrip('/')}/{invite.id} (from {invite.made_by})")
    return sorted(lines)


def revoke_access(state: State, names: Collection[str], now_ms: int) -> None:
    """Revoke entries of `list_access`. Unknown names are skipped, because one revocation can imply another.

    The caller must then call `begin_new_cluster`, which revokes all tokens.
    """
    for name in names:
        for entry in [entry for entry in _entries(state, now_ms) if entry.name == name]:
            state.begin()
            entry.revoke(Draft(state.revision + 1, has_subscriber=False))
            state.undo.commit()
            state.revision += 1


def _entries(state: State, now_ms: int) -> Iterator[_Entry]:
    """Yield all access. Groups act through their owners, who cannot be removed."""

    def rule_for(command: c.Command) -> Callable[[Draft], object]:
        return partial(RULES[type(command)], state, command)

    for user in state.users:
        yield _Entry(f"user:{user}", rule_for(c.DisableUser(user, now_ms, now_ms)), user)
        for peer_id, peer in state.user_peers(user).items():
            device = peer.name or f"unnamed/{peer_id}"  # No name contains a slash.
            recovery = c.RecoverUser(user, "", now_ms, now_ms, now_ms, peer_id)  # As in `device lost`.
            yield _Entry(f"device:{user}/{device}", partial(remove_lost_peer, state, recovery), user)
    for group, row in state.groups.items():
        for user in state.human_members(group).keys() - {row.owner}:
            removal = c.RemoveMember(group, user, row.owner, now_ms, now_ms)
            yield _Entry(f"member:{group}/{user}", rule_for(removal), user)
        for key in state.invites_in_scope(KeyGrant, group).values():
            revocation = c.RevokeInvite("key", key.id, group, row.owner, now_ms, now_ms)
            yield _Entry(f"key:{group}/{key.id}", rule_for(revocation))
    for fingerprint, operator in state.operators.items():
        if not (operator.node_id or operator.revoked_ms):  # The operators of nodes are always revoked.
            name = f"operator:{operator.name}/{fingerprint[:16]}"
            yield _Entry(name, rule_for(c.RevokeOperator(fingerprint, now_ms)))
