"""The verbs for groups and their people. Brackets name who may call a verb."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

from trimaran import reports as r
from trimaran.verbs.verb import Asks, Subject, verb

WEEK_SECONDS = 7 * 86_400


class Groups(Subject):
    @verb(page=True, repeatable=True)
    def create(self, group: str) -> r.Done:
        """Create a group. You become its owner."""

    @verb(repeatable=True)
    def show(self, group: str) -> r.GroupInfo:
        """Show a group. Its members are shown only to members."""

    @verb(repeatable=True)
    def members(self, group: str) -> r.GroupInfo:
        """Show a group with its members, in the order in which they joined (members)."""

    @verb(page=True, repeatable=True)
    def join(self, group: str) -> r.Done:
        """Ask to join a group. With a link, use `Client.join`."""

    @verb(repeatable=True)
    def withdraw(self, group: str) -> r.Done:
        """Withdraw your request to join a group."""

    @verb(page=True, repeatable=True)
    def leave(self, group: str) -> r.Done:
        """Leave a group. An owner is followed by the admin, else by the member, of longest standing."""

    @verb(repeatable=True)
    def requests(self, group: str) -> list[r.JoinRequest]:
        """List the users who ask to join (admins)."""

    @verb(page=True, repeatable=True)
    def accept(self, group: str, user: str, role: Literal["member", "reader"] = "member") -> r.Done:
        """Accept a user's request to join, and grant this role (admins).

        Raises `ConflictError` if `role` is "member" and the user was invited as a reader.
        """

    @verb(page=True, repeatable=True)
    def reject(self, group: str, user: str) -> r.Done:
        """Reject a user's request to join (admins). The user can ask again after a day."""

    @verb(page=True, repeatable=True)
    def reject_all(self, group: str) -> r.Done:
        """Reject all requests to join (admins)."""

    @verb(page=True, repeatable=True)
    def kick(self, group: str, user: str) -> r.LinksEnded:
        """Remove another member, and end all links to the group and that member's access keys (admins). Running peers
        stop sending to that user at once."""

    @verb(page=True, repeatable=True)
    def consequences(self, group: str, act: r.Act, whom: str = "") -> r.Consequences:
        """Say what an act would end, and which last copies it would cost. Nothing is changed.

        `whom` is a member; for "unkeep", a keeper. Without it, the act concerns you, or this computer.
        """

    @verb(page=True, repeatable=True)
    def unaware_peers(self, group: str, user: str) -> r.UnawarePeers:
        """List the peers that have not confirmed the removal of a user (admins). Running ones get three seconds."""

    @verb(page=True, repeatable=True)
    def promote(self, group: str, user: str) -> r.Done:
        """Make a member an admin (owner)."""

    @verb(page=True, repeatable=True)
    def demote(self, group: str, user: str) -> r.Done:
        """Make an admin a plain member (owner)."""

    @verb(page=True, repeatable=True)
    def set_role(self, group: str, user: str, role: Literal["member", "reader"]) -> r.Done:
        """Make a plain member a reader, who downloads and changes nothing; or a reader a plain member (admins).

        A new reader's keepers end, and so do the links that make members. For one who has the role, nothing changes.
        """

    @verb(page=True, repeatable=True)
    def transfer(self, group: str, user: str) -> r.Done:
        """Make another member the owner (owner). You become an admin."""

    @verb(page=True, repeatable=True)
    def delete(self, group: str) -> r.Done:
        """Delete a group with its list of files (owner). Downloaded copies stay."""

    @verb(repeatable=True)
    def log(self, group: str) -> list[r.LogEntry]:
        """List all changes of members and roles (admins)."""

    @verb(repeatable=True)
    def quarantine(self, group: str) -> list[r.QuarantinedPeer]:
        """List the peers from which several members have received wrong pieces."""

    @verb(repeatable=True)
    def lift_quarantine(self, group: str, peer_id: str) -> r.Done:
        """Let a peer in quarantine serve again (admins)."""

    @verb(repeatable=True)
    def settings(self, group: str) -> r.GroupSettings:
        """Show what the owner has allowed (members)."""

    @verb(page=True, repeatable=True)
    def allow_guest_links(self, group: str, allowed: bool) -> r.Done:
        """Let the members make guest links, or end all of them for good (owner)."""

    @verb(page=True, repeatable=True)
    def set_editors(self, group: str, editors: Literal["all", "sharers"]) -> r.Done:
        """Let all members replace and revert files, or only those who shared them, and admins (owner)."""

    @verb(repeatable=True)
    def set_offline_time(self, group: str, seconds: int) -> r.Done:
        """Choose how long members get files from each other while no tracker answers: a minute to three days (owner)."""

    @verb(repeatable=True)
    def watch(self, *, on_change: Callable[[r.Change], None] | None) -> None:
        """Report the changes of your groups in the home's first cluster, until Ctrl-C, or until `on_change` raises."""

    @verb(repeatable=True, asks=Asks.EACH_CLUSTER)
    def list(self, *, own: bool = False) -> list[r.Group]:
        """List all groups. With `own`, only those that you are in, or ask to join; while no tracker answers, those that
        the peer knew."""


class GroupLinks(Subject):
    @verb(page=True, asks=Asks.UNAMBIGUOUS_GROUP)
    def create(
        self,
        group: str,
        *,
        uses: int = 1,
        valid_seconds: int = WEEK_SECONDS,
        ask: bool | None = None,
        read_only: bool = False,
    ) -> r.GroupLink:
        """Make a link with which `uses` people can enter a group (admins).

        With `ask` they only ask to join. That is the default for more than one person. With `read_only` they become
        readers, who download and change nothing.
        """

    @verb(page=True, repeatable=True)
    def revoke(self, group: str, link_id: str) -> r.LinksEnded:
        """End a link to a group; "all" ends every one (admins)."""

    @verb(page=True, repeatable=True)
    def list(self, group: str) -> list[r.GroupLink]:
        """List the links to a group that can still be used (admins)."""


class Keys(Subject):
    @verb(page=True, asks=Asks.UNAMBIGUOUS_GROUP)
    def create(
        self, group: str, name: str, *, write: bool = False, valid_seconds: int | None = None
    ) -> r.AccessKey:
        """Make an access key, with which computers download the files of a group (admins). It is shown only this once.

        With `write` they may also share files, and new versions of any file. The key ends when you are no longer an admin,
        change your password, or remove one of your computers.
        """

    @verb(page=True, repeatable=True)
    def revoke(self, group: str, name: str) -> r.Done:
        """End an access key (admins). Running peers stop sending to its computers at once."""

    @verb(page=True, repeatable=True)
    def list(self, group: str) -> list[r.AccessKey]:
        """List the access keys of a group (admins)."""
