"""Peer exchange (PEX, similar to BEP 11): connected peers tell each other about more peers in the same swarm.

This lets a downloader find peers while the trackers are unreachable.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Final

from peer.swarm.connection import SwarmConnection
from peer.swarm.messages import PEX_PEERS_MAX, PexFrame, PexPeer, encode
from peer.swarm.swarm import Swarm

WELCOME_SECONDS: Final = 0.5  # Peers that arrive together are batched, so that they learn of each other.
INTRODUCTIONS_MAX: Final = 8  # The number of existing peers that are told about newcomers.


class PeerExchange:
    """Sends `pex` frames. `call_later` comes from the event loop or from a simulation."""

    def __init__(self, call_later: Callable[..., object], rng: random.Random) -> None:
        self._call_later = call_later
        self._rng = rng
        self._newcomers: dict[Swarm, list[SwarmConnection]] = {}

    def schedule_peer_list(self, swarm: Swarm, connection: SwarmConnection) -> None:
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
        """Advertise the first other seeder to all leechers immediately, because this seeder may now leave."""
        others = [connection for connection in swarm.connections.values() if connection is not seeder]
        if swarm.is_complete and all(connection.have != swarm.all_pieces for connection in others):
            frame = self._pex_frame(swarm, [seeder])
            for connection in others:
                connection.send(frame)

    def release_seeders(self, swarm: Swarm) -> None:
        """Send an empty list if no connected peer lacks a piece, so that one that stays only to help can leave."""
        connections = swarm.connections.values()
        if swarm.is_complete and all(connection.have == swarm.all_pieces for connection in connections):
            for connection in connections:
                connection.send(encode(PexFrame([])))

    def introduce_newcomers(self, swarm: Swarm) -> None:
        """Advertise the peers that connected since the last call to a random sample of the other peers.

        This is not urgent, because newcomers look for peers themselves.
        """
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
            PexPeer(connection.peer_id, _ascii_addresses(connection), connection.have == swarm.all_pieces)
            for connection in chosen
        ]
        return encode(PexFrame(peers))


def _ascii_addresses(connection: SwarmConnection) -> list[str]:
    """Return the addresses of a peer that are ASCII, as all valid ones are.

    Their limit counts characters, so wider ones could make a frame too large, and its receiver would disconnect.
    """
    return [address for address in connection.addresses if address.isascii()]
