"""Rules for members' reports about misbehaving peers, and for lifting bans.

- Corrupt pieces: reports by `BAN_REPORTERS` members ban the peer in the group until an admin lifts the ban.
  Only reports by admins count against an admin's peer. The audit log names the reporters.
- Unreachable or stalled: reports by `UNREACHABLE_REPORTERS` members hide the peer in one swarm until it
  announces again.

Reports by the peer's own user, by readers, by access keys and by former members are ignored. After a peer is
hidden or its ban is lifted, reports by the same members are ignored for `REPORTERS_IGNORED_MS`.

Readers and access keys (credentials with which servers use a group without an account) are the members that
are not *trusted*. An ignored report still succeeds.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from state_machine import limits
from state_machine.commands import LiftBan, ReportPeer
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.rules.audit_log import log_action
from state_machine.rules.permissions import require_admin, require_member
from state_machine.rules.registry import rule
from state_machine.state.rows import Ban, Reporters, SwarmEntry, swarm_key
from state_machine.state.state import State


@rule
def report_peer(state: State, command: ReportPeer, draft: Draft) -> Any:
    """Record a report, and return whether the peer is now banned, and whether it is hidden or offline."""
    group, name, manifest_id = command.group, command.name, command.manifest_id
    require_member(state, group, command.actor)
    key = swarm_key(group, name, manifest_id)
    swarm_entry = state.swarm_entry(key, command.peer_id)
    peer = state.peers.get(command.peer_id)
    if (
        swarm_entry is None
        or peer is None
        or state.newest_version_with_manifest(group, name, manifest_id) is None
    ):
        raise RuleError(Error.PEER_NOT_IN_SWARM, group=group, name=name)
    if peer.user != command.actor and state.is_trusted_member(group, command.actor):
        if command.fault == "bad_piece":
            _record_bad_piece(state, command, draft)
        else:
            _record_unreachable(state, command, draft, key, swarm_entry)
    return {
        "banned": state.bans.get(group, command.peer_id) is not None,
        "hidden": not state.is_visible(
            command.peer_id, state.swarm_entry(key, command.peer_id) or swarm_entry
        ),
    }


def _record_bad_piece(state: State, command: ReportPeer, draft: Draft) -> None:
    group, peer_id, actor = command.group, command.peer_id, command.actor
    if state.bans.get(group, peer_id) is not None:
        return
    before = state.reporters.get(group, peer_id) or Reporters(users=())
    is_ignored = actor in before.ignored and command.at_ms < before.ignored_until_ms
    if is_ignored or not _report_counts(state, command, actor):
        return
    # Roles may have changed since the earlier reports.
    users = tuple(user for user in before.users if _report_counts(state, command, user))
    if actor not in users:
        users = (*users, actor)
    elif users == before.users:
        return
    if len(users) < limits.BAN_REPORTERS:
        state.reporters.put(group, peer_id, replace(before, users=users))
        return
    state.reporters.discard(group, peer_id)
    state.bans.put(group, peer_id, Ban(command.at_ms, draft.revision, users))
    draft.emit("peer.banned", f"/groups/{group}/bans/{peer_id}", {"peer_id": peer_id})
    for user in users:
        log_action(state, draft, group, command.at_ms, user, "report_bad_piece", peer_id=peer_id)
    # The empty actor stands for the cluster itself.
    log_action(state, draft, group, command.at_ms, "", "ban", peer_id=peer_id)


def _report_counts(state: State, command: ReportPeer, user: str) -> bool:
    """Return whether this user's report of a corrupt piece counts. Only admins count against an admin's peer."""
    if not state.is_trusted_member(command.group, user):
        return False
    peer = state.peers.get(command.peer_id)
    accused = state.members.get(command.group, peer.user) if peer is not None else None
    return accused is None or not accused.is_admin or state.members.rows(command.group)[user].is_admin


def _record_unreachable(
    state: State, command: ReportPeer, draft: Draft, key: str, swarm_entry: SwarmEntry
) -> None:
    if not state.is_visible(command.peer_id, swarm_entry) or command.actor in swarm_entry.reporters:
        return
    if command.actor in swarm_entry.ignored and command.at_ms < swarm_entry.ignored_until_ms:
        return
    users = (*_trusted_among(state, command.group, swarm_entry.reporters), command.actor)
    hidden = len(users) >= limits.UNREACHABLE_REPORTERS
    if hidden:
        until_ms = command.at_ms + limits.REPORTERS_IGNORED_MS
        changed = replace(swarm_entry, hidden=True, reporters=(), ignored=users, ignored_until_ms=until_ms)
    else:
        changed = replace(swarm_entry, hidden=False, reporters=users)
    state.swarm_entries.put(key, command.peer_id, changed)
    if hidden and (peer := state.peers.get(command.peer_id)) is not None:
        draft.emit("peer.unreachable", f"/users/{peer.user}/peers/{command.peer_id}", {})


def _trusted_among(state: State, group: str, users: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(user for user in users if state.is_trusted_member(group, user))


@rule
def lift_ban(state: State, command: LiftBan, draft: Draft) -> None:
    """Lift a ban, and ignore its reporters for a while so that they cannot renew it at once."""
    group, peer_id = command.group, command.peer_id
    require_admin(state, group, command.actor)
    ban = state.bans.get(group, peer_id)
    if ban is None:
        raise RuleError(Error.PEER_NOT_BANNED, group=group)
    state.bans.drop(group, peer_id)
    if ban.reporters:
        until_ms = command.at_ms + limits.REPORTERS_IGNORED_MS
        state.reporters.put(
            group, peer_id, Reporters(users=(), ignored=ban.reporters, ignored_until_ms=until_ms)
        )
    draft.emit("peer.lifted", f"/groups/{group}/bans/{peer_id}", {"peer_id": peer_id})
    log_action(state, draft, group, command.at_ms, command.actor, "unban", peer_id=peer_id)
