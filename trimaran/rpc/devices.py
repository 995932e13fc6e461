"""RPC methods for the devices on which the user is logged in."""

from __future__ import annotations

from trimaran import reports as r
from trimaran.rpc.method import Subject, verb


class Devices(Subject):
    @verb(page=True)
    def remove(self, device: str) -> r.Done:
        """Remove one of your devices, by name or peer id, and revoke your unused invites and your access keys.

        The device is locked out at once. So are homes that were copied from it, except this one.
        """

    @verb(page=True)
    def consequences(self, peer_id: str = "") -> r.Consequences:
        """Report the impact of removing this device or, without `peer_id`, of changing your password."""

    @verb(page=True)
    def after_removal(self) -> r.AfterRemoval:
        """Report the access that the last removed device may still have: peers that serve it, and a tracker."""

    @verb(page=True)
    def list(self) -> list[r.OwnPeer]:
        """List your devices. Each home in which you have logged in counts as one."""
