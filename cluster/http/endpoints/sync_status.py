"""HTTP handlers for sync status: devices report how far they have synced, and members query a rollout."""

from __future__ import annotations

from cluster.api import types as t
from cluster.http.handlers import handler
from cluster.service.cluster_version import require_cluster_version
from cluster.service.replica_counts import COPIES_PER_ROW
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import commands as c
from state_machine import rollout
from state_machine.cluster_version import CLUSTER_VERSION_1_3
from state_machine.errors import Error, RuleError
from state_machine.rules.content.files import find_file, find_version


@handler
async def put_sync_report(service: Service, request: Request, args: c.PutSyncReport) -> t.SyncReportResponse:
    """Store a device's sync status for a group. A repeated, unchanged report is not written to the Raft log."""
    if args.report and any(
        note.tag for note in args.report.notes
    ):  # Earlier releases cannot decode such a note.
        await require_cluster_version(service.consensus, service.machine, CLUSTER_VERSION_1_3)
    stored = service.state.sync_reports.get(args.group, args.peer_id)
    # `is_repeated` promises that no earlier report is in flight, which could still overwrite the stored one.
    if args.is_repeated and args.report == (stored.report if stored else None):
        return t.SyncReportResponse(accepted=True)
    outcome = await service.write_for(request, args)
    return t.SyncReportResponse(accepted=outcome.value, revision=outcome.revision)


@handler
async def show_rollout(service: Service, request: Request, args: t.ShowRollout) -> t.RolloutResponse:
    state, group, name = service.state, args.group, args.name
    tag = find_file(state, group, name).tag(args.tag)
    if args.tag and not (tag and tag.number):
        raise RuleError(
            Error.TAG_CHANGED, group=group, name=name, tag=args.tag[:100], version=0, is_new=False
        )
    # Version 0 means the current version.
    version = find_version(state, group, name, tag.number if tag else args.version or None)
    service.row_rate.take(request, len(state.sync_reports.rows(group)) // COPIES_PER_ROW)
    summary = rollout.summarize(
        state,
        service.copy_counter(group),
        group,
        name,
        version,
        key=args.key_name,
        tag=args.tag,
        now_ms=service.wall_ms(),
        is_locked_out=service.key_peers.is_throttled,
    )
    return t.RolloutResponse(rollout=summary)
