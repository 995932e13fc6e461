"""The versions that are read, or have chunks in the read cache, as the swarms and the trackers see them.

Such a version has a swarm with `Swarm.cached`, and no offer: it is not saved, and never announced as complete.
`download/readings.py` says which they are. The catalog joins their pieces with those of its offers.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from peer.bitfield import PieceSet, without
from peer.home.records import ShareKey
from peer.sharing.catalog import SharingContext
from peer.swarm.swarm import Cached, Swarm, SwarmKey

ANNOUNCED_BYTES_MIN: Final = 8 << 20  # of a version; less is not worth a write of the trackers
NAMES_MAX: Final = 16  # of a version, because the trackers are asked for each; the oldest goes first


class CachedVersions:
    """For the event loop only."""

    def __init__(self, context: SharingContext) -> None:
        self._context = context
        self._versions: dict[SwarmKey, tuple[Swarm, Cached]] = {}

    def __iter__(self) -> Iterator[tuple[SwarmKey, Cached]]:
        return iter([(key, cached) for key, (_, cached) in self._versions.items()])

    def get(self, key: SwarmKey) -> Cached | None:
        return self._versions[key][1] if key in self._versions else None

    def add(self, key: SwarmKey, pieces: int, name: str, file_id: int) -> Swarm:
        """Note that a version is read under a name, and return its swarm. Its manifest is saved."""
        swarm = self._context.catalog.swarm_of(key, pieces)
        cached = swarm.cached = swarm.cached or Cached()
        self._versions[key] = swarm, cached
        cached.names[name] = file_id
        if len(cached.names) > NAMES_MAX:
            self.remove_name(key, next(iter(cached.names)))
        if cached.is_announced:
            self._context.catalog.show_swarm(swarm)
        return swarm

    def add_pieces(self, key: SwarmKey, pieces: PieceSet, piece_bytes: int) -> None:
        swarm, cached = self._versions[key]
        cached.have |= pieces
        if swarm.add_pieces(pieces):
            self._context.connections.push_have(swarm)
        if not cached.is_announced and cached.have.bit_count() * piece_bytes >= ANNOUNCED_BYTES_MIN:
            cached.is_announced = True
            self._context.catalog.show_swarm(swarm)

    def keep_pieces(self, key: SwarmKey, pieces: PieceSet) -> None:
        """Offer only these of the cached pieces from now on."""
        swarm, cached = self._versions[key]
        if without(cached.have, pieces):
            cached.have &= pieces
            self._context.catalog.show_swarm(swarm)

    def rename(self, key: SwarmKey, name: str, new_name: str) -> None:
        swarm, cached = self._versions[key]
        if name != new_name:
            cached.names[new_name] = cached.names[name]
            self.remove_name(key, name)
            self._context.catalog.show_swarm(swarm)

    def remove_name(self, key: SwarmKey, name: str) -> None:
        """Call `end` next if it was the last one."""
        swarm, cached = self._versions[key]
        del cached.names[name]
        if name not in swarm.names:
            self._context.agent.announcer.withdraw(ShareKey(key[0].name, name, key[1]))

    def end(self, key: SwarmKey) -> None:
        swarm, cached = self._versions[key]
        for name in list(cached.names):
            self.remove_name(key, name)
        del self._versions[key]
        swarm.cached = None
        self._context.catalog.show_swarm(swarm)
        self._context.server.recheck()
