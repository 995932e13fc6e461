"""HTTP handlers that read groups, their members, join requests and audit logs.

The dispatcher also enforces the role that a route declares, such as admin for the audit log. Only the two
handlers that non-members may call check visibility themselves. Access keys and uninvited users see only their
own groups.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import get_args

from cluster.api import types as t
from cluster.http.handlers import handler
from cluster.http.pagination import Key, name_range, paginate
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import queries
from state_machine.errors import Error, RuleError
from state_machine.former_members import controllers
from state_machine.rules.groups.members import choose_successor
from state_machine.rules.tracker_owners import may_see_group, sees_all_groups
from state_machine.schema.timestamps import rfc3339
from state_machine.state.rows import LogEntry
from trimaran.structs import convert_struct


@handler
async def list_groups(
    service: Service, request: Request, args: t.ListGroups | t.ListAllGroups
) -> t.GroupsResponse:
    state, user = service.state, request.user
    if isinstance(args, t.ListGroups) and (args.own or not sees_all_groups(state, user)):
        found = queries.own_groups(state, user)
    else:
        after, count_max = name_range(request)
        found = queries.list_groups(state, user, after=after, count_max=count_max)
    groups, cursor = paginate(
        service, request, found, key=lambda group: (0, group.name), view=lambda group: group
    )
    return t.GroupsResponse(groups=groups, next=cursor)


@handler
async def show_group(
    service: Service, request: Request, args: t.ShowGroup | t.ListMembers
) -> t.GroupResponse:
    """Show a group. A non-member sees only its name, its owner and the number of members."""
    state = service.state
    group = queries.show_group(state, args.group, request.user)
    if group is None or not may_see_group(state, request.user, args.group):
        raise RuleError(Error.GROUP_NOT_FOUND, group=args.group)
    only = args.member if isinstance(args, t.ShowGroup) else ""
    members, cursor = ([], "") if group.role is None else _members_page(service, request, only)
    has_successor = group.role == "owner" and group.members > 1
    return t.GroupResponse(
        name=group.name,
        owner=group.owner,
        role=group.role,
        member_count=group.members,
        members=members,
        successor=choose_successor(state, group.name, group.owner) if has_successor else None,
        next=cursor,
    )


@handler
async def show_group_settings(
    service: Service, request: Request, args: t.ShowGroupSettings
) -> t.GroupSettingsResponse:
    return t.GroupSettingsResponse(settings=service.group_settings(args.group))


@handler
async def list_controllers(
    service: Service, request: Request, args: t.ListControllers
) -> t.ControllersResponse:
    return t.ControllersResponse(controllers=controllers(service.state, args.group, service.members()))


def _members_page(service: Service, request: Request, only: str) -> tuple[list[t.MemberView], str]:
    """Return one page of members, ordered by role and then by seniority in that role. `only` selects one user.

    The sort key is not stable: a member whose role changes between two pages may be listed twice or not at
    all.
    """
    # The roles are declared from highest to lowest. `role_epoch` is the revision at which a role began.
    roles = get_args(t.ROLE)
    if only:
        member = service.state.members.get(request.group, only)
        members = {} if member is None or member.is_key else {only: member}
    else:
        members = service.state.human_members(request.group)
    return paginate(
        service,
        request,
        members.items(),
        key=lambda item: (roles.index(item[1].role), f"{item[1].role_epoch:020}/{item[0]}"),
        view=lambda item: t.MemberView(user=item[0], role=item[1].role, since=rfc3339(item[1].since_ms)),
    )


@handler
async def list_join_requests(
    service: Service, request: Request, args: t.ListJoinRequests
) -> t.JoinRequestsResponse:
    """Return one page of the pending join requests, oldest first."""
    requests, cursor = paginate(
        service,
        request,
        service.state.join_requests.rows(args.group).items(),
        key=lambda item: (item[1].revision, item[0]),
        view=lambda item: t.JoinRequestView(
            user=item[0],
            requested_at=rfc3339(item[1].requested_ms),
            role="reader" if item[1].is_read_only else "member",
        ),
    )
    return t.JoinRequestsResponse(requests=requests, next=cursor)


@handler
async def group_log(service: Service, request: Request, args: t.GroupLog) -> t.AuditLogResponse:
    """Return one page of the group's audit log, oldest first."""
    rows = keyed_log(queries.group_log(service.state, args.group))
    entries, cursor = paginate(
        service,
        request,
        rows,
        key=lambda row: row[0],
        view=lambda row: convert_struct(row[1], t.LogView, at=rfc3339(row[1].at_ms)),
    )
    return t.AuditLogResponse(entries=entries, next=cursor)


def keyed_log(entries: Iterable[LogEntry]) -> list[tuple[Key, LogEntry]]:
    """Pair each audit log entry with a unique pagination key. One revision can have several entries."""
    counts = Counter[int]()
    rows = []
    for entry in entries:
        counts[entry.revision] += 1
        rows.append(((entry.revision, f"{counts[entry.revision]:06}"), entry))
    return rows
