"""A swarm as this peer knows it: its group, the id of its manifest, the pieces and the connections.

A swarm belongs to one group. Any member can publish any manifest id, so the id alone never finds a swarm.

The piece server, the connections and the download of a file share this state. Use it only on the event loop.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from typing import Final, Protocol, TypeAlias

from cluster.api.tokens import Claims
from peer.bitfield import PieceSet, full_mask, without
from peer.home.records import GroupKey
from peer.strategy.bandwidth import ShownRate
from peer.strategy.events import Event
from peer.strategy.head_start import HeadStart
from peer.strategy.peer_list import accepts_connection
from peer.strategy.seed_picker import SeedPicker
from peer.swarm.connection import SwarmConnection

CONNECTIONS_PER_SWARM_MAX: Final = 256

SwarmKey: TypeAlias = tuple[GroupKey, str]  # with the id of the manifest


class SwarmDownload(Protocol):
    """What a swarm needs of a running download or reading (`DownloadDriver`)."""

    group: str

    def feed(self, event: Event) -> None: ...
    def on_connected(self, peer_id: str, addresses: tuple[str, ...], have: PieceSet, user: str) -> None: ...


class Swarm:
    """One swarm. `names` are the names under which this peer offers the version to the group.

    `have` are the pieces that others may ask for. An answer can lack chunks, for example those of a changed file.
    """

    def __init__(self, peer_id: str, group: GroupKey, manifest_id: str, pieces: int) -> None:
        self.group = group
        self.manifest_id = manifest_id
        self.pieces = pieces
        self.have: PieceSet = 0
        self.is_whole = False  # this peer has all files of the version
        self.all_pieces = full_mask(pieces)
        self.names: set[str] = set()
        # While the version is being read: the names under which it is read. They are not offered.
        self.read_names: Collection[str] = ()
        self.seed_picker = SeedPicker(peer_id, manifest_id, pieces, 0)
        self.head_start = HeadStart()
        self.connections: dict[str, SwarmConnection] = {}  # by peer_id
        self.connect_failures: dict[str, str] = {}  # by peer_id: why the latest attempt failed
        self.accepting: dict[str, str] = {}  # by peer_id: the users of connections that are being accepted
        # Peers that sent wrong pieces or a flood of messages. They get no connection and no pieces.
        self.banned: set[str] = set()
        self.uploaded_bytes = 0
        self.upload_rate = ShownRate()
        self.drivers: list[SwarmDownload] = []  # of its download, and of its reading

    @property
    def key(self) -> SwarmKey:
        return self.group, self.manifest_id

    @property
    def known_names(self) -> list[str]:
        """The names under which the trackers list the version, whether this peer offers it or only reads it."""
        return sorted(self.names.union(self.read_names))

    def has(self, index: int) -> bool:
        return bool(self.have >> index & 1)

    @property
    def is_complete(self) -> bool:
        return self.have == self.all_pieces

    @property
    def have_count(self) -> int:
        return self.have.bit_count()

    def accepts_connection(self, peer_id: str) -> bool:
        """Return whether to accept a connection from a peer. Those being accepted count, as many may come at once."""
        if peer_id in self.connections:
            return True
        leechers = len(self.accepting) + sum(c.have != self.all_pieces for c in self.connections.values())
        is_full = len(self.connections) + len(self.accepting) >= CONNECTIONS_PER_SWARM_MAX
        return not is_full and accepts_connection(complete=self.is_complete, leechers=leechers)

    def make_room_for(self, user: str) -> bool:
        """Share a full swarm fairly: the user with the most connections loses the oldest one to `user`.

        Return False, and close nothing, unless that leaves the connections spread more evenly. So the peers of one
        fleet do not displace each other.
        """
        competing = [connection for connection in self.connections.values() if not connection.is_closed]
        if len(self.connections) + len(self.accepting) < CONNECTIONS_PER_SWARM_MAX:
            # Only the limit on connections between leechers is reached.
            competing = [connection for connection in competing if connection.have != self.all_pieces]
        held = Counter(connection.user for connection in competing) + Counter(self.accepting.values())
        largest_holder = max(held, key=held.__getitem__, default=user)
        if held[largest_holder] <= held[user] + 1:
            return False
        # If all of its connections are still being accepted, the limit is exceeded by one instead.
        for connection in competing:
            if connection.user == largest_holder:
                connection.close()
                break
        return True

    def add_pieces(self, pieces: PieceSet) -> PieceSet:
        """Add verified pieces. Return those that are new."""
        new = without(pieces, self.have)
        if new:
            self.have |= new
            self.seed_picker.add_own_pieces(new)
        return new

    def remove_pieces(self, pieces: PieceSet) -> None:
        """Remove pieces that this peer does not have any more. Connected peers learn this only from a new connection."""
        self.have = without(self.have, pieces)
        self.seed_picker.remove_own_pieces(pieces)


class Swarms:
    """All swarms of this peer. Only the catalog (`sharing/catalog.py`) adds and removes them."""

    def __init__(self) -> None:
        self._by_key: dict[SwarmKey, Swarm] = {}

    def __iter__(self) -> Iterator[Swarm]:
        return iter(list(self._by_key.values()))

    def get(self, key: SwarmKey) -> Swarm | None:
        return self._by_key.get(key)

    def offered_to(self, claims: Claims, manifest_id: str) -> Swarm | None:
        """Return the swarm that is offered to the group of a token, and not to another group of that name."""
        swarm = self.get((GroupKey(claims.group, claims.group_id), manifest_id))
        return swarm if swarm is not None and swarm.names else None

    def add(self, swarm: Swarm) -> None:
        self._by_key[swarm.key] = swarm

    def remove(self, swarm: Swarm) -> None:
        if self.get(swarm.key) is swarm:
            del self._by_key[swarm.key]
