"""The search for the other peers of a file link: at the addresses in the link, and at the meeting places (`meeting.py`).

`file_link_trackers.py` owns it. Each address is connected to first: TLS proves that the peer there has the link, too,
and tells its id.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from cluster.api.certificates import peer_id_of
from cluster.api.network.addresses import host_and_port
from cluster.api.tasks import cancel_and_wait
from cluster.api.types import SwarmPeer
from peer.trackerless.keys import FileLinkKeys
from peer.trackerless.meeting import MeetingPlace

CONNECT_SECONDS_MAX: Final = 4.0
SEARCH_SECONDS_MAX: Final = 20.0  # for the first peer at the meeting places
ADDRESSES_MAX: Final = 64  # that have proved nothing: a stranger can leave any at a meeting place


@dataclass(eq=False, repr=False)
class PeerSearch:
    keys: FileLinkKeys
    own_peer_id: str
    context: Callable[[], ssl.SSLContext]
    link_addresses: Sequence[str]
    places: Sequence[MeetingPlace]

    def __post_init__(self) -> None:
        self.own_addresses: list[str] = []
        self.peers: dict[str, SwarmPeer] = {}  # by peer id
        self.found = asyncio.Event()  # set for each peer that is found; the owner clears it
        self._has_ever_found = asyncio.Event()
        self._peer_at: dict[str, str | None] = dict.fromkeys(self.link_addresses)  # None until one answers
        self._meetings: dict[str, asyncio.Task[None]] = {}  # by address
        self._visits: list[asyncio.Task[None]] = []  # one for each meeting place

    async def close(self) -> None:
        await cancel_and_wait(*self._meetings.values(), *self._visits)

    def visit_places(self) -> None:
        if not self._visits:
            self._visits = [
                asyncio.create_task(place.visit(self.keys, lambda: self.own_addresses, self.add_addresses))
                for place in self.places
            ]

    async def find_first_peer(self) -> None:
        """Try the addresses again. Return as soon as a peer is known, or all attempts have failed."""
        self._meet_unknown()
        if self.places:
            with suppress(TimeoutError):
                async with asyncio.timeout(SEARCH_SECONDS_MAX):
                    await self._has_ever_found.wait()
        while not self.peers and self._meetings:
            await asyncio.wait(self._meetings.values(), return_when=asyncio.FIRST_COMPLETED)

    def forget(self, peer_id: str) -> None:
        """Forget a peer that cannot be reached. Its addresses are tried again: another peer may be there now."""
        if (peer := self.peers.pop(peer_id, None)) is not None:
            self._peer_at.update(dict.fromkeys(peer.addresses))

    def add_addresses(self, addresses: Iterable[str]) -> None:
        for address in addresses:
            if address not in self.own_addresses:
                self._peer_at.setdefault(address, None)
        self._meet_unknown()

    def _unknown_addresses(self) -> list[str]:
        return [address for address, peer_id in self._peer_at.items() if peer_id is None]

    def _meet_unknown(self) -> None:
        from_places = [each for each in self._unknown_addresses() if each not in self.link_addresses]
        for oldest in from_places[:-ADDRESSES_MAX]:
            del self._peer_at[oldest]
        for address in self._unknown_addresses():
            if address not in self._meetings and len(self._meetings) < 2 * ADDRESSES_MAX:
                self._meetings[address] = asyncio.create_task(self._meet(address))

    async def _meet(self, address: str) -> None:
        """Learn which peer is at an address."""
        try:
            host, port = host_and_port(address)
            async with asyncio.timeout(CONNECT_SECONDS_MAX):
                _, writer = await asyncio.open_connection(host, port, ssl=self.context())
            peer_id = peer_id_of(writer.get_extra_info("ssl_object"))
            writer.close()
        except (OSError, ValueError, TimeoutError):  # it is away, or does not have the link
            return
        finally:
            del self._meetings[address]
        if peer_id is None or peer_id == self.own_peer_id:
            return
        self._peer_at[address] = peer_id
        known = self.peers.get(peer_id)
        addresses = [*(known.addresses if known else ()), address]
        self.peers[peer_id] = SwarmPeer(
            peer_id=peer_id, user=user_of(peer_id), addresses=addresses, complete=False
        )
        self.found.set()
        self._has_ever_found.set()


def user_of(peer_id: str) -> str:
    """Return the user in the tokens of a peer. Each peer is a user of its own, so that all take turns."""
    return peer_id[:12]
