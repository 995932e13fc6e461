"""The callback interface through which the tracker agent notifies the rest of the peer.

`Engine` implements it. Changes to shares are not events; subscribe to `GroupViews` for those.
"""

from __future__ import annotations

import socket
from typing import Protocol

from cluster.api import types as t
from peer.home.records import ShareKey
from peer.swarm.rendezvous import Circuit


class TrackerEvents(Protocol):
    """Called on the event loop. Methods must neither block nor raise."""

    def peer_joined(self, group: str, manifest_id: str, peer: t.SwarmPeer) -> None:
        """A peer joined the swarm of `manifest_id` or became a seeder. Only the first few peers are reported."""

    def peer_moved(self, peer: t.SwarmPeer) -> None:
        """A peer has left its address, so the connections to it may be dead. Only recently seen peers are reported."""

    def network_changed(self) -> None:
        """This device has slept or changed its network, so all connections to peers may be dead."""

    def swarms_changed(self, group: str) -> None:
        """Any of the group's swarms may have new peers. Any member can trigger this frequently."""

    def permissions_changed(self) -> None:
        """Tokens may have become valid or invalid. Also called about once a second, because tokens expire."""

    def login_ended(self) -> None:
        """The trackers rejected the login. This peer has dropped its permissions and accepts no tokens."""

    def token_renewed(self, group: str) -> None:
        """This peer has a new token for the group."""

    def group_deleted(self, group: str, group_id: int) -> None:
        """The group was deleted permanently. Called after `group_lost`."""

    def token_expired(self, group: str) -> None:
        """This peer no longer has a valid token for the group."""

    def replicas_changed(self, group: str) -> None:
        """The group's replicas or replica assignments may have changed."""

    def group_lost(self, group: str, reason: str) -> None:
        """The user is no longer a member of the group, or the group was deleted."""

    def join_requests_changed(self) -> None:
        """The user's groups, or the pending requests to join them, may have changed."""

    def public_links_allowed(self, group: str, allowed: bool) -> None:
        """Reports whether the user may create public links to the group's files."""

    def share_rejected(self, key: ShareKey, reason: str) -> None:
        """The trackers rejected a share that this peer announced."""

    def relayed(self, opened: socket.socket, circuit: Circuit) -> None:
        """A connection arrived through the relay."""

    def trackers_unreachable(self) -> None: ...
    def trackers_reachable(self) -> None: ...
