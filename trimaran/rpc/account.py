"""RPC methods for the user's account and login.

Logging in saves a login key in the home. Docstrings appear in the API reference.
"""

from __future__ import annotations

from trimaran import reports as r
from trimaran.rpc.method import RpcNamespace, rpc


class Account(RpcNamespace):
    @rpc()
    def register(
        self, user: str, password: str, *, invite: str = "", on_note: r.OnNote | None = None
    ) -> r.LoginResult:
        """Create an account, and log in on this device. The trackers' addresses are saved in the home."""

    @rpc()
    def login(
        self, user: str, password: str | None = None, *, on_note: r.OnNote | None = None
    ) -> r.LoginResult:
        """Log in on this device. A device that was set up with `start` or an invite needs no `password`."""

    @rpc()
    def use_key(self, key: str) -> None:
        """Log in with an access key, unless the home already uses it. Fails in a home with a user account."""

    @rpc()
    def _sign_in(self, user: str, password: str | None) -> r.LoginResult:
        """Only log in. Unlike `login`, this starts no tracker and resumes nothing."""

    @rpc()
    def logout(self) -> r.Done:
        """Log out. This device stops sharing."""

    @rpc()
    def whoami(self) -> r.LoginResult:
        """Return the logged-in user. The login is checked with the trackers if they are reachable."""

    @rpc()
    def saved(self) -> r.SavedAccount:
        """Return the account information that is stored in the home, without contacting a tracker."""

    @rpc()
    def has_password(self) -> bool:
        """Return whether your account has a password. One that `start` or `join` created has none at first."""

    @rpc()
    def change_password(self, new_password: str, *, password: str | None = None) -> r.Done:
        """Set your password, and log your other devices out. `password` is the current one, if you have one."""
