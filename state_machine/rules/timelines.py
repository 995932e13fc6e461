"""Rules that begin timelines and eras. Nodes and operators propose these commands, so no permissions are checked."""

from __future__ import annotations

from msgspec.structs import replace

from state_machine.commands import BeginTimeline, ConfirmAccess, RecoverFromRollback
from state_machine.draft import Draft
from state_machine.rules.eras import begin_era
from state_machine.rules.registry import rule
from state_machine.state.rows import File, file_key
from state_machine.state.state import State
from state_machine.state.timelines import Timeline, first_revision_of_timeline


@rule
def begin_timeline(state: State, command: BeginTimeline, draft: Draft) -> None:
    """Skip ahead to the first revision of a new timeline. Repeating the command has no effect."""
    if any(timeline.start_id == command.start_id for timeline in state.timelines.listed):
        return
    draft.revision = first_revision_of_timeline(
        state.timelines, state.revision, command.at_ms, command.start_id
    )
    state.timelines = state.timelines.with_timeline(
        Timeline(draft.revision, state.revision, command.start_id)
    )


@rule
def recover_from_rollback(state: State, command: RecoverFromRollback, draft: Draft) -> None:
    """Record where versions were lost. If asked to, also begin an era, unless one has begun since the loss."""
    for following in state.timelines.unrecorded_losses(command.lost_revision, state.revision):
        _record_loss_before(state, following)
    if not (command.begins_era and state.timelines.is_lost(command.lost_revision, state.revision)):
        return
    draft.revision = begin_era(
        state, now_ms=command.at_ms, tokens_end_ms=command.token_expiry_ms, after=command.lost_revision
    )
    # The time is at least 1, because 0 would mean "confirmed".
    state.timelines = replace(state.timelines, unconfirmed_rollback_ms=max(1, command.at_ms))


def _record_loss_before(state: State, following: Timeline) -> None:
    """Keep the gap before a timeline open in all lineages, and reopen it where it has been closed."""
    listed = list(state.timelines.listed)
    index = listed.index(following)
    listed[index] = replace(following, follows_loss=True)
    state.timelines = replace(state.timelines, listed=tuple(listed))

    # A closed gap no longer shows where in the previous timeline the lost stamps begin, so all of that timeline's
    # stamps are doubted. A merge then keeps both sides of a difference.
    first_doubted = listed[index - 1].first_revision if index else 0
    last_doubted = following.first_revision - 1

    def reopened(version: File) -> File:
        lineage = version.lineage
        first_stamp = lineage.ranges[0][0]  # It stays, because it identifies the file's first version.
        if first_stamp < last_doubted < lineage.stamp and last_doubted in lineage:
            lineage = lineage.without(max(first_doubted, first_stamp + 1), last_doubted)
        return replace(version, lineage=lineage)

    for group in state.groups:
        for name, head in list(state.files.rows(group).items()):
            state.files.put(group, name, reopened(head))
            for number, version in list(state.versions.rows(file_key(group, name)).items()):
                state.versions.put(file_key(group, name), number, reopened(version))


@rule
def confirm_access(state: State, command: ConfirmAccess, draft: Draft) -> None:
    state.timelines = replace(state.timelines, unconfirmed_rollback_ms=0)
