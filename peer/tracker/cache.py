"""The tracker cache: the files and peers that the trackers last named, so that a download can start while no tracker
answers.

For each file of a group it has the id of the manifest, and some peers of its swarm. These peers can name further peers
(peer exchange). `group_watch.py` and `download/peer_discovery.py` fill the cache, and downloads and followed groups read
it. The tracker agent (`agent.py`) saves it in the home.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import Struct

from cluster.api import types as t
from peer.home.saved_setting import SavedSetting
from peer.home.state_db import StateDatabase

FILES_MAX: Final = 4_096
PEERS_PER_FILE_MAX: Final = 24
OTHER_PEERS_MAX: Final = 24  # peers of other files of the same group, which may have this file now
LAST_ADDRESSES_MAX: Final = 64  # peers
SAVED_SECONDS: Final = 5.0  # at least, between writes
# On average; a large cache is written less often, because each write has all of it.
SAVED_BYTES_PER_SECOND: Final = 50_000

_SETTING: Final = "known"


class _Content(Struct):
    """The setting's content. Homes of earlier builds have these field names."""

    user: str
    files: list[t.FileView]
    peers: dict[str, list[t.SwarmPeer]]  # by manifest id
    last_addresses: dict[str, list[str]] = {}


class TrackerCache:
    """Starts with the saved content, or empty if that belongs to another user. For the event loop only."""

    def __init__(self, database: StateDatabase, user: str) -> None:
        self._user = user
        # By group and name; the file that was updated last is at the end.
        self._files: OrderedDict[tuple[str, str], t.FileView] = OrderedDict()
        # By manifest id, then by peer id.
        self._peers: OrderedDict[str, OrderedDict[str, t.SwarmPeer]] = OrderedDict()
        # By peer id, also of peers that have left; the latest at the end. The fallback of a group tries them.
        self.last_addresses: dict[str, list[str]] = {}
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
        self.last_addresses = content.last_addresses
        for file in content.files:
            self._files[file.group, file.name] = file
        for manifest_id, peers in content.peers.items():
            self._peers[manifest_id] = OrderedDict((peer.peer_id, peer) for peer in peers)

    def _encode(self) -> bytes:
        peers = {manifest_id: list(by_id.values()) for manifest_id, by_id in self._peers.items()}
        return msgspec.msgpack.encode(
            _Content(self._user, list(self._files.values()), peers, self.last_addresses)
        )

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
        for file in list(by_name.values())[-FILES_MAX:]:
            self.put_file(file)

    def put_file(self, file: t.FileView) -> None:
        self._files[file.group, file.name] = file
        self._files.move_to_end((file.group, file.name))
        while len(self._files) > FILES_MAX:
            self._files.popitem(last=False)
        self.setting.mark_changed()

    def remove_file(self, group: str, name: str) -> None:
        self._files.pop((group, name), None)
        self.setting.mark_changed()

    def remove_group(self, group: str) -> None:
        self.set_files(group, [])

    # --- peers ----------------------------------------------------------------------------------

    def peers(self, group: str, manifest_id: str) -> list[t.SwarmPeer]:
        """Return the peers that had pieces of this version, then other peers of the group, which may have it now."""
        had_it = list(self._peers.get(manifest_id, {}).values())
        seen = {peer.peer_id for peer in had_it}
        others: list[t.SwarmPeer] = []
        for file in reversed(self._files.values()):
            if file.group != group or len(others) >= OTHER_PEERS_MAX:
                continue
            for peer in self._peers.get(file.manifest_id, {}).values():
                if peer.peer_id not in seen:
                    seen.add(peer.peer_id)
                    others.append(msgspec.structs.replace(peer, pieces=0, complete=False))
        return had_it + others

    def set_peers(self, manifest_id: str, peers: Iterable[t.SwarmPeer]) -> None:
        """Replace all peers of a swarm."""
        self._peers.pop(manifest_id, None)
        for peer in peers:
            self.put_peer(manifest_id, peer)
        self.setting.mark_changed()

    def put_peer(self, manifest_id: str, peer: t.SwarmPeer) -> None:
        by_id = self._peers.setdefault(manifest_id, OrderedDict())
        self._peers.move_to_end(manifest_id)
        while len(self._peers) > FILES_MAX:  # removes the swarms of removed files and replaced versions, too
            self._peers.popitem(last=False)
        by_id.pop(peer.peer_id, None)
        self.setting.mark_changed()
        if peer.quarantined or not peer.addresses:
            return
        by_id[peer.peer_id] = peer
        self.last_addresses.pop(peer.peer_id, None)
        self.last_addresses[peer.peer_id] = peer.addresses
        if len(self.last_addresses) > LAST_ADDRESSES_MAX:
            del self.last_addresses[next(iter(self.last_addresses))]
        if len(by_id) > PEERS_PER_FILE_MAX:
            # Remove a leecher if there is one, even a new one: seeders are more useful.
            leecher = next((peer_id for peer_id, each in by_id.items() if not each.complete), None)
            by_id.pop(leecher or next(iter(by_id)))

    def remove_peer(self, manifest_id: str, peer_id: str) -> None:
        if self._peers.get(manifest_id, OrderedDict()).pop(peer_id, None) is not None:
            self.setting.mark_changed()
