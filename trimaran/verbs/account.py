"""The verbs for the user's account."""

from __future__ import annotations

from trimaran import reports as r
from trimaran.verbs.verb import Subject, verb


class Account(Subject):
    @verb()
    def register(
        self, user: str, password: str, *, invite: str = "", on_note: r.OnNote | None = None
    ) -> r.WhoReport:
        """Create an account, and sign in with it on this peer. The home keeps the trackers' addresses."""

    @verb()
    def login(
        self, user: str, password: str | None = None, *, on_note: r.OnNote | None = None
    ) -> r.WhoReport:
        """Sign in on this peer. Without `password`, use the one that the home keeps."""

    @verb()
    def use_key(self, key: str) -> None:
        """Sign in with an access key, unless this home has done so. It keeps the key. The home of a person is refused."""

    @verb()
    def _sign_in(self, user: str, password: str) -> r.WhoReport:
        """Get a session. Unlike `login`, this starts no tracker and resumes nothing."""

    @verb()
    def logout(self) -> r.Done:
        """Log out. This device stops sharing."""

    @verb()
    def whoami(self) -> r.WhoReport:
        """Show who is signed in. The trackers confirm it, if they answer."""

    @verb()
    def saved(self) -> r.SavedAccount:
        """Show what the home has saved of its account. No tracker is asked."""

    @verb()
    def change_password(self, new_password: str, *, password: str | None = None) -> r.Done:
        """Change your password, and end all your other sessions. Without `password`, use the one that the home keeps."""
