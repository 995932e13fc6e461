"""RPC methods for replicas: devices that store a group's files with their history.

Parentheses name who may call.

A replica "counts" if the trackers rely on it for the group's replication factor. Docstrings appear in the API
reference.
"""

from __future__ import annotations

from trimaran import reports as r
from trimaran.rpc.method import AnyPath, Routing, RpcNamespace, rpc


class Replicas(RpcNamespace):
    """A `device` is named as DEVICE, as USER/DEVICE, or by its peer id."""

    @rpc(web_ui=True, routing=Routing.UNAMBIGUOUS_GROUP)
    def add(
        self,
        group: str,
        folder: AnyPath | None = None,
        *,
        quota_bytes: int | None = None,
    ) -> r.LocalReplica:
        """Store a replica of a group on this device, in a new or empty folder.

        The folder of another home's replica is adopted with its history, once that replica is removed from the group.
        None keeps the previous value. The defaults are `~/Trimaran/GROUP-replica` and no quota, which is 0. The replica of
        a member who is not an admin counts only after `approve`.
        """

    @rpc(web_ui=True)
    def remove(
        self,
        group: str,
        device: str | None = None,
        *,
        verify: bool = False,
        on_progress: r.OnProgress | None = None,
    ) -> None:
        """Remove the replica on this device, or on another `device` (its user, and admins). Its files stay on disk.

        Pass `verify` if you will delete this device's replica folder. The call then raises `ConflictError`
        (`last-copy`) unless other devices confirm that their disks have all of its listed versions now.
        """

    @rpc(web_ui=True)
    def approve(self, group: str, device: str) -> r.Done:
        """Let a member's replica count (admins). Other replicas may then delete what it reports to have."""

    @rpc(web_ui=True, routing=Routing.EACH_CLUSTER)
    def local(self) -> list[r.LocalReplica]:
        """List the replicas on this device."""

    @rpc()
    def versions(self, folder: AnyPath) -> list[r.ReplicaVersion]:
        """List the versions in a replica's folder. This needs neither the replica's home nor a tracker."""

    @rpc()
    def export(
        self, folder: AnyPath, name: str, output: AnyPath, *, file_id: int | None = None
    ) -> r.ReplicaVersion:
        """Copy NAME, NAME@N, NAME@TAG or NAME@HASH from a replica's folder to the new path `output`, without its home or a tracker.

        `file_id` selects among shares with the same name. Raises `IntegrityError` if files are missing or corrupt,
        after copying the others.
        """

    @rpc(web_ui=True)
    def redundancy(self, group: str) -> r.RedundancyStatus:
        """Report whether a group's files are safe, and sync continues, without any one device (members)."""

    @rpc()
    def last_copies(self, group: str, *, device: str = "this") -> r.LastCopies:
        """Count what only one `device` has: "this", a device, or "all" of your devices together."""

    @rpc(web_ui=True)
    def list(self, group: str) -> r.ReplicaList:
        """List the replicas of a group, with its replication factor (members)."""
