"""The events that the tracker agent and its parts report to the rest of the peer. `Engine` receives them."""

from __future__ import annotations

import socket
from collections.abc import Collection
from typing import Protocol

from cluster.api import types as t
from peer.home.records import ShareKey


class TrackerEvents(Protocol):
    """Called on the event loop. Methods must neither block nor raise."""

    def peer_joined(self, group: str, manifest_id: str, peer: t.SwarmPeer) -> None:
        """A peer joined the swarm of `manifest_id`, or has all of it now. Only the first few are told."""

    def swarms_changed(self, group: str) -> None:
        """Any swarm of the group may have a new peer. Any member can cause this often."""

    def rights_changed(self) -> None:
        """Tokens may have become valid or invalid. Also called about once a second, because tokens expire."""

    def session_ended(self) -> None:
        """The trackers refuse this peer. It has no rights any more, and accepts no token."""

    def token_renewed(self, group: str) -> None:
        """This peer has a new token for the group."""

    def group_deleted(self, group: str, group_id: int) -> None:
        """Follows `group_lost` if the group is gone for ever."""

    def token_expired(self, group: str) -> None:
        """This peer has no valid token for the group any more."""

    def file_published(self, file: t.FileView) -> None: ...
    def files_listed(self, group: str, listed: t.FilesAnswer) -> None:
        """These are all files of the group now."""

    def file_removed(self, group: str, name: str) -> None: ...

    def file_renamed(self, file: t.FileView, old_name: str) -> None: ...

    def versions_unlisted(self, group: str, name: str, manifest_ids: Collection[str]) -> None:
        """No version of the file has these manifests any more."""

    def keepers_changed(self, group: str) -> None:
        """The keepers of the group, or what they should hold, may have changed."""

    def group_lost(self, group: str, reason: str) -> None:
        """This user is no member of the group any more, or the group was deleted."""

    def group_regained(self, group: str) -> None:
        """This user is a member again of a group that was lost."""

    def join_requests_changed(self) -> None:
        """The groups of this user, or the open requests to join them, may have changed."""

    def guest_links_allowed(self, group: str, allowed: bool) -> None:
        """The owner of the group lets its members make guest links, or does not."""

    def share_rejected(self, key: ShareKey, reason: str) -> None:
        """The trackers did not accept a share that this peer announced."""

    def relayed(self, opened: socket.socket, caller: str) -> None:
        """A relay passes a connection on. `caller` is the IP address of the other side."""

    def relay_ended(self) -> None:
        """Other peers reach this one directly now."""

    def trackers_unreachable(self) -> None: ...
    def trackers_reachable(self) -> None: ...
