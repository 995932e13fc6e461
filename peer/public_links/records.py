"""The saved records of public links, and their description for the user."""

from __future__ import annotations

import hashlib
from typing import Final
from urllib.parse import quote

import msgspec
from msgspec import Struct

from peer.home.records import ShareKey
from peer.home.state_db import StateDatabase
from peer.paths import base_name
from peer.settings import PublicLinkAddress
from state_machine.schema.timestamps import rfc3339
from trimaran.network.addresses import is_local_url
from trimaran.reports import Kind, Progress, PublicLinkInfo, State
from trimaran.wall_clock import unix_ms

SETTING: Final = "public-links"


class PublicLink(Struct, kw_only=True):
    """One public link. It is persisted, so fields must keep their names and new fields need defaults."""

    secret: str
    group: str
    name: str
    manifest_id: str
    kind: Kind  # "file" or "folder".
    size_bytes: int
    made_by: str
    made_ms: int  # Both times are milliseconds since the Unix epoch.
    expires_ms: int
    fetched_bytes: int = 0  # The total sent to all clients.
    torrent: str | None = None  # The path of the exported .torrent file.
    info_hash: str = ""  # The torrent's info hash, in hexadecimal.
    grant: str  # The grant that the trackers returned when the link was created.
    share_id: int = 0
    withdrawn_revision: int = 0  # The share's latest withdrawal that is known not to concern the link.
    # For one file in a folder: the file's path and hash.
    path: str = ""
    file_hash: bytes = b""
    # The number and the stamp of the linked version. For a link of release 1.0, the first check fills them in.
    version: int = 0
    stamp: int = 0
    # The link was created with the setting `map_port`. Only such a link makes the router forward the port.
    maps_port: bool = False

    @property
    def public_name(self) -> str:
        """The only name that the link's clients see."""
        return base_name(self.path) or self.name

    @property
    def link_id(self) -> str:
        """A short identifier that is safe to display and log, because it does not reveal the secret."""
        return link_id_of(self.secret)

    @property
    def key(self) -> ShareKey:
        return ShareKey(self.group, self.name, self.manifest_id)

    @property
    def content_key(self) -> str:
        """The key of the link's copy in `LinkedContent`."""
        # A file can have the bytes of a manifest, and so the same hash.
        content = f"file {self.file_hash.hex()}" if self.path else f"share {self.manifest_id}"
        return hashlib.sha256(f"{self.group} {self.share_id} {content}".encode()).hexdigest()


def link_id_of(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()[:8]


def link_path(link: PublicLink, *parts: str) -> str:
    """Return the URL path of a link, or of the file at `parts` inside a linked folder.

    The secret is in the path because libtorrent rejects web seeds on the local network that have a query
    string.
    """
    return "/" + "/".join(quote(part, safe="") for part in ("s", link.secret, link.public_name, *parts))


class SavedLinks(Struct):
    links: list[PublicLink] = []
    address: PublicLinkAddress = PublicLinkAddress()
    url: str = ""  # The most recent base URL of the links.
    ended: list[PublicLinkInfo] = []  # The links that have ended before their date, without their URLs.


def load_links(database: StateDatabase) -> SavedLinks:
    body = database.setting(SETTING)
    return SavedLinks() if body is None else msgspec.msgpack.decode(body, type=SavedLinks)


def saved_public_links(database: StateDatabase) -> list[PublicLinkInfo]:
    """Describe the unexpired links in the database, for use while the daemon is stopped. Blocks."""
    saved = load_links(database)
    described = [describe(link, saved.url, "the daemon is not running") for link in saved.links]
    return unexpired([*described, *saved.ended])


def unexpired(links: list[PublicLinkInfo]) -> list[PublicLinkInfo]:
    now = rfc3339(unix_ms())
    return [link for link in links if link.expires_at > now]


def describe(link: PublicLink, url: str, reason: str) -> PublicLinkInfo:
    """Return what the record alone says about a link. `url` is the base URL of all links."""
    is_folder = link.kind == "folder"
    return PublicLinkInfo(
        link_id=link.link_id,
        url=f"{url}{link_path(link)}{'/' if is_folder else ''}",
        group=link.group,
        name=link.name,
        path=link.path,
        kind=link.kind,
        size_bytes=link.size_bytes,
        manifest_id=link.manifest_id,
        made_by=link.made_by,
        made_at=rfc3339(link.made_ms),
        expires_at=rfc3339(link.expires_ms),
        is_local=is_local_url(url),
        encrypted=url.startswith("https:"),
        fetched_bytes=link.fetched_bytes,
        reason=reason,
        torrent=link.torrent,
        info_hash=link.info_hash or None,
        version=link.version,
    )


def progress_of(link: PublicLink, done_bytes: int, seconds: float) -> Progress:
    return Progress(
        group=link.group,
        name=link.name,
        state=State.HASHING,
        done_bytes=done_bytes,
        size_bytes=link.size_bytes,
        rate_bytes_per_second=done_bytes / seconds,
    )
