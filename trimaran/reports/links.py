from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import field

from trimaran.structs import FrozenStruct

from .common import Kind


class PublicLinkInfo(FrozenStruct):
    """A public link: a URL at which anyone can download one share of a group, or one file in it."""

    link_id: str = field(name="id")
    url: str
    group: str
    name: str
    kind: Kind
    size_bytes: int
    manifest_id: str
    made_by: str
    made_at: str
    expires_at: str
    encrypted: bool  # Whether the link is served over TLS.
    fetched_bytes: int = 0
    reason: str = ""  # Why the link does not work now. Empty if it works.
    torrent: str | None = None  # The path of the .torrent file, if one was written.
    info_hash: str | None = None  # The torrent's info hash, in hex.
    path: str = ""  # The linked file, relative to the share. Empty for the whole share.
    version: int = 0  # The version that the link serves, or 0 if that is not known yet.
    is_outdated: bool = False  # The current version has other content.
    # This device has its own copy of the content. Without one, the link ends early if its version leaves the history.
    is_kept: bool = False
    # Set if the link has ended before its date. `reason` says why, and `url` is empty.
    ended_at: str | None = None
    is_local: bool = False  # The URL has a private address, so it works only in this device's network.
    warnings: list[str] = []  # Only for a link that has just been created.

    @property
    def shared(self) -> str:
        """What the link leads to, as GROUP/NAME or GROUP/NAME/PATH."""
        return f"{self.group}/{self.name}/{self.path}".removesuffix("/")


class SendResult(FrozenStruct):
    """A send link, and the content that it serves."""

    link: str
    name: str
    kind: Kind
    manifest_id: str
    size_bytes: int
    files: int
    addresses: tuple[str, ...]
    # The number of files and folders that patterns exclude.
    left_out: int
    inherited_options: tuple[str, ...]  # The CLI options taken from the previous `send` of this path.


class TorrentResult(FrozenStruct):
    path: str
    size_bytes: int
    verified: bool
    seconds: float
    received_bytes: int
    info_hash: str


class Discovery(FrozenStruct):
    """The peer discovery mechanisms that a send link uses in addition to its addresses."""

    lan: bool = False  # Search the local network with multicast DNS.
    dht: bool = False  # Search the public BitTorrent DHT (BEP 5).
    dht_nodes: Sequence[str] = ()  # Bootstrap nodes as HOST:PORT. Empty selects the default ones.


NO_DISCOVERY: Final = Discovery()
