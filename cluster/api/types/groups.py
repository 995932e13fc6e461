from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from state_machine.commands import GroupSettings
from state_machine.schema.fields import ROLE
from state_machine.schema.operations import ApiResponse, Operation, Page, Route
from state_machine.schema.views import ControllerView, GroupView, JoinRequestView, LogView, MemberView


class GroupsResponse(Page):
    groups: list[GroupView]


@Route("GET", "/v1/groups", allows_keys=True)
class ListGroups(Operation[GroupsResponse]):
    """List the groups that the caller may see."""

    own: Annotated[bool, Meta(description="Only the groups that the caller is in or has asked to join")] = (
        False
    )


class GroupResponse(Page):
    """A group with one page of its members. Access keys are neither listed nor counted.

    For a non-member, `role` is null and `members` is empty, but `member_count` is still set. Only the owner
    gets `successor`, the member who would take over if the owner left now.
    """

    name: str
    owner: str
    role: ROLE | None
    member_count: int
    members: list[MemberView]
    successor: str | None = None


@Route("GET", "/v1/groups/{group}", allows_keys=True)
class ShowGroup(Operation[GroupResponse]):
    """Show a group and its members."""

    group: str
    member: Annotated[str, Meta(description="List only this member.")] = ""


@Route("GET", "/v1/groups/{group}/members", role="member", allows_keys=True)
class ListMembers(Operation[GroupResponse]):
    """List the members of a group."""

    group: str


class GroupSettingsResponse(ApiResponse):
    settings: GroupSettings


@Route("GET", "/v1/groups/{group}/settings", role="member", allows_keys=True)
class ShowGroupSettings(Operation[GroupSettingsResponse]):
    """Show the settings of a group."""

    group: str


class ControllersResponse(ApiResponse):
    controllers: list[ControllerView]


@Route("GET", "/v1/groups/{group}/controllers", role="member")
class ListControllers(Operation[ControllersResponse]):
    """List the members and former members of a group who run a tracker or are operators."""

    group: str


class JoinRequestsResponse(Page):
    requests: list[JoinRequestView]


@Route("GET", "/v1/groups/{group}/join-requests", role="admin")
class ListJoinRequests(Operation[JoinRequestsResponse]):
    """List the pending requests to join a group."""

    group: str


class AuditLogResponse(Page):
    entries: list[LogView]


@Route("GET", "/v1/groups/{group}/log", role="admin")
class GroupLog(Operation[AuditLogResponse]):
    """Show the audit log of a group."""

    group: str
