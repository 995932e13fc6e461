"""Peer discovery for send links through the BitTorrent DHT, enabled by `--dht`.

It uses the link's daily rendezvous key as the info hash, so the DHT learns this peer's address, but never the file's
name or hash.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from peer.send_links.keys import SendLinkKeys
from peer.send_links.peer_search import Found
from trimaran.network.addresses import host_and_port
from trimaran.network.dht import Address, look_up_and_announce
from trimaran.reports import OnNote

PAUSE_SECONDS: Final = 2.0  # The pause after the first lookup. It doubles after each later lookup.
PAUSE_SECONDS_MAX: Final = 300.0
REACHABLE: Final = "The DHT is reachable."
UNREACHABLE: Final = "Warning: no DHT node responds, so it cannot find peers. A firewall may block UDP."


async def search_dht(
    first_nodes: Sequence[Address],
    memory: Path,
    on_note: OnNote,
    keys: SendLinkKeys,
    own_addresses: Callable[[], list[str]],
    found: Found,
) -> None:
    """Announce this peer and look for others. With the first three arguments bound, this is a `DiscoveryMethod`.

    Each lookup starts at the bootstrap nodes `first_nodes`, which may be host names, and at the nodes saved in `memory`.
    `on_note` is told whether the DHT responds: after the first lookup, and whenever that changes.
    """
    pause_seconds, last_note = PAUSE_SECONDS, ""
    while True:
        # Without an address of its own, this peer only looks up others.
        port = next((host_and_port(url)[1] for url in own_addresses()), 0)
        families = (socket.AF_INET, socket.AF_INET6)
        counts = await asyncio.gather(
            *(
                look_up_and_announce(first_nodes, memory, family, info_hash, port, found)
                for family in families
                for info_hash in keys.rendezvous_keys()
            )
        )
        note = REACHABLE if any(counts) else UNREACHABLE
        if note != last_note:
            on_note(note)
            last_note = note
        await asyncio.sleep(pause_seconds)
        pause_seconds = min(2 * pause_seconds, PAUSE_SECONDS_MAX)
