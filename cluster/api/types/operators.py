"""API operations for operators: managing operators, users and quotas, and reading the audit log.

An operator is identified by the key of a client certificate rather than by an account.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from state_machine.commands.users import Registration
from state_machine.schema.fields import Number, Password
from state_machine.schema.operations import Access, ApiResponse, Done, Operation, Page, Route
from state_machine.schema.views import FileView, LogView, OwnPeerView, UserView
from trimaran.structs import FrozenStruct

from .groups import GroupsResponse


class OperatorResponse(ApiResponse):
    certificate_pem: str
    key: str  # The hex SHA-256 of the operator's public key.
    expires_at_ms: int


@Route("POST", "/v1/cluster/operators", Access.OPERATOR, allows_nodes=True, retry="safe")
class CreateOperator(Operation[OperatorResponse]):
    """Issue an operator certificate and register its key, or renew the certificate of a registered key."""

    name: Annotated[str, Meta(min_length=1, max_length=64)]
    csr_pem: str  # The certificate request for the operator's own key.
    # The node that stores the private key, if any. Removing that node revokes the operator.
    node_id: str = ""


class OperatorView(FrozenStruct):
    key: str
    name: str
    node_id: str  # The node that stores the operator's private key. Empty if the key is stored elsewhere.
    added_at_ms: int
    expires_at_ms: int
    revoked_at_ms: int | None


class OperatorsResponse(ApiResponse):
    operators: list[OperatorView]


@Route("GET", "/v1/cluster/operators", Access.OPERATOR, allows_nodes=True)
class ListOperators(Operation[OperatorsResponse]):
    """List the operators."""


class OperatorActionView(FrozenStruct):
    """An entry in the operator audit log.

    `outcome` is null while the action runs, or if its result is unknown.
    """

    at_ms: int
    who: str
    key: str  # The operator's key fingerprint. Empty if the caller was a node.
    address: str
    action: str  # The name of the API operation, such as remove_node.
    parameters: dict[str, str]
    outcome: Literal["done", "rejected"] | None = None


class OperatorsLogResponse(Page):
    entries: list[OperatorActionView]  # Newest first.


@Route("GET", "/v1/cluster/log", Access.OPERATOR, allows_nodes=True)
class OperatorsLog(Operation[OperatorsLogResponse]):
    """Show the operator audit log, which retains up to 10,000 entries."""

    limit: Annotated[Number | None, Meta(description="The maximum number of entries, newest first")] = None


class QuotasResponse(ApiResponse):
    quotas: dict[str, int]
    registration: Registration


@Route("GET", "/v1/cluster/quotas", Access.OPERATOR)
class ShowQuotas(Operation[QuotasResponse]):
    """Show the quotas and the registration policy."""


@Route("PUT", "/v1/cluster/users/{user}/password", Access.OPERATOR)
class ResetPassword(Operation[Done]):
    """Set a new password for a user, and revoke all logins of the user."""

    user: str
    new_password: Password


class UsersResponse(Page):
    users: list[UserView]  # Sorted by name.


@Route("GET", "/v1/cluster/users", Access.OPERATOR)
class ListUsers(Operation[UsersResponse]):
    """List the users."""


class GroupLogView(LogView):
    group: str


class UserExportResponse(Page):
    """One page of the data that the cluster stores about a user.

    `files` and `logs` cover the user's current groups: the versions that the user shared, and the audit log
    entries that mention the user. `peers` and `asked_to_join` are filled only on the first page.
    """

    user: UserView
    peers: list[OwnPeerView]
    asked_to_join: list[str]
    files: list[FileView]
    logs: list[GroupLogView]


@Route("GET", "/v1/cluster/users/{user}/export", Access.OPERATOR, is_audited=True)
class ExportUser(Operation[UserExportResponse]):
    """Show what the cluster stores about a user."""

    user: str


@Route("GET", "/v1/cluster/groups", Access.OPERATOR)
class ListAllGroups(Operation[GroupsResponse]):
    """List all groups, as an operator."""


class AccessResponse(Page):
    entries: list[str]  # Sorted lines for people, such as "member:crew/ben (admin)".


@Route("GET", "/v1/cluster/access", Access.OPERATOR)
class ListAccess(Operation[AccessResponse]):
    """List the users, devices, memberships with their roles, access keys, invites and operators."""
