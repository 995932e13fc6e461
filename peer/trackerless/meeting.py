"""`MeetingPlace`: where the peers of a file link find each other when the addresses in the link are not enough.

Each peer leaves its addresses there, and looks for those of others. A meeting place gives no rights: whoever is found
there must prove by TLS that it has the link. `FileLinkTrackers` visits the places; `lan.py` and `dht.py` implement them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol, TypeAlias

from peer.trackerless.keys import FileLinkKeys

Found: TypeAlias = Callable[[Iterable[str]], None]  # gets the URLs of other peers


class MeetingPlace(Protocol):
    async def visit(self, keys: FileLinkKeys, own_addresses: Callable[[], list[str]], found: Found) -> None:
        """Leave this peer's addresses, and call `found` with those of others, until cancelled."""
