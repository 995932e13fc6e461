"""HTTP handlers that list and show the files of a group, their versions and their withdrawals.

Before a read handler runs, the dispatcher has made the local state as fresh as the request requires, and has
checked the role that the route declares.
"""

from __future__ import annotations

from msgspec.structs import replace

from cluster.api import types as t
from cluster.http.handlers import handler
from cluster.http.pagination import SCANNED_PER_ROW, paginate
from cluster.service import withdrawal_proofs
from cluster.service.replica_counts import in_slices
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import queries
from state_machine.commands import RepeatWithdrawal
from state_machine.errors import Error, RuleError
from state_machine.rules.content.files import file_view, find_file, find_version
from state_machine.rules.content.withdrawals import lost_parts, withdrawals_of


@handler
async def list_files(service: Service, request: Request, args: t.ListFiles) -> t.FilesResponse:
    """Return one page of the group's files, oldest first. A client can watch from the returned revision."""
    state, group, revision = service.state, args.group, service.machine.revision
    era = state.timelines.era_revision
    files, cursor = paginate(
        service,
        request,
        state.files.rows(group).items(),
        key=lambda item: (item[1].first_revision, ""),
        view=lambda item: file_view(state, group, *item),
    )
    files = await _with_copies(service, request, files)
    return t.FilesResponse(files=files, era=era, next=cursor, revision=revision)


async def _with_copies(service: Service, request: Request, views: list[t.FileView]) -> list[t.FileView]:
    """Add copy counts to the views if the query asks for them.

    They are optional because each copy costs a read.
    """
    if not request.query.copies:
        return views
    service.row_rate.admit(request)
    state = service.state
    return [
        replace(view, copies=copy_counter.count(view.name, row, view.seeders))
        async for copy_counter, view in in_slices(service, request.group, views, payer=request)
        if (row := state.version(view.group, view.name, view.version)) is not None
    ]


@handler
async def show_file(service: Service, request: Request, args: t.ShowFile) -> t.FileResponse:
    """Return one version of a file, and the value that authorizes the caller's public links to it, if any."""
    state, group, name = service.state, args.group, args.name
    file = file_view(state, group, name, find_version(state, group, name, args.version))
    grant = queries.public_link_grant(state, group, name, request.user, request.login.peer_id)
    return t.FileResponse(file=file, public_link_grant=grant)


@handler
async def list_versions(service: Service, request: Request, args: t.ListVersions) -> t.VersionsResponse:
    name = _current_name(service, request, args) if args.file_id else args.name
    find_file(service.state, args.group, name)
    all_versions = queries.list_versions(service.state, args.group, name)
    revision = service.machine.revision
    versions, cursor = paginate(
        service, request, all_versions, key=lambda info: (info.version, ""), view=lambda info: info
    )
    return t.VersionsResponse(
        versions=await _with_copies(service, request, versions), next=cursor, revision=revision
    )


@handler
async def list_withdrawals(
    service: Service, request: Request, args: t.ListWithdrawals
) -> t.WithdrawalsResponse:
    state, group, key = service.state, args.group, service.authority.withdrawal_key
    name = _current_name(service, request, args) if args.file_id else args.name
    service.row_rate.take(request, len(state.withdrawals.rows(group)) // SCANNED_PER_ROW)
    withdrawals, cursor = paginate(
        service,
        request,
        withdrawals_of(state, group, find_file(state, group, name).first_revision),
        key=lambda row: (row.revision, ""),
        view=lambda row: withdrawal_proofs.sign(key, queries.group_id(state, group), name, row),
    )
    return t.WithdrawalsResponse(withdrawals=withdrawals, next=cursor)


@handler
async def prove_withdrawal(service: Service, request: Request, args: t.ProveWithdrawal) -> t.Done:
    await service.barrier()
    state, group, proof = service.state, args.group, args.proof
    # Only the name connects a lost file with the one that a device has created in its place.
    is_same_file = proof.name == args.name or (
        find_file(state, group, args.name).first_revision == proof.withdrawal.file_id
    )
    key, group_id = service.authority.withdrawal_key, queries.group_id(state, group)
    is_valid = is_same_file and withdrawal_proofs.is_genuine(key, group_id, proof)
    if is_valid and any(lost_parts(state, group, args.name, proof.withdrawal)):
        command = RepeatWithdrawal(
            group, args.name, proof.withdrawal, service.wall_ms(), service.token_expiry_ms()
        )
        await service.write_for(request, command)
    return t.Done()


def _current_name(service: Service, request: Request, args: t.ListVersions | t.ListWithdrawals) -> str:
    """Return the name of the file with `args.file_id`. Raises `RuleError` if the group has no such file."""
    files = service.state.files.rows(args.group)
    if args.name in files and files[args.name].first_revision == args.file_id:
        return args.name
    service.row_rate.take(request, len(files) // SCANNED_PER_ROW)
    for name, file in files.items():
        if file.first_revision == args.file_id:
            return name
    raise RuleError(Error.FILE_NOT_FOUND, group=args.group, name=args.name)
