from __future__ import annotations

from state_machine.schema.fields import AnyPassword, Password, UserName
from state_machine.schema.operations import Access, ApiResponse, Done, Operation, Route


@Route("POST", "/v1/users", Access.OPEN, counts_as_registration=True, needs_clock=True)
class Register(Operation[Done]):
    """Create an account.

    Without `password`, the caller must present a login certificate, and is logged in as the account's first device.
    Like every new user name, `user` must conform to RFC 8265, and must not mix scripts within a word (UTS 39).
    Otherwise the reason is `user_name_deceptive`. It is `user_name_confusable` if the name looks like an existing one.
    """

    user: UserName
    password: Password | None = None
    invite: str = ""  # The secret of an account invite.


@Route("POST", "/v1/logins", Access.OPEN, needs_clock=True)
class LogIn(Operation[Done]):
    """Log in with the key of the login certificate that the caller presents.

    Without `password`, the key must be the one with which the device has joined the account.
    """

    user: UserName
    password: AnyPassword | None = None


@Route("DELETE", "/v1/logins/current", allows_logged_out=True)
class LogOut(Operation[Done]):
    """Log out."""


class WhoamiResponse(ApiResponse):
    """`unconfirmed_rollback_at` is when a rollback began this era, until an operator has confirmed the access list."""

    user: str
    has_password: bool
    unconfirmed_rollback_at: str | None = None


@Route("GET", "/v1/logins/current", allows_keys=True)
class Whoami(Operation[WhoamiResponse]):
    """Show the user that the caller is logged in as."""


@Route("PUT", "/v1/users/me/password", allows_logged_out=True)
class ChangePassword(Operation[Done]):
    """Set the password, and revoke all logins of the user. `password` is the current one, if there is one."""

    new_password: Password
    password: AnyPassword | None = None
