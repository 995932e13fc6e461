"""Commands for groups, join requests, members and roles.

"Kick" is the code name for removing another member.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import field

from state_machine.cluster_version import CLUSTER_VERSION_1_1
from state_machine.schema.fields import ROLE, GroupName, InRequest, Number, UserName
from state_machine.schema.operations import Access, Done, Operation, Route
from state_machine.schema.timestamps import Milliseconds
from state_machine.schema.views import InvitesRevokedResponse, LeaveResponse

from .base import Command


@Route("POST", "/v1/groups")
class CreateGroup(Command, Operation[Done], tag="group.create"):
    """Create a group."""

    group: Annotated[str, InRequest(GroupName)] = field(name="name")
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("DELETE", "/v1/groups/{group}")
class DeleteGroup(Command, Operation[Done], tag="group.delete"):
    """Delete a group."""

    group: str
    actor: str = ""
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


@Route("POST", "/v1/groups/{group}/join-requests")
class RequestJoin(Command, Operation[Done], tag="group.request"):
    """Ask to join a group. Repeating the request has no effect."""

    group: str
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("DELETE", "/v1/groups/{group}/own-join-request")
class WithdrawRequest(Command, Operation[Done], tag="group.withdraw"):
    """Withdraw the caller's join request."""

    group: str
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("PUT", "/v1/groups/{group}/members/{user}")
class AcceptRequest(Command, Operation[Done], tag="group.accept"):
    """Accept a user's join request.

    The admin chooses the role. The join request does not determine the role, because the user may have
    replaced the request since the admin reviewed it.
    """

    group: str
    user: str
    actor: str = ""
    at_ms: Milliseconds = 0
    role: Literal["member", "reader"] = "member"


@Route("DELETE", "/v1/groups/{group}/join-requests/{user}")
class RejectRequest(Command, Operation[Done], tag="group.reject"):
    """Reject a user's join request."""

    group: str
    user: str
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("DELETE", "/v1/groups/{group}/join-requests")
class RejectAllRequests(Command, Operation[Done], tag="group.reject_all"):
    """Reject all join requests."""

    group: str
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("DELETE", "/v1/groups/{group}/own-membership")
class LeaveGroup(Command, Operation[LeaveResponse], tag="group.leave"):
    """Leave a group.

    If the owner leaves, the longest-serving admin becomes the owner, or without admins the member who joined
    first. Disabled users and readers are chosen last. When the last member leaves, the group is deleted.
    """

    group: str
    actor: str = ""
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


@Route("DELETE", "/v1/groups/{group}/members/{user}")
class RemoveMember(Command, Operation[InvitesRevokedResponse], tag="group.kick"):
    """Remove another member, and revoke the group's invites."""

    group: str
    user: str
    actor: str = ""
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


@Route("PUT", "/v1/groups/{group}/members/{user}/role")
class SetRole(Command, Operation[Done], tag="group.role"):
    """Change a member's role. Does nothing if the member has that role already.

    Admins move users between `reader` and `member`. The owner moves them between `member` and `admin`, and becomes an
    admin by making another user the `owner`. An admin may step down to `member`. A demoted admin's invites and
    access keys are revoked.
    """

    group: str
    user: str
    role: ROLE
    actor: str = ""
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


@Route("PUT", "/v1/cluster/groups/{group}/owner", Access.OPERATOR)
class AssignGroup(Command, Operation[Done], tag="group.assign"):
    """Make a member the owner of a group, as an operator."""

    group: str
    user: Annotated[str, InRequest(UserName)] = field(name="to")
    at_ms: Milliseconds = 0


class RepeatRemoval(Command, tag="group.repeat_removal"):
    """End a membership again, because a device has proved that a rollback has undone its removal."""

    min_cluster_version = CLUSTER_VERSION_1_1

    group: str
    user: str
    lost_revision: Number  # The revision of the lost removal.
    lost_at_ms: Milliseconds  # Its time.
    at_ms: Milliseconds
    token_expiry_ms: Milliseconds
