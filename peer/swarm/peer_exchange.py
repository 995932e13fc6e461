"""Peer exchange: connected peers tell each other of further peers of the same swarm and group.

`connections.py` calls it for each new connection, and regularly for newcomers. A downloader can so find other peers while no
tracker answers.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Final

from peer.swarm.connection import SwarmConnection
from peer.swarm.messages import PEX_PEERS_MAX, PexFrame, PexPeer, encode
from peer.swarm.swarm import Swarm

WELCOME_SECONDS: Final = 0.5  # many newcomers may come at once, and should hear of each other
INTRODUCTIONS_MAX: Final = 8  # how many peers are told of the newcomers


class PeerExchange:
    """Sends `pex` frames on the connections of this peer. `call_later` is that of the event loop, or of a simulation."""

    def __init__(self, call_later: Callable[..., object], rng: random.Random) -> None:
        self._call_later = call_later
        self._rng = rng
        self._newcomers: dict[Swarm, list[SwarmConnection]] = {}

    def welcome(self, swarm: Swarm, connection: SwarmConnection) -> None:
        """Tell a newcomer soon which peers are connected."""
        newcomers = self._newcomers.setdefault(swarm, [])
        newcomers.append(connection)
        if len(newcomers) == 1:
            self._call_later(WELCOME_SECONDS, self._welcome_all, swarm)

    def _welcome_all(self, swarm: Swarm) -> None:
        for newcomer in self._newcomers.pop(swarm):
            others = [connection for connection in swarm.connections.values() if connection is not newcomer]
            if others:
                newcomer.send(self._pex_frame(swarm, others))

    def introduce_second_seeder(self, swarm: Swarm, seeder: SwarmConnection) -> None:
        """Tell all leechers at once of the first complete copy besides this peer's, because this peer may now leave."""
        others = [connection for connection in swarm.connections.values() if connection is not seeder]
        if swarm.is_complete and all(connection.have != swarm.all_pieces for connection in others):
            frame = self._pex_frame(swarm, [seeder])
            for connection in others:
                connection.send(frame)

    def introduce_newcomers(self, swarm: Swarm) -> None:
        """Tell some of the other peers of those that connected since the last call. Newcomers look for peers themselves, so
        this need not happen at once."""
        connections = list(swarm.connections.values())
        if newcomers := [connection for connection in connections if not connection.is_introduced]:
            others = [connection for connection in connections if connection.is_introduced]
            frame = self._pex_frame(swarm, newcomers)
            for connection in self._rng.sample(others, min(len(others), INTRODUCTIONS_MAX)):
                connection.send(frame)
            for connection in newcomers:
                connection.is_introduced = True

    def _pex_frame(self, swarm: Swarm, connections: Sequence[SwarmConnection]) -> bytes:
        chosen = self._rng.sample(connections, min(len(connections), PEX_PEERS_MAX))
        peers = [
            PexPeer(each.peer_id, list(each.addresses), each.have == swarm.all_pieces) for each in chosen
        ]
        return encode(PexFrame(peers))
