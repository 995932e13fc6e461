"""HTTP handlers for operators to administer users: password resets, listing, data export and quotas.

The dispatcher has already authenticated the operator and made reads linearizable, so the handlers check no
permissions.
"""

from __future__ import annotations

from typing import get_args

from cluster.api import types as t
from cluster.http.endpoints.groups import keyed_log
from cluster.http.handlers import handler
from cluster.http.pagination import Key, cursor_key, name_range, paginate
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import queries, restored_access
from state_machine.commands import ChangePassword
from state_machine.errors import Error, RuleError
from state_machine.limits import Quota
from state_machine.rules.content.files import file_view
from state_machine.schema.timestamps import rfc3339
from trimaran.structs import convert_struct


@handler
async def reset_password(service: Service, request: Request, args: t.ResetPassword) -> t.Done:
    """Set a user's password without requiring the current one, and revoke all logins of the user."""
    user = args.user
    password_hash = await service.passwords.hash(
        args.new_password, owner=request.owner, user=user, request_id=request.request_id
    )
    # Without a device, the change is unconditional.
    command = ChangePassword(
        user, password_hash, service.wall_ms(), token_expiry_ms=service.token_expiry_ms()
    )
    outcome = await service.write(request, command)
    return t.Done(revision=outcome.revision)


@handler
async def list_users(service: Service, request: Request, _: t.ListUsers) -> t.UsersResponse:
    # The query fetches only the rows for one page. A page key is (number, text), and users sort by name
    # alone.
    after, count_max = name_range(request)
    found = queries.list_users(service.state, after=after, count_max=count_max)
    users, cursor = paginate(service, request, found, key=lambda user: (0, user.user), view=lambda user: user)
    return t.UsersResponse(users=users, next=cursor)


@handler
async def export_user(service: Service, request: Request, args: t.ExportUser) -> t.UserExportResponse:
    """Return one page of the data that the cluster stores about a user.

    File versions and audit log entries share one cursor. The peers and join requests are only on the first
    page.
    """
    state, name = service.state, args.user
    user = queries.show_user(state, name)
    if user is None:
        raise RuleError(Error.USER_NOT_FOUND, user=name)
    # The cursor is the key of the last row, so keys must be unique and stable between pages. A version has
    # the key (revision, ""). A log entry has (revision, "GROUP/ORDINAL"), because one revision can log
    # several entries in several groups.
    rows: list[tuple[Key, t.FileView | t.GroupLogView]] = []
    for group in user.groups:
        for file_name in state.files.rows(group):
            for version in state.history(group, file_name):
                if version.shared_by == name:
                    rows.append(((version.revision, ""), file_view(state, group, file_name, version)))
        for (revision, ordinal), entry in keyed_log(queries.group_log(state, group)):
            if name in (entry.actor, entry.parameters.get("user"), entry.parameters.get("invited_by")):
                view = convert_struct(entry, t.GroupLogView, group=group, at=rfc3339(entry.at_ms))
                rows.append(((revision, f"{group}/{ordinal}"), view))
    views, cursor = paginate(service, request, rows, key=lambda row: row[0], view=lambda row: row[1])
    is_first_page = cursor_key(request) is None
    asked_to_join = [group.name for group in queries.own_groups(state, name) if group.requested]
    # An operator is not a device, so no peer is marked as the current one.
    peers = [view for _bound_ms, view in queries.own_peers(state, name, own_id="")]
    return t.UserExportResponse(
        user=user,
        peers=queries.removed_tracker_devices(state, name) + peers if is_first_page else [],
        asked_to_join=asked_to_join if is_first_page else [],
        files=[view for view in views if isinstance(view, t.FileView)],
        logs=[view for view in views if isinstance(view, t.GroupLogView)],
        next=cursor,
    )


@handler
async def show_quotas(service: Service, request: Request, _: t.ShowQuotas) -> t.QuotasResponse:
    state = service.state
    quotas = {name: state.quota(name) for name in get_args(Quota)}
    return t.QuotasResponse(quotas=quotas, registration=state.registration)


@handler
async def list_access(service: Service, request: Request, _: t.ListAccess) -> t.AccessResponse:
    names = restored_access.describe_access(service.state)
    entries, cursor = paginate(service, request, names, key=lambda name: (0, name), view=lambda name: name)
    return t.AccessResponse(entries=entries, next=cursor)
