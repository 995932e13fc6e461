"""Rules that add, accept and remove replicas, and grant their claims. See docs/design/storage.md.

A *claim* is a replica's commitment to store a file from one version on. The replica may delete the file once
the trackers have granted its *release*.

There is no central scheduler. Each replica claims the under-replicated files that it finds (see
`CopyCounter`), and these rules grant only the claims that are needed. The log also serializes releases, so
two replicas can never both delete a file in reliance on the other's copy.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec.structs import replace

from state_machine import limits
from state_machine.commands import AcceptReplica, ChangeClaims, PutReplica, RemoveReplica
from state_machine.copies import CopyCounter
from state_machine.draft import Draft, WorkBudget
from state_machine.errors import Error, RuleError
from state_machine.rules.audit_log import log_action
from state_machine.rules.content.removed_files import record_holder
from state_machine.rules.permissions import require_admin, require_member, require_trusted_member
from state_machine.rules.registry import rule
from state_machine.rules.swarms import delete_replica_row, emit_replicas_changed, remove_from_group_swarms
from state_machine.state.rows import Replica, ReplicaAssignment, file_key, replica_key, swarm_key
from state_machine.state.state import State

# Looking up a version's swarm costs as much as reading this many swarm entries.
_ROWS_PER_VERSION: Final = 8


@rule
def put_replica(state: State, command: PutReplica, draft: Draft) -> None:
    """Add the actor's peer as a replica. An admin's replica is accepted at once, and any other is pending."""
    group, peer_id, user = command.group, command.peer_id, command.actor
    is_admin = require_trusted_member(state, group, user).is_admin
    require_own_peer(state, peer_id, user)
    before = state.replicas.get(group, peer_id)
    if before is None and len(state.replicas.rows(group)) >= 2 * limits.REPLICAS_PER_GROUP_MAX:
        # Replicas that lose their acceptance become pending without a check, so the total needs a limit too.
        raise RuleError(Error.TOO_MANY_PENDING_REPLICAS, group=group)
    if is_admin:
        _accept(state, draft, command, before or Replica(user))
    elif before is None:
        pending_users = [
            replica.user for replica in state.replicas.rows(group).values() if not replica.is_accepted
        ]
        if (
            len(pending_users) >= limits.REPLICAS_PER_GROUP_MAX
            or pending_users.count(user) >= limits.WAITING_REPLICAS_PER_USER_MAX
        ):
            raise RuleError(Error.TOO_MANY_PENDING_REPLICAS, group=group)
        state.replicas.put(group, peer_id, Replica(user))
        emit_replicas_changed(draft, group)


@rule
def accept_replica(state: State, command: AcceptReplica, draft: Draft) -> None:
    require_admin(state, command.group, command.actor)
    _accept(state, draft, command, _find_replica(state, command.group, command.peer_id))


def _accept(state: State, draft: Draft, command: PutReplica | AcceptReplica, replica: Replica) -> None:
    group = command.group
    if replica.is_accepted:
        return
    if (
        sum(other.is_accepted for other in state.replicas.rows(group).values())
        >= limits.REPLICAS_PER_GROUP_MAX
    ):
        raise RuleError(Error.TOO_MANY_REPLICAS, group=group, limit=limits.REPLICAS_PER_GROUP_MAX)
    state.replicas.put(group, command.peer_id, replace(replica, accepted_by=command.actor))
    if not (row := state.groups[group]).replicated_since_ms:
        state.groups.put(group, replace(row, replicated_since_ms=command.at_ms))
    emit_replicas_changed(draft, group)
    log_action(state, draft, group, command.at_ms, command.actor, "accept_replica", peer_id=command.peer_id)


@rule
def remove_replica(state: State, command: RemoveReplica, draft: Draft) -> None:
    """Remove a replica. Members may remove their own, and admins may remove any."""
    group, peer_id = command.group, command.peer_id
    require_member(state, group, command.actor)
    replica = _find_replica(state, group, peer_id)
    if replica.user != command.actor:
        require_admin(state, group, command.actor)
    delete_replica_row(state, draft, group, peer_id)
    if replica.is_accepted:
        # An offline replica is assumed to be gone. If it returns, it announces its copies again.
        if peer_id not in state.leases:
            remove_from_group_swarms(state, draft, group, peer_id)
        log_action(state, draft, group, command.at_ms, command.actor, "remove_replica", peer_id=peer_id)


@rule
def change_claims(state: State, command: ChangeClaims, draft: Draft) -> Any:
    """Return the names of the files whose claim or release was granted, and the names that were deferred.

    `command.claims` has pairs of a file name and the number of the first version to store.

    A name is deferred when the command's work budget is exhausted, and the replica then asks again. The first
    name is never deferred. A name in none of the three lists was rejected.
    """
    group, peer_id = command.group, command.peer_id
    require_member(state, group, command.actor)
    require_own_peer(state, peer_id, command.actor)
    replica = _find_replica(state, group, peer_id)
    state.replicas.put(
        group, peer_id, replace(replica, is_full=command.is_full, is_stopped=command.is_stopped)
    )
    copy_counter = CopyCounter(state, group, command.at_ms, command.stale_after_ms)
    copy_counter.require_active_replica(peer_id)
    if replica.is_stopped != command.is_stopped:
        emit_replicas_changed(draft, group)
    key = replica_key(group, peer_id)
    claimed: list[str] = []
    released: list[str] = []
    budget = WorkBudget(limits.ROWS_SCANNED_PER_COMMAND_MAX)
    deferred: list[str] = []

    def reserve_or_defer(name: str, rows: int) -> bool:
        # The cost is capped at the whole budget, so that even the largest file fits when it comes first.
        if budget.take(min(rows, limits.ROWS_SCANNED_PER_COMMAND_MAX)):
            return True
        deferred.append(name)
        return False

    for name, number in dict(command.claims).items():
        if (version := state.version(group, name, number)) is None:
            continue
        # A claim reads the history once, but checks only one version against the replicas and its swarm.
        swarm = state.swarm_entries.rows(swarm_key(group, name, version.manifest_id))
        rows = _rows_of_history(state, group, name, replica_count=0) + len(copy_counter.replicas) + len(swarm)
        if not reserve_or_defer(name, rows):
            continue
        before = copy_counter.live_claim(peer_id, name)  # None also if an earlier claim has timed out.
        # A claim can be extended to earlier versions, but never narrowed.
        first = min(version.revision, before.first_revision) if before else version.revision
        is_renewal = before is not None and first == before.first_revision
        if (
            is_renewal
            or copy_counter.is_in_replica(peer_id, name, version)
            or copy_counter.needs_replica(peer_id, name, version)
        ):
            state.claims.put(key, name, ReplicaAssignment(first, command.at_ms))
            claimed.append(name)
    for name in dict.fromkeys(command.releases):
        if state.claims.get(key, name) is None:
            continue
        rows = _rows_of_history(state, group, name, len(copy_counter.replicas))
        if not reserve_or_defer(name, rows):
            continue
        if copy_counter.is_over_replicated(peer_id, name):
            state.claims.drop(key, name)
            released.append(name)
    # The replica also reports which removed files it stores, each by the revision of its removal.
    for revision, is_held in command.removed:
        record_holder(state, command, revision, is_held=is_held)
    return {"claimed": claimed, "released": released, "deferred": deferred}


def _rows_of_history(state: State, group: str, name: str, replica_count: int) -> int:
    """Return an upper bound on the rows that are read to check every version of a file against the replicas."""
    versions = len(state.versions.rows(file_key(group, name))) + 1
    return versions * (_ROWS_PER_VERSION + replica_count)


def require_own_peer(state: State, peer_id: str, user: str) -> None:
    """Raise `RuleError` unless the peer is bound to the user."""
    if (peer := state.peers.get(peer_id)) is None or peer.user != user:
        raise RuleError(Error.NOT_YOUR_PEER, user=user, peer_id=peer_id)


def _find_replica(state: State, group: str, peer_id: str) -> Replica:
    if (replica := state.replicas.get(group, peer_id)) is None:
        raise RuleError(Error.REPLICA_NOT_FOUND, group=group)
    return replica
