"""The local state of a swarm: the peers that exchange one version of a share within one group.

The piece server, the control connections and the downloads share this state. Use it only on the event loop.

A swarm without `names` exists only for a local streaming read, and serves no one.

A swarm is identified by its group and its manifest id. Any member can publish any manifest id, so a lookup by
id alone could leak content between groups.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from typing import Final, Protocol

from cluster.api.tokens import Claims
from peer.bitfield import PieceSet, full_mask
from peer.caches import evict_oldest
from peer.home.records import GroupKey
from peer.strategy.bandwidth import DisplayRate
from peer.strategy.events import Event
from peer.strategy.head_start import HeadStart
from peer.strategy.peer_list import LEECHER_CONNECTIONS_ACCEPTED_MAX
from peer.strategy.seed_picker import SeedPicker
from peer.swarm.connection import SwarmConnection

CONNECTIONS_PER_SWARM_MAX: Final = 256
CONNECT_FAILURES_MAX: Final = 16  # Peer exchange can name any number of fake peers.

type SwarmKey = tuple[GroupKey, str]  # The group and the manifest id.


class SwarmDownload(Protocol):
    """The interface of a running download or streaming read, implemented by `DownloadDriver`."""

    def feed(self, event: Event) -> None: ...
    def on_connected(self, peer_id: str, addresses: tuple[str, ...], have: PieceSet, user: str) -> None: ...


class Swarm:
    """One swarm. `names` holds the share names under which this peer offers the version to the group.

    `have` is the set of pieces that other peers may request. A response can still lack chunks, for example if
    a file was modified locally.
    """

    def __init__(self, peer_id: str, group: GroupKey, manifest_id: str, pieces: int) -> None:
        self.group = group
        self.manifest_id = manifest_id
        self.pieces = pieces
        self.have: PieceSet = 0
        # This peer has every file unmodified. `is_complete` only means that it has some data of every piece.
        self.is_whole = False
        self.all_pieces = full_mask(pieces)
        self.names: set[str] = set()
        # The share names under which the version is being streamed. They are not offered to other peers.
        self.read_names: Collection[str] = ()
        self.seed_picker = SeedPicker(peer_id, manifest_id, pieces)
        self.head_start = HeadStart()
        self.connections: dict[str, SwarmConnection] = {}  # By peer id.
        self.connect_failures: dict[str, str] = {}  # Why the latest attempt failed, by peer id.
        self.accepting: dict[str, str] = {}  # The user of each incoming handshake in progress, by peer id.
        # Peers that sent corrupt pieces or flooded a connection. They are neither accepted nor served.
        self.banned: set[str] = set()
        self.uploaded_bytes = 0
        self.upload_rate = DisplayRate()
        self.drivers: list[SwarmDownload] = []  # The running download and streaming read, if any.

    @property
    def key(self) -> SwarmKey:
        return self.group, self.manifest_id

    @property
    def known_names(self) -> list[str]:
        """The names under which the trackers list the version, whether this peer offers it or only reads it."""
        return sorted(self.names.union(self.read_names))

    def feed(self, event: Event) -> None:
        for driver in self.drivers:
            driver.feed(event)

    def report_connected(self, connection: SwarmConnection) -> None:
        for driver in self.drivers:
            driver.on_connected(connection.peer_id, connection.addresses, connection.have, connection.user)

    def record_connect_failure(self, peer_id: str, reason: str) -> None:
        """Record why a connection to a peer failed. Only the latest failures are kept."""
        self.connect_failures[peer_id] = reason
        evict_oldest(self.connect_failures, CONNECT_FAILURES_MAX)

    def has(self, index: int) -> bool:
        return bool(self.have >> index & 1)

    @property
    def is_complete(self) -> bool:
        return self.have == self.all_pieces

    def accepts_connection(self, peer_id: str) -> bool:
        """Return whether to accept a peer's connection. Handshakes in progress count, because many may overlap."""
        if peer_id in self.connections:
            return True
        leechers = len(self.accepting) + sum(
            connection.have != self.all_pieces for connection in self.connections.values()
        )
        is_full = len(self.connections) + len(self.accepting) >= CONNECTIONS_PER_SWARM_MAX
        # Only a leecher limits its connections to other leechers.
        return not is_full and (self.is_complete or leechers < LEECHER_CONNECTIONS_ACCEPTED_MAX)

    def evict_connection_for(self, user: str) -> bool:
        """In a full swarm, close the oldest connection of the user with the most, to admit `user`.

        Return False, and close nothing, unless that spreads the connections more evenly among users. The
        peers of one user therefore never displace each other.
        """
        competing = [connection for connection in self.connections.values() if not connection.is_closed]
        if len(self.connections) + len(self.accepting) < CONNECTIONS_PER_SWARM_MAX:
            # Only the limit on connections between leechers is reached.
            competing = [connection for connection in competing if connection.have != self.all_pieces]
        counts = Counter(connection.user for connection in competing) + Counter(self.accepting.values())
        largest_holder = max(counts, key=counts.__getitem__, default=user)
        if counts[largest_holder] <= counts[user] + 1:
            return False
        # If that user has only handshakes in progress, the limit is exceeded by one instead.
        for connection in competing:
            if connection.user == largest_holder:
                connection.close()
                break
        return True

    def add_pieces(self, pieces: PieceSet) -> None:
        self.have |= pieces


class Swarms:
    """The registry of this peer's swarms. Only `Offers` adds and removes swarms."""

    def __init__(self) -> None:
        self._by_key: dict[SwarmKey, Swarm] = {}

    def __iter__(self) -> Iterator[Swarm]:
        return iter(list(self._by_key.values()))

    def get(self, key: SwarmKey) -> Swarm | None:
        return self._by_key.get(key)

    def offered_to(self, claims: Claims, manifest_id: str) -> Swarm | None:
        """Return the swarm offered to a token's group. The group id must match too, since names can be reused."""
        swarm = self.get((GroupKey(claims.group, claims.group_id), manifest_id))
        return swarm if swarm is not None and swarm.names else None

    def add(self, swarm: Swarm) -> None:
        self._by_key[swarm.key] = swarm

    def remove(self, swarm: Swarm) -> None:
        if self.get(swarm.key) is swarm:
            del self._by_key[swarm.key]
