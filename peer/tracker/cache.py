"""A bounded, persistent cache of groups, files and peers, so that listing and downloading work during an
outage.

For each file, the cache has the manifest id and a sample of the swarm. Those peers can supply further peers
through peer exchange. Eviction is fair between users, so that one member cannot push out the entries of the
others.

`GroupWatch` and peer discovery fill the cache, downloads and synced folders read it, and `TrackerAgent` saves
it in the home's database.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec
from msgspec import Struct

from cluster.api import types as t
from cluster.api.network.acceptor import ConnectionSlots
from peer.home.saved_setting import SavedSetting
from peer.home.state_db import StateDatabase

FILES_MAX: Final = 4_096
PEERS_PER_FILE_MAX: Final = 24
PEERS_PER_GROUP_MAX: Final = 32
SAVED_SECONDS: Final = 5.0  # The minimum interval between saves.
# The average write rate limit. Every save writes the whole cache, so a large cache is saved less often.
SAVED_BYTES_PER_SECOND: Final = 50_000

_SETTING: Final = "known"


class _Content(Struct):
    """The persisted form of the cache."""

    user: str
    files: list[t.FileView]
    peers: dict[str, list[t.SwarmPeer]]  # By manifest id.
    groups: list[t.GroupView]
    group_peers: dict[str, dict[str, t.SwarmPeer]]


class TrackerCache:
    """Loads the saved cache, unless it belongs to another user. Use only from the event loop."""

    def __init__(self, database: StateDatabase, user: str) -> None:
        self._user = user
        # By (group, name), least recently updated first.
        self._files: OrderedDict[tuple[str, str], t.FileView] = OrderedDict()
        # Chooses the file to evict: the oldest file of the publisher with the most files.
        self._file_slots: ConnectionSlots[tuple[str, str]] = ConnectionSlots(FILES_MAX)
        # By manifest id, then by peer id.
        self._peers: OrderedDict[str, OrderedDict[str, t.SwarmPeer]] = OrderedDict()
        # By group, then by peer id, most recent last. Peers that have left are kept, because they may come
        # back before the trackers do.
        self._group_peers: dict[str, dict[str, t.SwarmPeer]] = {}
        self.groups: list[t.GroupView] = []  # The user's groups. Change them only with `set_groups`.
        self.file_revisions: dict[str, int] = {}  # The revision of each group's latest file event. Not saved.
        self.setting = SavedSetting(
            database,
            _SETTING,
            self._encode,
            lambda size_bytes: max(SAVED_SECONDS, size_bytes / SAVED_BYTES_PER_SECOND),
        )
        self._load()

    def _load(self) -> None:
        content = self.setting.load(_Content)
        if content is None or content.user != self._user:
            return
        self.groups, self._group_peers = content.groups, content.group_peers
        for file in content.files:
            self._add_file(file)
        for manifest_id, peers in content.peers.items():
            self._peers[manifest_id] = OrderedDict((peer.peer_id, peer) for peer in peers)

    def _encode(self) -> bytes:
        peers = {manifest_id: list(by_id.values()) for manifest_id, by_id in self._peers.items()}
        return msgspec.msgpack.encode(
            _Content(self._user, list(self._files.values()), peers, self.groups, self._group_peers)
        )

    def set_groups(self, groups: list[t.GroupView]) -> None:
        if groups != self.groups:
            self.groups = groups
            self.setting.mark_changed()

    # --- files ----------------------------------------------------------------------------------

    def file(self, group: str, name: str) -> t.FileView | None:
        return self._files.get((group, name))

    def files(self, group: str) -> list[t.FileView]:
        return [file for file in self._files.values() if file.group == group]

    def set_files(self, group: str, files: Iterable[t.FileView]) -> None:
        """Replace all files of a group."""
        by_name = {file.name: file for file in files}
        for file in self.files(group):
            if file.name not in by_name:
                self.remove_file(group, file.name)
        # Select the files to keep up front, taking turns between publishers, newest first. Evicting one file
        # at a time is slow for a large group with many publishers.
        seen: Counter[str] = Counter()
        ranks: dict[str, int] = {}
        for file in reversed(by_name.values()):
            seen[file.shared_by] += 1
            ranks[file.name] = seen[file.shared_by]
        selected = set(sorted(ranks, key=ranks.__getitem__)[:FILES_MAX])
        for file in by_name.values():
            if file.name in selected:
                self.put_file(file)
            else:
                self.remove_file(group, file.name)

    def put_file(self, file: t.FileView) -> None:
        self.remove_file(file.group, file.name)
        self._add_file(file)

    def _add_file(self, file: t.FileView) -> None:
        self._files[file.group, file.name] = file
        evicted = self._file_slots.take((file.group, file.name), file.shared_by)
        if evicted is not None:
            del self._files[evicted]

    def remove_file(self, group: str, name: str) -> None:
        self._files.pop((group, name), None)
        self._file_slots.release((group, name))
        self.setting.mark_changed()

    def remove_group(self, group: str) -> None:
        self.set_files(group, [])
        self._group_peers.pop(group, None)
        self.set_groups([view for view in self.groups if view.name != group])

    # --- peers ----------------------------------------------------------------------------------

    def swarm(self, manifest_id: str) -> list[t.SwarmPeer]:
        """Return the peers that were last known to have pieces of this version."""
        return list(self._peers.get(manifest_id, {}).values())

    def peers(self, group: str, manifest_id: str) -> list[t.SwarmPeer]:
        """Return the version's swarm, followed by the group's other peers, which may have the version by now."""
        in_swarm, in_group = self._peers.get(manifest_id, OrderedDict()), self._group_peers.get(group, {})
        return [*in_swarm.values(), *(peer for peer in in_group.values() if peer.peer_id not in in_swarm)]

    @property
    def last_addresses(self) -> dict[str, list[str]]:
        """The last known addresses of the peers in all groups, by peer id."""
        return {key: peer.addresses for peers in self._group_peers.values() for key, peer in peers.items()}

    def set_peers(self, group: str, manifest_id: str, peers: Iterable[t.SwarmPeer]) -> None:
        """Replace all peers of a swarm."""
        self._peers.pop(manifest_id, None)
        for peer in peers:
            self.put_peer(group, manifest_id, peer)
        self.setting.mark_changed()

    def put_peer(self, group: str, manifest_id: str, peer: t.SwarmPeer) -> None:
        """Add or refresh a swarm member. A peer that is banned or has no address is removed instead."""
        by_id = self._peers.setdefault(manifest_id, OrderedDict())
        self._peers.move_to_end(manifest_id)
        # This also ages out the swarms of removed files and old versions.
        while len(self._peers) > FILES_MAX:
            self._peers.popitem(last=False)
        by_id.pop(peer.peer_id, None)
        self.put_group_peer(group, peer)
        if peer.banned or not peer.addresses:
            return
        by_id[peer.peer_id] = peer
        if len(by_id) > PEERS_PER_FILE_MAX:
            # Evict a leecher first, even the one just added, because seeders are more useful.
            leecher = next((peer_id for peer_id, cached in by_id.items() if not cached.complete), None)
            by_id.pop(leecher or _oldest_of_largest_user(by_id))

    def put_group_peer(self, group: str, peer: t.SwarmPeer) -> None:
        """Add or refresh a peer of the group. A peer that is banned or has no address is removed instead."""
        in_group = self._group_peers.setdefault(group, {})
        in_group.pop(peer.peer_id, None)
        self.setting.mark_changed()
        if peer.banned or not peer.addresses:
            return
        in_group[peer.peer_id] = msgspec.structs.replace(peer, complete=False)
        if len(in_group) > PEERS_PER_GROUP_MAX:
            del in_group[_oldest_of_largest_user(in_group)]


def _oldest_of_largest_user(peers: Mapping[str, t.SwarmPeer]) -> str:
    """Return the id of the peer to evict: the oldest peer of the user with the most peers."""
    ((user, _),) = Counter(peer.user for peer in peers.values()).most_common(1)
    return next(peer.peer_id for peer in peers.values() if peer.user == user)
