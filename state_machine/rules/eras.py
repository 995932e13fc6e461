"""Begins an era in a state that has lost its latest changes, after `tracker restore` or a rollback.

The cluster may have continued after the state was saved. The new era therefore skips ahead in revisions and version
numbers, and revokes the old tokens.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from state_machine.state.rows import Revocation, revocation_key
from state_machine.state.state import State
from state_machine.state.timelines import CLOCK_ORIGIN_MS, Timeline, first_revision_of_era

NUMBERS_AHEAD_MIN: Final = 1_000_000
"""More version numbers than the old cluster can have assigned to one file name after the recovered state."""


def begin_era(state: State, *, now_ms: int, tokens_end_ms: int, after: int = 0) -> int:
    """Begin an era, and revoke all tokens and invites. Return the revision that the state must advance to.

    The lost changes may have revoked permissions, and the old tokens are valid until `tokens_end_ms`. Members get new
    tokens, and logins stay valid. `after` is a lost revision, if one is known.
    """
    first_revision = first_revision_of_era(max(state.revision, after), now_ms)
    timeline = Timeline(first_revision, state.revision, start_id=0, follows_loss=True)
    state.timelines = replace(
        state.timelines.with_timeline(timeline), era_revision=first_revision, era_began_ms=now_ms
    )
    # These invites may have been used or revoked in the lost changes.
    for invite in state.all_invites("tracker", "account", "device", "group"):
        state.invites.drop(invite.scope, invite.secret_hash)
    # The era's first revision exceeds the epoch of every old token, so a revocation there invalidates them all.
    revocation = Revocation(user="", manifest_id="", epoch=first_revision, expires_ms=tokens_end_ms)
    last_revision = first_revision
    for group in list(state.groups):
        state.revocations.put(group, revocation_key("", ""), revocation)
        last_revision = max(last_revision, _renumber_epochs(state, group, first_revision))
    _skip_version_numbers(state, now_ms)
    for peer_id, peer in list(state.peers.items()):
        state.peers.put(peer_id, replace(peer, has_full_announcement=False))
    return last_revision


def _renumber_epochs(state: State, group: str, first_revision: int) -> int:
    """Move a group's memberships into the new era, because new tokens take their epochs from them.

    Removed files are keyed by revision, and comparing the key with a member's epoch tells whether the member joined
    before the removal. Both are therefore renumbered in their order. Returns the first revision that is left unused.
    """
    members = list(state.members.rows(group).items())
    removed = list(state.removed_files.rows(group).items())
    revisions = sorted({member.epoch for _, member in members} | {int(key) for key, _ in removed})
    renumbered = {revision: first_revision + rank for rank, revision in enumerate(revisions)}
    for user, member in members:
        state.members.put(group, user, replace(member, epoch=renumbered[member.epoch]))
    for key, file in removed:
        state.removed_files.drop(group, key)
        state.removed_files.put(group, str(renumbered[int(key)]), file)
    return first_revision + len(revisions)


def _skip_version_numbers(state: State, at_ms: int) -> None:
    """Make new versions skip the numbers that the old cluster may have assigned to other content.

    The step grows by one per second, so two clusters that are recovered from the same state also use
    different numbers.

    The result is each group's `restored_floor`, above which all new versions in the group are numbered.
    """
    step = NUMBERS_AHEAD_MIN + max(0, at_ms - CLOCK_ORIGIN_MS) // 1000
    for name, group in list(state.groups.items()):
        highest = max(
            group.number_floor,  # Covers the former file names that `last_numbers` no longer lists.
            group.restored_floor,  # From an earlier recovery.
            *state.last_numbers.rows(name).values(),  # Of the names of removed and renamed files.
            *(file.number for file in state.files.rows(name).values()),
        )
        state.groups.put(name, replace(group, restored_floor=highest + step))
