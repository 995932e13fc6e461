"""The interface for finding the peers of a send link when the addresses in the link are not enough.

Each peer publishes its addresses under a rendezvous key, and looks up those of others. `Lan` and `Dht` implement
this, and `PeerSearch` runs them. Discovery is untrusted: a peer must prove in the TLS handshake that it has the link.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol, TypeAlias

from peer.send_links.keys import SendLinkKeys

Found: TypeAlias = Callable[[Iterable[str]], None]  # Receives the URLs of other peers.


class DiscoveryMethod(Protocol):
    async def announce_and_search(
        self, keys: SendLinkKeys, own_addresses: Callable[[], list[str]], found: Found
    ) -> None:
        """Publish this peer's addresses, and call `found` with those of other peers, until cancelled."""
