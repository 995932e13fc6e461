"""API operations on user accounts and sessions.

The trackers store the accounts. A session is the signed bearer token that `Login` returns, and every route
needs one unless it is `Access.OPEN`. `needs_clock` rejects the request on a node whose clock is wrong.
`allows_keys` admits the sessions of access keys, the credentials of devices without an account. Docstrings
appear in the API reference.
"""

from __future__ import annotations

from state_machine.schema.fields import AnyPassword, Password, UserName
from state_machine.schema.operations import Access, ApiResponse, Done, Operation, Route


class RegisterResponse(ApiResponse):
    user: str


@Route("POST", "/v1/users", Access.OPEN, counts_as_registration=True, needs_clock=True)
class Register(Operation[RegisterResponse]):
    """Create an account."""

    user: UserName
    password: Password
    invite: str = ""  # The secret of an account invite.


class SessionResponse(ApiResponse):
    user: str
    session: str  # The bearer token for the Authorization header.
    expires_at: str


@Route("POST", "/v1/sessions", Access.OPEN, retry="safe", changes_nothing=True, needs_clock=True)
class Login(Operation[SessionResponse]):
    """Sign in."""

    user: UserName
    password: AnyPassword


# A session that appears to be expired must be revoked too, because the node's clock may be wrong.
@Route("DELETE", "/v1/sessions/current", session_check="signature_only")
class Logout(Operation[Done]):
    """Sign out."""


class WhoamiResponse(ApiResponse):
    user: str


@Route("GET", "/v1/sessions/current", allows_keys=True)
class Whoami(Operation[WhoamiResponse]):
    """Show the user of the session."""


# This request revokes its own session, but must stay retryable with it. The handler makes the remaining
# checks.
@Route("PUT", "/v1/users/me/password", session_check="ignore_revocation")
class ChangePassword(Operation[Done]):
    """Change the password, and revoke all sessions of the user."""

    password: AnyPassword
    new_password: Password
