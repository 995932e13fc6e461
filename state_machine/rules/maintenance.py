"""Maintenance rules: pruning expired rows, recording a new CA, and raising the cluster version.

Pruning is irreversible and trusts the leader's wall clock. `is_clock_new` means that this clock has recently
jumped or the node has recently started, so only what is urgent is pruned. The tables are split by the hash of
their keys into *partitions*. One `Prune` command scans only some of them, which bounds its work.
"""

from __future__ import annotations

from collections.abc import Callable, Sized
from math import inf
from operator import attrgetter
from typing import Any

from state_machine import limits
from state_machine.cluster_version import CLUSTER_VERSION_MAX, UnsupportedClusterVersionError
from state_machine.commands import ALL_PARTITIONS, Prune, RaiseClusterVersion, RecordCa
from state_machine.draft import Draft
from state_machine.rules.registry import rule
from state_machine.state.state import State
from state_machine.state.tables import NestedTable

from .invites import prune_invites
from .swarms import remove_from_all_swarms
from .validation import check_hash


def prune_commands(state: State, before_ms: int, *, is_clock_new: bool) -> list[Prune]:
    """Return commands that prune all partitions. The larger the state is, the fewer partitions each command has."""
    # This list only estimates the work. Add a table here if `prune` scans it and it can grow large.
    tables: tuple[Sized, ...] = (
        state.revoked_keys,
        state.invited_readers,
        state.invites,
        state.peers,
        state.rejections,
        state.removed_files,
        state.requests.watermarks,
        state.revocations,
    )
    command_count = min(limits.PARTITIONS, sum(map(len, tables)) // limits.ROWS_PER_PRUNE + 1)
    # The partitions are dealt out in turn, so each one is in exactly one command.
    return [
        Prune(before_ms, is_clock_new, ALL_PARTITIONS[first::command_count]) for first in range(command_count)
    ]


@rule
def prune(state: State, command: Prune, draft: Draft) -> Any:
    """Remove what has expired in some partitions. Return the number of rows."""
    before_ms, partitions = command.before_ms, frozenset(command.partitions)
    pruned = _prune_expired_rows(state, command, partitions)
    pruned += prune_invites(state, draft, before_ms, partitions, is_clock_new=command.is_clock_new)
    if not command.is_clock_new:
        pruned += _prune_offline_peers(state, draft, before_ms, partitions)
        state.requests.prune(before_ms, partitions)  # The idempotency cache. Its rows are not counted.
    return {"pruned": pruned}


def _prune_expired_rows(state: State, command: Prune, partitions: frozenset[int]) -> int:
    """Remove expired revocations, rejections, removed files and retired keys. Return the number of rows.

    With `is_clock_new`, only tables that are at least half full are pruned. They cannot wait, because a
    leader on a laptop may never run long enough to trust its clock. A table without a limit always waits.
    """
    before_ms = command.before_ms

    def may_prune(rows: Sized, rows_max: float) -> bool:
        is_half_full = 2 * len(rows) >= rows_max
        return is_half_full or not command.is_clock_new

    def drop_expired[V](
        table: NestedTable[V], end_ms: Callable[[V], int], rows_max: float = inf, all_rows_max: float = inf
    ) -> int:
        """Remove the rows whose `end_ms(row)` has passed, and return their number.

        `rows_max` is the limit per outer key, and `all_rows_max` that of the whole table. They only decide
        what counts as half full. The default, `inf`, never does.
        """
        expired = [
            (outer, inner)
            for outer, rows in table.items_in(partitions)
            if may_prune(rows, rows_max) or may_prune(table, all_rows_max)
            for inner, row in rows.items()
            if end_ms(row) < before_ms
        ]
        for outer, inner in expired:
            table.drop(outer, inner)
        return len(expired)

    pruned = drop_expired(
        state.revocations, attrgetter("expires_ms"), limits.REVOCATIONS_PER_GROUP_MAX, limits.REVOCATIONS_MAX
    )
    # A replica checks its own clock before it deletes the data of a removed file.
    pruned += drop_expired(state.removed_files, lambda row: row.removed_ms + limits.REMOVED_RETENTION_MS)
    # In these three tables, the row itself is the expiry time.
    pruned += drop_expired(state.rejections, int, limits.REJECTIONS_PER_GROUP_MAX)
    pruned += drop_expired(state.invited_readers, int)
    pruned += drop_expired(state.revoked_keys, int, limits.REVOKED_KEYS_PER_CREATOR_MAX)
    if may_prune(state.signing_keys, limits.SIGNING_KEYS_MAX):
        for key_id, key in state.signing_keys.items_in(partitions):
            if key.valid_until_ms is not None and key.valid_until_ms < before_ms:
                state.signing_keys.drop(key_id)
                pruned += 1
    return pruned


def _prune_offline_peers(state: State, draft: Draft, before_ms: int, partitions: frozenset[int]) -> int:
    """Remove the swarm entries of peers that have long been offline. A returning peer announces them again."""
    # `offline_since_ms` is when the peer's lease last ended, or 0 if it never has. It is not reset when the
    # peer returns, so the lease must be checked too. The peer's own row stays.
    gone = [
        peer_id
        for peer_id, peer in state.peers.items_in(partitions)
        if 0 < peer.offline_since_ms < before_ms - limits.OFFLINE_COPY_RETENTION_MS
        and peer_id in state.swarms_by_peer
        and peer_id not in state.leases
    ]
    for peer_id in sorted(gone):
        remove_from_all_swarms(state, draft, peer_id)
    return len(gone)


@rule
def record_ca(state: State, command: RecordCa, draft: Draft) -> None:
    """Record the key of a rotated CA, so that a node that has missed the rotation can detect it."""
    check_hash(command.key, "key")
    if command.key not in state.new_cas:
        state.new_cas.put(command.key, command.at_ms)


@rule
def raise_cluster_version(state: State, command: RaiseClusterVersion, draft: Draft) -> None:
    """Raise the cluster version. A node that does not support the new version stops instead."""
    if command.cluster_version > CLUSTER_VERSION_MAX:
        raise UnsupportedClusterVersionError(command.cluster_version)
    state.cluster_version = max(state.cluster_version, command.cluster_version)
