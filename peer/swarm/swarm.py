"""A swarm as this peer knows it: the manifest, the verified pieces, the links, and the groups whose members may
download it from this peer.

The piece server, the links and the download of a file share this state. Use it only on the event loop.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Protocol

from cluster.api.tokens import Claims
from peer.bitfield import PieceSet, full_mask, without
from peer.manifest import Manifest
from peer.storage.content import Content
from peer.strategy.bandwidth import ShownRate
from peer.strategy.events import Event
from peer.strategy.peer_list import accepts_link
from peer.strategy.seed_picker import SeedPicker
from peer.swarm.link import Link

LINKS_PER_SWARM_MAX: Final = 256


class SwarmDownload(Protocol):
    """What a swarm needs of its running download (`DownloadDriver`)."""

    group: str

    def feed(self, event: Event) -> None: ...
    def link_up(self, peer_id: str, addresses: tuple[str, ...], have: PieceSet, user: str) -> None: ...


class Swarm:
    """One swarm. `offers` maps each group that may download the file from this peer to the file's names in the group. Add to
    it with `offer`."""

    def __init__(self, peer_id: str, manifest: Manifest, content: Content, have: PieceSet) -> None:
        self.own_peer_id = peer_id
        self.manifest = manifest
        self.manifest_id = manifest.id
        self.content = content
        self.have = have
        self.all_pieces = full_mask(manifest.pieces)
        self.offers: dict[str, set[str]] = {}
        self._group_ids: dict[str, int] = {}  # of the groups in `offers`
        self.withdrawn_reason = ""  # why this peer no longer offers the file
        self.seed_picker = SeedPicker(peer_id, manifest.id, manifest.pieces, have)
        self.links: dict[str, Link] = {}  # by peer_id
        self.link_failures: dict[str, str] = {}  # by peer_id: why the latest attempt to open a link failed
        self.accepting: set[str] = set()  # peers whose links are being accepted
        # Peers that sent wrong pieces or a flood of messages. They get no link and no pieces.
        self.banned: set[str] = set()
        self.uploaded_bytes = 0
        self.upload_rate = ShownRate()
        self.driver: SwarmDownload | None = None  # while this peer downloads the file

    def has(self, index: int) -> bool:
        return bool(self.have >> index & 1)

    @property
    def is_complete(self) -> bool:
        return self.have == self.all_pieces

    @property
    def have_count(self) -> int:
        return self.have.bit_count()

    def accepts_link(self, peer_id: str) -> bool:
        """Return whether to accept a link from a peer. Links that are being accepted count, as many peers may come at once."""
        if peer_id in self.links:
            return True
        leechers = sum(link.have != self.all_pieces for link in self.links.values()) + len(self.accepting)
        is_full = len(self.links) + len(self.accepting) >= LINKS_PER_SWARM_MAX
        return not is_full and accepts_link(complete=self.is_complete, leechers=leechers)

    def add_pieces(self, pieces: PieceSet) -> PieceSet:
        """Add verified pieces. Return those that are new."""
        new = without(pieces, self.have)
        if new:
            self.have |= new
            self.seed_picker.add_own_pieces(new)
        return new

    def remove_pieces(self, pieces: PieceSet) -> None:
        """Remove pieces that this peer does not have any more. Linked peers learn this only from a new link."""
        self.have = without(self.have, pieces)
        self.seed_picker.remove_own_pieces(pieces)

    def offer(self, group: str, group_id: int, name: str) -> None:
        """Offer the file to a group. `group_id` is 0 if it is unknown."""
        self.offers.setdefault(group, set()).add(name)
        self._group_ids[group] = group_id

    def is_offered_to(self, claims: Claims) -> bool:
        """Return whether the file is offered to the group of a token, and not only to an earlier group of that name."""
        if claims.group not in self.offers:
            return False
        group_id = self._group_ids.get(claims.group, 0)
        return claims.group_id == group_id or 0 in (claims.group_id, group_id)


class Swarms:
    """All swarms of this peer, by `manifest_id`."""

    def __init__(self) -> None:
        self._by_id: dict[str, Swarm] = {}

    def __iter__(self) -> Iterator[Swarm]:
        return iter(list(self._by_id.values()))

    def get(self, manifest_id: str) -> Swarm | None:
        return self._by_id.get(manifest_id)

    def add(self, swarm: Swarm) -> None:
        self._by_id[swarm.manifest_id] = swarm

    def remove(self, manifest_id: str) -> None:
        self._by_id.pop(manifest_id, None)
