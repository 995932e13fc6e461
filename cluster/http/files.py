"""Handlers for the files of a group: listing, publishing and removing them. `dispatcher.py` calls them."""

from __future__ import annotations

from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.http.groups import as_view, carry_out, require_member
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import queries
from state_machine.commands import PublishFile, RemoveFile
from state_machine.rules.files import FileInfo
from state_machine.timestamps import rfc3339
from trimaran.hints import command_line


def file_not_found(request: Request) -> ProblemError:
    return ProblemError(
        kinds.NOT_FOUND,
        f"Group {request.group!r} shares no file {request.params['name']!r}.",
        field="name",
        hint=f"See what it shares: {command_line('files', request.group)}",
    )


async def list_files(service: Service, request: Request) -> t.FilesAnswer:
    await require_member(service, request)
    service.row_rate.take(request.user, len(service.machine.state.files.rows(request.group)))
    files = queries.list_files(service.machine.state, request.group)
    return t.FilesAnswer(files=as_view(files, list[t.FileView]))


async def show_file(service: Service, request: Request) -> t.FileAnswer:
    await require_member(service, request)
    info = queries.show_file(service.machine.state, request.group, request.params["name"])
    if info is None:
        raise file_not_found(request)
    grant = queries.guest_grant(
        service.machine.state, info.group, info.name, request.user, request.session.session_id
    )
    return t.FileAnswer(file=as_view(info, t.FileView), guest_grant=grant)


async def publish_file(service: Service, request: Request) -> t.FileAnswer:
    body: t.FileBody = request.body
    group, name, now_ms = request.group, request.params["name"], service.wall_ms()
    command = PublishFile(
        group,
        name,
        body.kind,
        body.size_bytes,
        body.pieces,
        body.piece_bytes,
        body.algorithm,
        body.manifest_id,
        body.replace,
        request.user,
        now_ms,
        service.token_expiry_ms(),
    )
    outcome = await service.write(request, command)
    info = queries.show_file(service.machine.state, group, name)
    if info is None or info.manifest_id != body.manifest_id:
        # The file was replaced or removed since. The answer still describes what this request published.
        info = FileInfo(
            group,
            name,
            body.kind,
            body.size_bytes,
            body.pieces,
            body.piece_bytes,
            body.algorithm,
            body.manifest_id,
            0,
            0,
            request.user,
            rfc3339(now_ms),
            outcome.revision,  # not below the file's id, and below that of any later file
        )
    return t.FileAnswer(file=as_view(info, t.FileView), revision=outcome.revision)


async def remove_file(service: Service, request: Request) -> t.Done:
    command = RemoveFile(
        request.group, request.params["name"], request.user, service.wall_ms(), service.token_expiry_ms()
    )
    return await carry_out(service, request, command)
