"""Disaster recovery: prepares a state from a data directory or a snapshot as the start of a new cluster.

The old cluster may have continued after the state was saved. The new cluster therefore skips ahead in
revisions and version numbers, and revokes the old tokens. Node recovery calls these functions before the new
cluster has a log, so they change the state directly rather than through commands.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from .cluster_version import CLUSTER_VERSION_MAX
from .state.rows import Operator, Revocation, revocation_key
from .state.state import State

REVISIONS_AHEAD: Final = 1_000_000_000
"""More revisions than the old cluster can have committed after the recovered state, so that no revision is reused.
"""

NUMBERS_AHEAD_MIN: Final = 1_000_000
"""More version numbers than the old cluster can have assigned to one file name after the recovered state."""
_NUMBERS_SINCE_MS: Final = 1_767_225_600_000  # 2026-01-01T00:00:00Z


def replace_operators_of_nodes(state: State, new_key: str, new: Operator) -> None:
    """Add the first node's operator, and revoke the operators whose keys were stored on the old nodes.

    A lost disk may have been stolen.
    """
    for key, operator in list(state.operators.items()):
        if operator.node_id and not operator.revoked_ms:
            state.operators.put(key, replace(operator, revoked_ms=new.added_ms))
    state.operators.put(new_key, new)


def begin_new_cluster(state: State, node_id: str, tokens_end_ms: int) -> None:
    """Advance the revision, revoke all tokens, and drop the signing keys. `node_id` is the first node.

    The old cluster may have revoked permissions after the state was saved, and its tokens are valid until
    `tokens_end_ms`. Members get new tokens. Logins stay valid.
    """
    # The era also advances with the clock, so that two recoveries of the same state use different revisions. A peer
    # could otherwise resume its watch in the second cluster without noticing the recovery.
    minutes = (tokens_end_ms - _NUMBERS_SINCE_MS) // 60_000
    skipped = max(1, minutes - state.revision // REVISIONS_AHEAD) * REVISIONS_AHEAD
    state.revision += skipped
    state.cluster_version = CLUSTER_VERSION_MAX  # The only node runs this release.
    # These invites may have been used or revoked since the state was saved.
    for invite in state.all_invites("tracker", "account", "device", "group"):
        state.invites.drop(invite.scope, invite.secret_hash)
    # Revisions form eras of `REVISIONS_AHEAD` each, and every recovery enters a later era. Its first
    # revision, `first_epoch`, exceeds the epoch of every old token, so a revocation there invalidates them
    # all. New tokens take their epoch from the membership, which therefore moves into the new era too.
    first_epoch = state.revision - state.revision % REVISIONS_AHEAD
    for group in list(state.groups):
        for user, member in list(state.members.rows(group).items()):
            state.members.put(group, user, replace(member, epoch=member.epoch + skipped))
        # Removed files are keyed by revision. Comparing the key with a member's epoch tells whether the
        # member joined before the removal, so the keys must move by the same amount.
        removed = list(state.removed_files.rows(group).items())
        for revision, _ in removed:
            state.removed_files.drop(group, revision)
        for revision, file in removed:
            state.removed_files.put(group, str(int(revision) + skipped), file)
        revocation = Revocation(user="", manifest_id="", epoch=first_epoch, expires_ms=tokens_end_ms)
        state.revocations.put(group, revocation_key("", ""), revocation)
    _skip_version_numbers(state, tokens_end_ms)
    for peer_id, peer in list(state.peers.items()):
        state.peers.put(peer_id, replace(peer, has_full_announcement=False))
    # Forget all recorded CA rotations. Clients must accept the first node's CA, even if it is not the latest
    # CA of the old cluster.
    state.new_cas.drop_where(lambda _key, _noted_ms: True)
    state.tracker_devices.discard(node_id)  # The first node may have moved to another device.
    # A lost disk may have been stolen, and no valid token was signed with these keys.
    state.signing_keys.drop_where(lambda _key_id, _key: True)


def _skip_version_numbers(state: State, at_ms: int) -> None:
    """Make new versions skip the numbers that the old cluster may have assigned to other content.

    The step grows by one per second, so two clusters that are recovered from the same state also use
    different numbers. `at_ms` only has to be a time that differs between such recoveries.

    The result is each group's `restored_floor`, above which all new versions in the group are numbered.
    """
    step = NUMBERS_AHEAD_MIN + max(0, at_ms - _NUMBERS_SINCE_MS) // 1000
    for name, group in list(state.groups.items()):
        highest = max(
            group.number_floor,  # Covers the former file names that `last_numbers` no longer lists.
            group.restored_floor,  # From an earlier recovery.
            *state.last_numbers.rows(name).values(),  # Of the names of removed and renamed files.
            *(file.number for file in state.files.rows(name).values()),
        )
        state.groups.put(name, replace(group, restored_floor=highest + step))
