"""RPC methods for groups, invites and access keys. Parentheses name who may call a method.

Docstrings appear in the API reference.
"""

from __future__ import annotations

from collections.abc import Callable

from trimaran import reports as r
from trimaran.rpc.method import Routing, RpcNamespace, rpc


class Groups(RpcNamespace):
    @rpc(web_ui=True)
    def create(self, group: str) -> r.Done:
        """Create a group. You become its owner."""

    @rpc(web_ui=True)
    def join(self, group: str) -> r.Done:
        """Ask to join a group. To use an invite, call `Client.join`."""

    @rpc(web_ui=True)
    def leave(self, group: str) -> r.Removal:
        """Leave a group, or withdraw your join request. The longest-serving admin, or else member, succeeds an owner."""

    @rpc(web_ui=True)
    def delete(self, group: str) -> r.Done:
        """Delete a group and its file list (owner). Downloaded files stay."""

    @rpc()
    def log(self, group: str) -> list[r.LogEntry]:
        """Return the group's audit log, oldest entry first (admins)."""

    @rpc(web_ui=True)
    def config(self, group: str, changes: r.GroupSettings | None = None) -> r.GroupSettings:
        """Apply `changes` to the group's settings, and return all settings by name (members).

        `trimaran group config --help` describes the settings, and who may change them. A value may also be given as text,
        such as "true" or "12h". Raises `UsageError` for an unknown setting or an invalid value.
        """

    @rpc(web_ui=True)
    def impact(self, group: str, action: r.DryRunAction, target: str = "") -> r.Impact:
        """Do a dry run: report what a change would revoke, and which files would lose their last copy.

        `target` is a member or, for "remove-replica", a replica. The default is you, or this device.
        """

    @rpc()
    def watch(self, *, on_change: Callable[[r.Change], None] | None) -> None:
        """Call `on_change` for each change to your groups in the primary cluster, until Ctrl-C or until it raises."""

    @rpc(routing=Routing.EACH_CLUSTER)
    def list(self, *, own: bool = False) -> list[r.Group]:
        """List all groups or, with `own`, those that you are in or have asked to join.

        While no tracker is reachable, `own` returns the daemon's cached list.
        """


class Invites(RpcNamespace):
    """Invites to a group (admins), or with `device=True` and no group, invites for your own next device."""

    @rpc(web_ui=True, routing=Routing.UNAMBIGUOUS_GROUP)
    def create(
        self,
        group: str = "",
        *,
        device: bool = False,
        uses: int = 1,
        valid_seconds: int | None = None,
        ask: bool | None = None,
        read_only: bool = False,
    ) -> r.Invite:
        """Create an invite. Its `link` is returned only this once; pass it to `Client.join`.

        A group invite admits `uses` people, and lasts a week by default. With `ask`, which is the default for more than
        one use, they only request to join. With `read_only` they become readers.

        A device invite signs one device in as you. It lasts 15 minutes by default, and at most a day.
        """

    @rpc(web_ui=True)
    def revoke(self, invite_id: str, group: str = "", *, device: bool = False) -> r.InvitesRevoked:
        """Revoke an invite, or with "all" every one. Raises `NotFoundError` for an unknown id."""

    @rpc(web_ui=True)
    def list(self, group: str = "", *, device: bool = False) -> list[r.Invite]:
        """List the invites that can still be used, oldest first."""


class Keys(RpcNamespace):
    @rpc(web_ui=True, routing=Routing.UNAMBIGUOUS_GROUP)
    def create(
        self, group: str, name: str, *, write: bool = False, valid_seconds: int | None = None
    ) -> r.AccessKey:
        """Create an access key, with which devices download a group's files (admins). The secret is returned only once.

        With `write`, the devices may also share files and replace any file. The key is revoked when you stop being an
        admin, change your password, or declare one of your devices lost.
        """

    @rpc(web_ui=True)
    def revoke(self, group: str, name: str) -> r.Done:
        """Revoke an access key (admins). Online peers stop sending to its devices at once."""

    @rpc(web_ui=True)
    def list(self, group: str) -> list[r.AccessKey]:
        """List the access keys of a group (admins)."""
