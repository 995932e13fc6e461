"""Finds the other peers of a send link, at the link's addresses and through discovery (LAN, DHT).

Each candidate address is probed with a TLS handshake, which proves that the peer has the link and reveals its id.

Only the link's holders can derive the CA that `context` trusts.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from cluster.api.certificates import remote_peer_id
from cluster.api.types import SwarmPeer
from peer.send_links.keys import SendLinkKeys
from trimaran.network.addresses import host_and_port
from trimaran.network.dialing import open_peer_socket
from trimaran.tasks import cancel_and_wait, wait_for_event

CONNECT_SECONDS_MAX: Final = 4.0
SEARCH_SECONDS_MAX: Final = 20.0  # How long to wait for discovery to find the first peer.
ADDRESSES_MAX: Final = 64  # The most unverified addresses to keep, because anyone can publish addresses.

type Found = Callable[[Iterable[str]], None]  # Receives the untrusted URLs of other peers.
# Publishes this peer's current URLs under the link's rendezvous keys, and looks up other peers, until cancelled.
type DiscoveryMethod = Callable[[SendLinkKeys, Callable[[], list[str]], Found], Coroutine[Any, Any, None]]


@dataclass(eq=False, repr=False)
class PeerSearch:
    """The verified peers of one link, and the probes in progress. For the event loop only."""

    keys: SendLinkKeys
    own_peer_id: str
    context: Callable[[], ssl.SSLContext]  # Returns the TLS client context, with this peer's certificate.
    link_addresses: Sequence[str]  # The URLs in the link. Unlike discovered ones, they are never dropped.
    discovery_methods: Sequence[DiscoveryMethod]

    def __post_init__(self) -> None:
        self.own_addresses: list[str] = []  # The URLs that discovery publishes. The owner keeps them current.
        self.peers: dict[str, SwarmPeer] = {}  # By peer id.
        self.found = asyncio.Event()  # Set whenever a peer is found. The consumer clears it.
        self._has_ever_found = asyncio.Event()
        # The peer id at each address, or None until a probe succeeds.
        self._peer_at: dict[str, str | None] = dict.fromkeys(self.link_addresses)
        self._probes: dict[str, asyncio.Task[None]] = {}  # By address.
        self._visits: list[asyncio.Task[None]] = []  # One task for each discovery method.

    async def close(self) -> None:
        await cancel_and_wait(*self._probes.values(), *self._visits)

    def start_discovery(self) -> None:
        """Start the discovery methods, unless they are running."""
        if not self._visits:
            self._visits = [
                asyncio.create_task(discover(self.keys, lambda: self.own_addresses, self.add_addresses))
                for discover in self.discovery_methods
            ]

    async def find_first_peer(self) -> None:
        """Probe the unverified addresses again. Return as soon as a peer is known, or when all attempts have
        failed. The caller reads the result from `peers`.

        If there are discovery methods, call `start_discovery` first: until a first peer has been found, each
        call gives them up to `SEARCH_SECONDS_MAX`.
        """
        self._probe_unknown()
        if self.discovery_methods:
            await wait_for_event(self._has_ever_found, SEARCH_SECONDS_MAX)
        while not self.peers and self._probes:
            await asyncio.wait(self._probes.values(), return_when=asyncio.FIRST_COMPLETED)

    def forget(self, peer_id: str) -> None:
        """Drop an unreachable peer. Its addresses will be probed again, because another peer may have them now."""
        if (peer := self.peers.pop(peer_id, None)) is not None:
            self._peer_at.update(dict.fromkeys(peer.addresses))

    def add_addresses(self, addresses: Iterable[str]) -> None:
        """Add untrusted peer URLs, and start to probe all unverified ones."""
        for address in addresses:
            if address not in self.own_addresses:
                self._peer_at.setdefault(address, None)
        self._probe_unknown()

    def _unknown_addresses(self) -> list[str]:
        return [address for address, peer_id in self._peer_at.items() if peer_id is None]

    def _probe_unknown(self) -> None:
        """Drop the oldest unverified addresses beyond `ADDRESSES_MAX`, and start to probe the others."""
        discovered = [address for address in self._unknown_addresses() if address not in self.link_addresses]
        for oldest in discovered[:-ADDRESSES_MAX]:
            del self._peer_at[oldest]
        for address in self._unknown_addresses():
            # The probes of dropped addresses keep running, so the probes need a limit of their own.
            if address not in self._probes and len(self._probes) < 2 * ADDRESSES_MAX:
                self._probes[address] = asyncio.create_task(self._probe(address))

    async def _probe(self, address: str) -> None:
        """Connect to an address, and record the peer there if the TLS handshake succeeds."""
        try:
            host, port = host_and_port(address)
            async with asyncio.timeout(CONNECT_SECONDS_MAX):
                opened = await open_peer_socket(host, port)
                _, writer = await asyncio.open_connection(
                    sock=opened, ssl=self.context(), server_hostname=host
                )
            peer_id = remote_peer_id(writer.get_extra_info("ssl_object"))
            writer.close()
        except OSError, ValueError, TimeoutError:  # The peer is offline, or does not have the link.
            return
        finally:
            del self._probes[address]
        if peer_id is None or peer_id == self.own_peer_id:
            return
        self._peer_at[address] = peer_id
        known = self.peers.get(peer_id)
        addresses = [*(known.addresses if known else ()), address]
        self.peers[peer_id] = SwarmPeer(
            peer_id=peer_id, user=token_user_name(peer_id), addresses=addresses, complete=False
        )
        self.found.set()
        self._has_ever_found.set()


def token_user_name(peer_id: str) -> str:
    """Return the user name for a peer's tokens. Each peer is a separate user."""
    return peer_id[:12]
