"""HTTP handlers for replication: replicas, their assignments, the copies of files, and removed files.

A `CopyCounter` caches what it reads, so it is valid only until the next `await`.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import asdict

from cluster.api import types as t
from cluster.http.handlers import execute_command, handler
from cluster.http.pagination import paginate
from cluster.service.replica_counts import ACCESSES_PER_ROW, COPIES_PER_ROW, file_histories
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import commands as c
from state_machine import queries, redundancy
from state_machine.redundancy import NAMES_SHOWN_MAX
from state_machine.rules.content.files import find_file, find_version
from state_machine.rules.content.removed_files import may_see_removed
from state_machine.sources import SOURCES_MAX, possible_sources
from state_machine.state.meter import METER
from state_machine.state.rows import RemovedFile, file_key, swarm_key

# The work limit per response. The file that crosses the limit is the last one included.
ASSIGNMENT_ROWS_MAX: Final = 2_000


@handler
async def list_copies(service: Service, request: Request, args: t.ListCopies) -> t.CopiesResponse:
    """Return the copy counts of a version, and one page of the peers that have it."""
    copy_counter, state, name = service.copy_counter(args.group), service.state, args.name
    version = find_version(state, args.group, name, args.version)
    key = swarm_key(args.group, name, version.manifest_id)
    service.row_rate.take(request, len(state.swarm_entries.rows(key)))
    holders, cursor = paginate(
        service,
        request,
        [peer_id for peer_id, _ in copy_counter.trusted_copies(name, version)],
        key=lambda peer_id: (copy_counter.peer(peer_id).bound_revision, peer_id),
        view=lambda peer_id: copy_counter.holder_view(peer_id, name, version),
    )
    copies = copy_counter.count(name, version, state.swarm_count(key).seeders)
    return t.CopiesResponse(copies=copies, holders=holders, next=cursor)


@handler
async def list_sources(service: Service, request: Request, args: t.ListSources) -> t.SourcesResponse:
    state, group, name = service.state, args.group, args.name
    file = find_file(state, group, name)
    history = state.history(group, name)
    entry_count = min(state.entry_counts_by_file.get(file_key(group, name), 0), SOURCES_MAX * len(history))
    scanned_count = len(history) + len(state.members.rows(group)) + entry_count
    service.row_rate.take(request, scanned_count // COPIES_PER_ROW)
    return t.SourcesResponse(
        file_id=file.first_revision,
        manifest_ids=[version.manifest_id for version in history],
        sources=possible_sources(state, group, name),
    )


@handler
async def show_risk(service: Service, request: Request, args: t.ShowRisk) -> t.RiskResponse:
    replicas = await list_replicas(service, request, t.ListReplicas(args.group))
    risk = redundancy.RiskAssessment(service.state.groups[args.group].replicated_since_ms)
    async for copy_counter, name, history in file_histories(service, args.group, request):
        risk.add(copy_counter, name, history)
    candidates = []
    if service.state.is_trusted_member(args.group, request.user):  # The others cannot offer a tracker.
        candidates = redundancy.tracker_candidates(
            service.state, service.copy_counter(args.group), args.group, service.members()
        )
    return t.RiskResponse(
        **asdict(replicas),
        files=risk.files,
        at_risk=len(risk.names_at_risk),
        names=risk.names_at_risk[:NAMES_SHOWN_MAX],
        most_at_risk=risk.most_at_risk,
        weak=risk.weak,
        weakest=risk.weakest,
        lost=risk.lost,
        tracker_candidates=candidates,
    )


@handler
async def count_last_copies(
    service: Service, request: Request, args: t.CountLastCopies
) -> t.LastCopiesResponse:
    """Count the data that would be lost with one peer, or with all of the caller's peers."""
    copy_counter, state, group = service.copy_counter(args.group), service.state, args.group
    peers = {args.on} if args.on else set(state.peers_by_user.get(args.user or request.user, ()))
    if args.user and not state.is_trusted_member(group, args.user):
        peers = set()  # Those copies do not count, and an access key has too many peers to check.
    service.row_rate.take(request, len(state.removed_files.rows(group)))
    removed = redundancy.count_removed_only_on(state, copy_counter, group, request.user, peers)
    names, earlier_versions = [], 0
    async for copy_counter, name, history in file_histories(service, group, request):
        earlier_versions += sum(copy_counter.is_only_on(peers, name, version) for version in history[:-1])
        if copy_counter.is_only_on(peers, name, history[-1]):
            names.append(name)
    return t.LastCopiesResponse(
        files=len(names),
        names=names[:NAMES_SHOWN_MAX],
        earlier_versions=earlier_versions,
        removed_files=removed,
    )


@handler
async def list_replicas(service: Service, request: Request, args: t.ListReplicas) -> t.ReplicasResponse:
    """List the group's replicas. `copies` is the replication factor, and `wanted` is the achievable part."""
    copy_counter = service.copy_counter(args.group)
    offers = redundancy.tracker_offer_views(
        service.state, copy_counter, args.group, service.members(), service.wall_ms()
    )
    return t.ReplicasResponse(
        copies=copy_counter.replication_factor,
        wanted=copy_counter.target_count,
        replicas=redundancy.replica_views(service.state, copy_counter, args.group),
        tracker_offers=offers,
    )


@handler
async def list_assignments(
    service: Service, request: Request, args: t.ListAssignments
) -> t.AssignmentsResponse:
    """Return a replica's assignments for the requested files, stopping early at the work limit."""
    copy_counter, state, group = service.copy_counter(args.group), service.state, args.group
    copy_counter.require_active_replica(args.peer_id)
    service.row_rate.admit(request)
    assignments = []
    answered = versions = rows = 0
    accesses_before = METER.accesses
    for name in args.names:
        answered += 1
        assignment = queries.assignment(state, copy_counter, group, args.peer_id, name)
        if assignment is not None:
            assignments.append(assignment)
            versions += len(assignment.versions)
            rows = versions + (METER.accesses - accesses_before) // ACCESSES_PER_ROW
            if rows >= ASSIGNMENT_ROWS_MAX:
                break
    service.row_rate.charge_after(request, rows)
    return t.AssignmentsResponse(
        assignments=assignments,
        answered=answered,
        era=state.timelines.era_revision,
        patience_seconds=copy_counter.claim_timeout_ms / 1000,
        silence_seconds=service.settings.silence_seconds,
    )


@handler
async def change_claims(service: Service, request: Request, args: c.ChangeClaims) -> t.ClaimsResponse:
    """Propose a replica's claims and releases. The state machine decides which are granted."""
    # Reject other peers before they cause a Raft log entry.
    service.copy_counter(args.group).require_active_replica(args.peer_id)
    response: t.ClaimsResponse = await execute_command(service, request, args)
    return response


@handler
async def list_removed(service: Service, request: Request, args: t.ListRemoved) -> t.RemovedFilesResponse:
    """Return one page of the removed files that the caller may see, in order of removal."""
    state, group, copy_counter = service.state, args.group, service.copy_counter(args.group)

    def view(item: tuple[str, RemovedFile]) -> t.RemovedView | None:
        key, row = item
        if args.file_id not in (0, row.file_id) or not may_see_removed(state, group, request.user, key, row):
            return None
        return redundancy.removed_view(state, copy_counter, group, key, row, service.wall_ms())

    rows = state.removed_files.rows(group).items()
    files, cursor = paginate(service, request, rows, key=lambda item: (int(item[0]), ""), view=view)
    return t.RemovedFilesResponse(files=files, era=state.timelines.era_revision, next=cursor)
