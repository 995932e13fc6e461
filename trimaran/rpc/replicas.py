"""RPC methods for replicas: devices that store a group's files with their history.

Parentheses name who may call.

`@rpc` methods have no body: a call goes to the daemon, this device's background process. `web_ui` lets the
web UI call a method, and `routing` applies if the device uses several tracker clusters. A replica "counts" if
the trackers rely on it for the group's replication factor. Docstrings appear in the API reference.
"""

from __future__ import annotations

from trimaran import reports as r
from trimaran.rpc.method import AnyPath, Routing, RpcNamespace, rpc


class Replicas(RpcNamespace):
    """A `device` is named as DEVICE, as USER/DEVICE, or by its peer id."""

    @rpc(web_ui=True, routing=Routing.UNAMBIGUOUS_GROUP)
    def add(
        self, group: str, folder: AnyPath | None = None, *, quota_bytes: int | None = None
    ) -> r.LocalReplica:
        """Store a replica of a group on this device, in a new or empty folder.

        None keeps the previous value. The defaults are `~/Trimaran/GROUP-kept` and no quota, which is 0. The replica of
        a member who is no admin counts only after `approve`.
        """

    @rpc(web_ui=True)
    def remove(self, group: str, device: str | None = None) -> None:
        """Remove the replica on this device, or on another `device` (its user, and admins). Its files stay on disk."""

    @rpc(web_ui=True)
    def approve(self, group: str, device: str) -> r.Done:
        """Let a member's replica count (admins). Other replicas may then delete what it reports to have."""

    @rpc(web_ui=True, routing=Routing.EACH_CLUSTER)
    def local(self) -> list[r.LocalReplica]:
        """List the replicas on this device."""

    @rpc(web_ui=True)
    def redundancy(self, group: str) -> r.RedundancyStatus:
        """Report whether a group tolerates the loss of any one device (members). Raises if no tracker answers."""

    @rpc()
    def last_copies(self, group: str, *, device: str = "this") -> r.LastCopies:
        """Count what only one `device` has: "this", a device, or "all" of your devices together."""

    @rpc(web_ui=True)
    def list(self, group: str) -> r.ReplicaList:
        """List the replicas of a group, with its replication factor (members)."""
