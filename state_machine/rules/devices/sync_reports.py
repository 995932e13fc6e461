"""The rule that stores the sync status of a device. Rollout reports are computed from these rows.

The rule emits no event, because other peers do not need the status.
"""

from __future__ import annotations

from state_machine import limits
from state_machine.commands import PutSyncReport
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.rules.permissions import require_member
from state_machine.rules.registry import rule
from state_machine.rules.validation import check_range
from state_machine.schema.names import message_error, name_error
from state_machine.schema.sync_reports import SyncReport, notes_bytes
from state_machine.state.rows import SyncReportRow
from state_machine.state.state import State

from .replicas import require_own_peer


@rule
def put_sync_report(state: State, command: PutSyncReport, draft: Draft) -> bool:
    """Store or remove a report. Return False, and change nothing, if the row was written after `after_revision`.

    This check prevents a delayed report from overwriting a newer report.
    """
    group, peer_id, report = command.group, command.peer_id, command.report
    require_member(state, group, command.actor)
    require_own_peer(state, peer_id, command.actor)
    before = state.sync_reports.get(group, peer_id)
    if before is not None and before.revision > command.after_revision:
        return False
    if report is None:
        state.sync_reports.discard(group, peer_id)
        return True
    check_range(report.seen_revision, "seen_revision", 0, state.revision)
    if not _has_valid_notes(report):
        raise RuleError(Error.INVALID_SYNC_STATUS, field="notes")
    if len(report.spans) > limits.SYNC_SPANS_MAX:
        raise RuleError(Error.INVALID_SYNC_STATUS, field="spans")
    if before is None:
        _check_limits(state, command)
    state.sync_reports.put(group, peer_id, SyncReportRow(report, draft.revision))
    return True


def _has_valid_notes(report: SyncReport) -> bool:
    notes = [note for note in report.notes if not note.tag]
    return (
        len(notes) <= limits.SYNC_NOTES_MAX
        and notes_bytes((note.name, note.reason) for note in notes) <= limits.SYNC_NOTES_BYTES_MAX
        and len(report.notes) - len(notes) <= limits.SYNC_TAG_NOTES_MAX
        and not message_error(report.reason)
        and not any(name_error(note.name, "file name") or message_error(note.reason) for note in report.notes)
    )


def _check_limits(state: State, command: PutSyncReport) -> None:
    if len(state.sync_reports.rows(command.group)) >= limits.SYNCING_PEERS_PER_GROUP_MAX:
        raise RuleError(
            Error.TOO_MANY_SYNCING_PEERS, group=command.group, limit=limits.SYNCING_PEERS_PER_GROUP_MAX
        )
    groups = state.role_groups_by_peer.get(command.peer_id, ())
    synced_groups = sum(state.sync_reports.get(group, command.peer_id) is not None for group in groups)
    if synced_groups >= limits.SYNCED_GROUPS_PER_PEER_MAX:
        raise RuleError(Error.TOO_MANY_SYNCED_GROUPS, limit=limits.SYNCED_GROUPS_PER_PEER_MAX)
