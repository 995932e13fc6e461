"""Operations with which operators manage each other, users and quotas."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from state_machine.commands.users import Registration
from state_machine.fields import (
    Number,
    Password,
)
from state_machine.operations import Access, Answer, Done, Operation, Page, Route
from state_machine.views import FileView, LogView, OwnPeerView, UserView

from .groups import GroupsAnswer


class OperatorAnswer(Answer, frozen=True, kw_only=True):
    certificate_pem: str
    key: str  # hex SHA-256 of the operator's public key
    expires_at_ms: int


@Route("POST", "/v1/cluster/operators", Access.OPERATOR, allows_nodes=True, retry="safe")
class CreateOperator(Operation[OperatorAnswer]):
    """Certify and list an operator, or renew a certificate."""

    name: Annotated[str, Meta(min_length=1, max_length=64)]
    csr_pem: str  # certificate request for the operator's own key
    node_id: str = ""  # of the node whose data folder has that key; removing the node revokes the operator


class OperatorView(Struct, frozen=True, kw_only=True):
    key: str
    name: str
    node_id: str  # of the node whose data folder has the operator's key; "" if it is elsewhere
    added_at_ms: int
    expires_at_ms: int
    revoked_at_ms: int | None


class OperatorsAnswer(Answer, frozen=True, kw_only=True):
    operators: list[OperatorView]


@Route("GET", "/v1/cluster/operators", Access.OPERATOR, allows_nodes=True)
class ListOperators(Operation[OperatorsAnswer]):
    """List the operators."""


class OperatorActView(Struct, frozen=True, kw_only=True):
    """What an operator asked for. `outcome` is null while the act runs, and if its end is not known."""

    at_ms: int
    who: str
    key: str  # of the operator; "" for a node
    address: str
    action: str  # the operation in the API, like remove_node
    parameters: dict[str, str]
    outcome: Literal["done", "refused"] | None = None


class OperatorsLogAnswer(Page, frozen=True, kw_only=True):
    acts: list[OperatorActView]  # the latest first


@Route("GET", "/v1/cluster/log", Access.OPERATOR, allows_nodes=True)
class OperatorsLog(Operation[OperatorsLogAnswer]):
    """Show the audit log of the operators, which has up to 10,000 entries."""

    limit: Annotated[Number | None, Meta(description="Only so many entries, the latest first")] = None


class QuotasAnswer(Answer, frozen=True, kw_only=True):
    quotas: dict[str, int]
    registration: Registration


@Route("GET", "/v1/cluster/quotas", Access.OPERATOR)
class ShowQuotas(Operation[QuotasAnswer]):
    """Show the quotas and the registration policy."""


@Route("PUT", "/v1/cluster/users/{user}/password", Access.OPERATOR)
class ResetPassword(Operation[Done]):
    """Set a new password for a user, and revoke all sessions of the user."""

    user: str
    new_password: Password


class UsersAnswer(Page, frozen=True, kw_only=True):
    users: list[UserView]  # in the order of their names


@Route("GET", "/v1/cluster/users", Access.OPERATOR)
class ListUsers(Operation[UsersAnswer]):
    """List the users."""


class GroupLogView(LogView, frozen=True, kw_only=True):
    group: str


class UserExportAnswer(Page, frozen=True, kw_only=True):
    """A user with peers. From the groups that the user is in: the user's files, and the log entries that name the user."""

    user: UserView
    peers: list[OwnPeerView]
    asked_to_join: list[str]
    files: list[FileView]
    logs: list[GroupLogView]


@Route("GET", "/v1/cluster/users/{user}/export", Access.OPERATOR, is_audited=True)
class ExportUser(Operation[UserExportAnswer]):
    """Show what the cluster stores about a user."""

    user: str


@Route("GET", "/v1/cluster/groups", Access.OPERATOR)
class ListAllGroups(Operation[GroupsAnswer]):
    """List all groups, as an operator."""
