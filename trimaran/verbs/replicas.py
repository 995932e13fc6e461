"""The verbs for the keepers of a group, and for the copies of its files. Brackets name who may call a verb."""

from __future__ import annotations

from trimaran import reports as r
from trimaran.verbs.verb import Subject, verb


class Copies(Subject):
    """A keeper is named as COMPUTER, as USER/COMPUTER, or by its peer's id."""

    @verb(page=True, repeatable=True)
    def keepers(self, group: str) -> r.Keepers:
        """List the keepers of a group, and how many of them should hold each version (members)."""

    @verb(page=True, repeatable=True)
    def accept_keeper(self, group: str, keeper: str) -> r.Done:
        """Let the keeper of a member count (admins). Other keepers may then delete what it says that it has."""

    @verb(page=True, repeatable=True)
    def remove_keeper(self, group: str, keeper: str) -> r.Done:
        """End a keeper (its user, and admins). Others take its place at once. Its files stay on its disk."""

    @verb(page=True, repeatable=True)
    def safety(self, group: str) -> r.Safety:
        """Say whether a group can lose any one computer, as `status` does (members). Raises if no tracker answers."""

    @verb(repeatable=True)
    def last(self, group: str, *, computer: str = "this") -> r.LastCopies:
        """Count what only one `computer` has: "this", a keeper, a peer's id, or "all" of yours together."""

    @verb(repeatable=True)
    def set(self, group: str, copies: int) -> r.Done:
        """Set how many keepers should hold each version (admins)."""
