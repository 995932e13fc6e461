"""Peer exchange: linked peers tell each other of further peers of the same swarm and group.

`links.py` calls it for each new link, and regularly for newcomers. A downloader can so find other peers while no
tracker answers.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from typing import Final

from peer.swarm.link import Link
from peer.swarm.messages import PEX_PEERS_MAX, PexFrame, PexPeer, encode
from peer.swarm.swarm import Swarm

WELCOME_SECONDS: Final = 0.5  # many newcomers may come at once, and should hear of each other
INTRODUCTIONS_MAX: Final = 8  # how many peers are told of the newcomers


class PeerExchange:
    """Sends `pex` frames on the links of this peer."""

    def __init__(self) -> None:
        self._newcomers: dict[Swarm, list[Link]] = {}

    def welcome(self, swarm: Swarm, link: Link) -> None:
        """Tell a newcomer soon which peers are linked."""
        newcomers = self._newcomers.setdefault(swarm, [])
        newcomers.append(link)
        if len(newcomers) == 1:
            asyncio.get_running_loop().call_later(WELCOME_SECONDS, self._welcome_all, swarm)

    def _welcome_all(self, swarm: Swarm) -> None:
        for newcomer in self._newcomers.pop(swarm):
            others = [link for link in swarm.links.values() if link is not newcomer]
            if others:
                newcomer.send(_pex_frame(swarm, others))

    def introduce_second_seeder(self, swarm: Swarm, seeder: Link) -> None:
        """Tell all leechers at once of the first complete copy besides this peer's, because this peer may now leave."""
        others = [link for link in swarm.links.values() if link is not seeder]
        if swarm.is_complete and all(link.have != swarm.all_pieces for link in others):
            frame = _pex_frame(swarm, [seeder])
            for link in others:
                link.send(frame)

    def introduce_newcomers(self, swarm: Swarm) -> None:
        """Tell some of the other peers of those that linked since the last call. Newcomers look for peers themselves, so
        this need not happen at once."""
        links = list(swarm.links.values())
        if newcomers := [link for link in links if not link.is_introduced]:
            others = [link for link in links if link.is_introduced]
            frame = _pex_frame(swarm, newcomers)
            for link in random.sample(others, min(len(others), INTRODUCTIONS_MAX)):
                link.send(frame)
            for link in newcomers:
                link.is_introduced = True


def _pex_frame(swarm: Swarm, links: Sequence[Link]) -> bytes:
    chosen = random.sample(links, min(len(links), PEX_PEERS_MAX))
    return encode(
        PexFrame(
            [PexPeer(link.peer_id, list(link.addresses), link.have == swarm.all_pieces) for link in chosen]
        )
    )
