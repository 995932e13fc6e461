"""Public links, send links and torrents."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct, field

from .common import Kind


class GuestLinkReport(Struct, frozen=True, kw_only=True):
    """A guest link: a URL under which people outside a group can fetch one of its files."""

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
    encrypted: bool  # on the way to the guest
    fetched_bytes: int = 0
    reason: str = ""  # why it cannot be used now
    torrent: str | None = None  # where this file was written
    info_hash: str | None = None  # of its torrent, in hex


class SendReport(Struct, frozen=True, kw_only=True):
    """What `send` serves."""

    link: str
    name: str
    kind: Kind
    manifest_id: str
    size_bytes: int
    files: int
    addresses: tuple[str, ...]
    left_out: int
    kept: tuple[str, ...]  # choices that were taken from the last time, as options of `send`


class TorrentReport(Struct, frozen=True, kw_only=True):
    path: str
    size_bytes: int
    verified: bool
    seconds: float
    received_bytes: int
    info_hash: str


class Meeting(Struct, frozen=True, kw_only=True):
    """Where peers without trackers also look for each other."""

    lan: bool = False  # in the local network; needs the extra `lan`
    dht: bool = False  # in the public BitTorrent DHT
    dht_nodes: Sequence[str] = ()  # HOST:PORT at which to enter it; without any, the usual ones


NO_MEETING: Final = Meeting()
