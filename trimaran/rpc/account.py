"""RPC methods for the user's account and session.

`@rpc` methods have no body: a call goes to the daemon, the background process of this device's home (its
state directory). The trackers store the accounts, and logging in saves a session in the home. `start` and
`join` also store a random password there. An access key logs a home in to one group without an account.
Docstrings appear in the API reference.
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
        """Log in on this device. Without `password`, use the password that is stored in the home."""

    @rpc()
    def use_key(self, key: str) -> None:
        """Log in with an access key and store it, unless the home already uses it. Fails in a home with a user account."""

    @rpc()
    def _sign_in(self, user: str, password: str) -> r.LoginResult:
        """Get a session. Unlike `login`, this starts no tracker and resumes nothing."""

    @rpc()
    def logout(self) -> r.Done:
        """Log out. This device stops sharing."""

    @rpc()
    def whoami(self) -> r.LoginResult:
        """Return the logged-in user. The session is checked with the trackers if they are reachable."""

    @rpc()
    def saved(self) -> r.SavedAccount:
        """Return the account information that is stored in the home, without contacting a tracker."""

    @rpc()
    def change_password(self, new_password: str, *, password: str | None = None) -> r.Done:
        """Change your password, and revoke your other sessions. Without `password`, use the one stored in the home."""
