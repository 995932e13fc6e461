"""`LinkSession`, which sends or receives the file of a send link without an account or a cluster.

It runs the same engine as a group does, but gives it `SendLinkTrackers` instead of a tracker client, and a CA that is
derived from the link's secret.
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from cluster.api import certificates
from cluster.client.client import TrackerClient
from peer.bitfield import PieceSet
from peer.caches import evict_oldest
from peer.home.home import Home
from peer.home.identity import SignIn
from peer.send_links.keys import SendLinkKeys
from peer.send_links.link import SendLink
from peer.send_links.peer_search import DiscoveryMethod, token_user_name
from peer.send_links.trackers import SendLinkTrackers
from peer.session.engine import Engine
from peer.session.events import SessionEvents
from peer.session.local import LocalSession
from peer.settings import PeerSettings
from peer.supervision.watchdog import Watchdog
from peer.swarm.connection import SwarmConnection
from peer.tracker.saved_permissions import clear_saved_permissions
from trimaran.structs import FrozenStruct
from trimaran.system.durable_files import write_durably

# The most peers whose progress is remembered. A holder of the link can create any number of them.
RECEIVERS_MAX: Final = 1024


class Recipient(FrozenStruct):
    """Another peer in the link's swarm."""

    peer_id: str
    address: str  # Empty if the peer has announced no address.
    share: float  # The fraction of the pieces that the peer has, from 0 to 1.
    is_here: bool  # Whether the peer is connected now.


class LinkSession(LocalSession):
    """A session in the temporary home of a send link. `link` is None for the sender, who has yet to create it."""

    def __init__(
        self,
        settings: PeerSettings,
        home: Home,
        events: SessionEvents,
        watchdog: Watchdog,
        *,
        secret: bytes,
        link: SendLink | None,
        places: Sequence[DiscoveryMethod],
    ) -> None:
        keys = SendLinkKeys(secret)
        ca = home.folder / "ca.pem"
        write_durably(ca, keys.authority.pem.encode())
        # The home may have had another secret. Its certificate chain and signing key must not stay trusted.
        home.certificate_file.unlink(missing_ok=True)
        super().__init__(replace(settings, ca=ca, is_send_link=True), home, events, watchdog)
        clear_saved_permissions(self.database)
        # The engine requires a login. This one exists only in memory and is never sent.
        self.identity.sign_in = SignIn(token_user_name(self.identity.peer_id))

        def context() -> ssl.SSLContext:
            return certificates.mutual_context(
                ssl.PROTOCOL_TLS_CLIENT, ca, home.certificate_file, home.key_file
            )

        self._secret = secret
        # The latest connection and its swarm's piece count, by peer id.
        self._connections: dict[str, tuple[SwarmConnection, int]] = {}
        # The pieces that were sent to each peer. One that streams the file to a pipe never announces what it has.
        self._sent: dict[str, PieceSet] = {}
        self._link_trackers = SendLinkTrackers(keys, self.identity.peer_id, context, link, places)

    def _trackers_for_engine(self) -> TrackerClient:
        return self._link_trackers

    async def start_engine(self, *, resume: bool = False) -> Engine:
        engine = await super().start_engine(resume=resume)
        engine.server.on_piece_sent = self._record_piece
        return engine

    def _record_piece(self, peer_id: str, index: int) -> None:
        self._sent[peer_id] = self._sent.pop(peer_id, 0) | 1 << index
        evict_oldest(self._sent, RECEIVERS_MAX)
        self._remember_connections()  # A quick download can begin and end between two calls of `receivers`.

    def _remember_connections(self) -> None:
        for swarm in self.engine.swarms if self.engine else ():
            for connection in swarm.connections.values():
                self._connections[connection.peer_id] = connection, swarm.pieces
        evict_oldest(self._connections, RECEIVERS_MAX)

    async def close(self) -> None:
        await super().close()
        await self._link_trackers.close()

    @property
    def port(self) -> int:
        assert self.engine is not None
        return int(self.engine.listen_address.rpartition(":")[2])

    def link(self, name: str, *, lan: bool = False, dht: bool = False) -> SendLink:
        """Return the link to the shared or downloaded file, with this peer's addresses. The engine must be running."""
        file, engine = self._link_trackers.files.get(name), self.engine
        assert file is not None and engine is not None, "share or get the file first"
        return SendLink(
            name=file.name,
            kind=file.kind,
            size_bytes=file.size_bytes,
            manifest_id=file.manifest_id,
            secret=self._secret,
            lan=lan,
            dht=dht,
            # Without a network, the link still works on this device.
            addresses=tuple(engine.agent.announcer.addresses) or (f"https://127.0.0.1:{self.port}",),
        )

    def may_be_needed(self) -> bool:
        """Return whether a connected peer may still send others here, after this peer's download is complete."""
        assert self.engine is not None
        connections = [
            connection for swarm in self.engine.swarms for connection in swarm.connections.values()
        ]
        return bool(connections) and not any(connection.is_released for connection in connections)

    def receivers(self) -> list[Recipient]:
        """Return the connected peers, and those that have left since the previous call of this method."""
        self._remember_connections()
        receivers = [
            Recipient(
                peer_id=connection.peer_id,
                address=next(iter(connection.addresses), ""),
                share=(connection.have or self._sent.get(connection.peer_id, 0)).bit_count() / max(1, pieces),
                is_here=not connection.is_closed,
            )
            for connection, pieces in self._connections.values()
        ]
        for receiver in receivers:
            if not receiver.is_here:
                del self._connections[receiver.peer_id]
        return receivers
