"""Commands for accounts, logins and the cluster's policies.

`token_expiry_ms` is when the tokens issued so far expire. With its default of 0, the user's tokens are not revoked as
a whole, so proposers must set it.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, field

from state_machine import limits
from state_machine.limits import Quota
from state_machine.schema.fields import InRequest
from state_machine.schema.operations import Access, Done, Operation, Route
from state_machine.schema.timestamps import Milliseconds

from .base import Command, NewDevice


class RegisterUser(Command, tag="user.register"):
    """Create an account."""

    user: str
    password_hash: str  # An Argon2id hash in PHC string format, or `NO_PASSWORD`.
    at_ms: Milliseconds
    invite_hash: str = ""  # The hex SHA-256 of an account invite's secret, or "" without an invite.
    device: NewDevice | None = None  # The account's first device.
    # Strings that the service derives from the name. Names that look alike have one in common.
    skeletons: tuple[str, ...] = ()


class ChangePassword(Command, tag="user.password"):
    """Set a new password, and revoke all logins and tokens of the user."""

    user: str
    password_hash: str
    at_ms: Milliseconds
    token_expiry_ms: Milliseconds = 0
    # The caller's device, which must still be logged in with this key. Both are "" for an operator.
    peer_id: str = ""
    login_key: str = ""


class EndLogin(Command, tag="login.end"):
    """Log a device out, and revoke the tokens of all peers of the user. The other peers get new tokens."""

    user: str
    peer_id: str
    login_key: str
    token_expiry_ms: Milliseconds = 0
    # The time of the logout. Request ids are checked against a field named `at_ms`, which old log entries would fail.
    ended_ms: Milliseconds = 0


class ResumeLogin(Command, tag="login.resume"):
    """Log a device in again with the key that it had before it was logged out."""

    user: str
    peer_id: str
    login_key: str


@Route("PUT", "/v1/cluster/users/{user}/disabled", Access.OPERATOR)
class DisableUser(Command, Operation[Done], tag="user.disable"):
    """Log a user's devices out, revoke their tokens, and reject new logins. Memberships are unchanged."""

    user: str
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


@Route("DELETE", "/v1/cluster/users/{user}/disabled", Access.OPERATOR)
class EnableUser(Command, Operation[Done], tag="user.enable"):
    """Let a disabled user log in again."""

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
