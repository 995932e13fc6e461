"""Commands for accounts, sessions and the cluster's policies."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, field

from state_machine import limits
from state_machine.fields import (
    InRequest,
)
from state_machine.limits import Quota
from state_machine.operations import Access, Done, Operation, Route
from state_machine.timestamps import Milliseconds

from .base import Command


class RegisterUser(Command, tag="user.register"):
    user: str
    password_hash: str  # argon2id, PHC string
    at_ms: Milliseconds
    invite_hash: str = ""  # hex SHA-256 of an account invite's secret; "" without one


class ChangePassword(Command, tag="user.password"):
    """Set a new password. Void all sessions of the user, by raising the session epoch, and the tokens of the user's
    peers."""

    user: str
    password_hash: str
    at_ms: Milliseconds
    session_epoch: int = 0  # of the caller's session; refused if it has ended. 0 for an operator
    token_expiry_ms: Milliseconds = 0  # when the last token issued until now expires


class RevokeSession(Command, tag="session.revoke"):
    """End one session, and void the tokens of the user's peers. Those with another session get new tokens."""

    user: str
    session_id: str
    expires_ms: Milliseconds  # when the session expires; the revocation is pruned after that
    token_expiry_ms: Milliseconds = 0  # as in `ChangePassword`


@Route("PUT", "/v1/cluster/users/{user}/disabled", Access.OPERATOR)
class DisableUser(Command, Operation[Done], tag="user.disable"):
    """Keep a user from signing in, and revoke all sessions and tokens of the user. The memberships stay."""

    user: str
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


@Route("DELETE", "/v1/cluster/users/{user}/disabled", Access.OPERATOR)
class EnableUser(Command, Operation[Done], tag="user.enable"):
    """Let a disabled user sign in again."""

    user: str
    at_ms: Milliseconds = 0


@Route("DELETE", "/v1/cluster/users/{user}", Access.OPERATOR)
class DeleteUser(Command, Operation[Done], tag="user.delete"):
    """Delete a user, as if the user had left all groups. The name can never be registered again."""

    user: str
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


Registration = Literal["open", "invitation"]


@Route("PUT", "/v1/policy", Access.OPERATOR, retry="safe")
class SetPolicy(Command, Operation[Done], tag="policy.set"):
    """Set whether registration needs an invite."""

    registration: Registration


QuotaValue = Annotated[int, Meta(ge=0, le=limits.USERS_MAX)]


@Route("PUT", "/v1/cluster/quotas", Access.OPERATOR)
class SetQuota(Command, Operation[Done], tag="quota.set"):
    """Set a quota. It limits what can be added from now on, and removes nothing."""

    quota: Quota = field(name="name")
    value: Annotated[int, InRequest(QuotaValue)]
