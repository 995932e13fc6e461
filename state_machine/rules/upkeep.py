"""Rules for the upkeep of the state: removing what has expired, noting a new CA, and raising the level of the log.

The nodes propose these commands themselves; `machine.py` calls one rule for each.
"""

from __future__ import annotations

from collections.abc import Sized
from typing import Any

from state_machine import limits
from state_machine.commands import NoteCa, Prune, RaiseLevel
from state_machine.draft import Draft
from state_machine.levels import LEVEL, WRONG_CLOCK_LEVEL, NewerLogError
from state_machine.names import is_sha256
from state_machine.outcomes import Code
from state_machine.state.state import State


def prune(state: State, command: Prune, draft: Draft) -> Any:
    """Remove revocations, revoked sessions, invitations, group links, rejections and retired keys that have expired.

    The leader's clock may be ahead, and be set back later. So a revoked session leaves its expiry as the user's floor:
    every session of the user that expires until then stays ended. With a right clock they have all expired anyway.

    While the clock is new, only tables that are half full are pruned. On a laptop it may always be new.
    """
    doubts_clocks = state.level >= WRONG_CLOCK_LEVEL
    waits = doubts_clocks and command.is_clock_new
    before_ms = command.before_ms

    def is_due(table: Sized, rows_max: int) -> bool:
        return not waits or 2 * len(table) >= rows_max

    revocations = [
        (group, key)
        for group, rows in state.revocations.items()
        if is_due(rows, limits.REVOCATIONS_PER_GROUP_MAX) or is_due(state.revocations, limits.REVOCATIONS_MAX)
        for key, row in rows.items()
        if row.expires_ms < before_ms
    ]
    sessions = [
        (user, session_id, row.expires_ms)
        for user, rows in state.revoked_sessions.items()
        if is_due(state.revoked_sessions, limits.REVOKED_SESSIONS_MAX)
        for session_id, row in rows.items()
        if row.expires_ms < before_ms
    ]
    invitations = [
        key
        for key, row in state.invitations.items()
        if row.expires_ms < before_ms and is_due(state.invitations, limits.INVITATIONS_MAX)
    ]
    links = [
        (group, key)
        for group, rows in state.group_links.items()
        if is_due(rows, limits.GROUP_LINKS_PER_GROUP_MAX)
        for key, row in rows.items()
        if row.expires_ms < before_ms
    ]
    rejections = [
        (group, user)
        for group, rows in state.rejections.items()
        if is_due(rows, limits.REJECTIONS_PER_GROUP_MAX)
        for user, row in rows.items()
        if row.until_ms < before_ms
    ]
    keys = [
        key_id
        for key_id, row in state.signing_keys.items()
        if row.valid_until_ms is not None and row.valid_until_ms < before_ms
        if is_due(state.signing_keys, limits.SIGNING_KEYS_MAX)
    ]
    for group, key in revocations:
        state.revocations.drop(group, key)
    for user, session_id, expires_ms in sessions:
        state.revoked_sessions.drop(user, session_id)
        if doubts_clocks and user in state.users:
            state.session_floors.put(user, max(expires_ms, state.session_floors.get(user) or 0))
    for key in invitations:
        state.invitations.drop(key)
    for group, key in links:
        state.group_links.drop(group, key)
    for group, user in rejections:
        state.rejections.drop(group, user)
    for key_id in keys:
        state.signing_keys.drop(key_id)
    callers = 0 if waits else state.requests.prune(before_ms)
    pruned = len(revocations) + len(sessions) + len(invitations) + len(links) + len(rejections) + len(keys)
    if is_due(state.node_invites, limits.NODE_INVITES_MAX):
        pruned += state.drop_node_invites(lambda _, invite: invite.kept_until_ms < before_ms)
    if pruned or callers:
        draft.touch()
    return {"pruned": pruned}


def note_ca(state: State, command: NoteCa, draft: Draft) -> Any:
    if not is_sha256(command.key):
        return draft.refuse(Code.INVALID, "a CA is known by a SHA-256 in hex: 64 characters", "key")
    if command.key not in state.new_cas:
        state.new_cas.put(command.key, command.at_ms)
        draft.touch()
    return None


def raise_level(state: State, command: RaiseLevel, draft: Draft) -> Any:
    if command.level > LEVEL:
        raise NewerLogError(command.level)
    if command.level > state.level:
        state.level = command.level
        draft.touch()
    return None
