"""RPC methods for the devices on which the user is logged in.

Other peers check permissions offline, so they may serve a removed device until they hear of the removal. Docstrings
appear in the API reference.
"""

from __future__ import annotations

from trimaran import reports as r
from trimaran.rpc.method import Routing, RpcNamespace, rpc


class Devices(RpcNamespace):
    @rpc(web_ui=True)
    def remove(self, device: str) -> r.Done:
        """Remove a device that you no longer use, by name or peer id. For one that may be stolen, use `lost`.

        The device is locked out at once. So are homes that were copied from it, except this one. Your access keys
        and group invites stay valid.
        """

    @rpc(web_ui=True)
    def impact(self, peer_id: str = "") -> r.Impact:
        """Report the impact of removing this device or, without `peer_id`, of changing your password."""

    @rpc(web_ui=True)
    def residual_access(self) -> r.ResidualAccess:
        """Report the access that the last removed device may still have: peers that serve it, and a tracker."""

    @rpc(web_ui=True)
    def lost(self, device: str) -> r.LostDevice:
        """Lock out a lost or stolen device, and create the invite for its replacement.

        `device` is DEVICE or USER/DEVICE, where DEVICE is a name or a peer id. Its credentials and replicas are removed. If it
        ran a tracker, that is removed too and the CA is rotated, which revokes all invites and access keys. Another user's
        device, and any device with a tracker, needs an operator: call this on a device that runs a tracker.
        """

    @rpc(web_ui=True, routing=Routing.UNAMBIGUOUS_GROUP)
    def offer_tracker(self, group: str) -> r.Done:
        """Offer the group's operators to run a tracker on this device (members).

        The daemon keeps running, and starts the tracker once the offer is approved. Raises `ConflictError` if this
        device has one, or if its tracker could not connect to the others.
        """

    @rpc(web_ui=True, routing=Routing.UNAMBIGUOUS_GROUP)
    def approve_tracker(self, group: str, device: str) -> r.Done:
        """Approve the offer of USER/DEVICE or a peer id to run a tracker (operators, on a device with a tracker).

        The device then gets the CA's private key, and with it full control of the cluster and all its groups.
        """

    @rpc(web_ui=True)
    def reject_tracker(self, group: str, device: str) -> r.Done:
        """Remove a device's offer to run a tracker, and revoke its approval (its user, and admins)."""

    @rpc(web_ui=True)
    def stop_tracker(self) -> r.StoppedTracker:
        """Remove this device's tracker from the cluster, and delete its data and its copy of the CA's key.

        The device keeps syncing, and its user is no longer an operator. Raises `ConflictError` for the only tracker,
        and `UnavailableError` if the device cannot connect to another one.
        """

    @rpc(web_ui=True)
    def list(self, user: str = "") -> list[r.OwnDevice]:
        """List your devices or, as an operator, those of `user`. Each home that has logged in counts as one."""
