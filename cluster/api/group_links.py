"""The text of a link, which one person sends to another:

    https://HOST:PORT/join#1.GROUP.SECRET.PIN           lets a person enter a group
    https://HOST:PORT/tracker#1.SECRET.PIN              lets a machine join the cluster as a node
    https://HOST:PORT/tracker#1.NODE@RAFT.SECRET.PIN    the same, but only with this id and Raft address
    https://HOST:PORT/device#1.USER.SECRET.PIN          lets one more computer sign in as that user

A link with further addresses has the version 2, and ends with `+HOST:PORT` for each of them.

Commands and the page make links and read them. All that matters stands behind the `#`, which no browser and no preview
in a chat sends to a server. `SECRET` has 128 random bits, and the trackers know only its hash. `PIN` is the beginning of
the SHA-256 of the public key of the cluster's CA. With it, a machine that trusts nothing yet recognizes the cluster,
before it sends the secret.
"""

from __future__ import annotations

import base64
import hashlib
import re
import secrets
from contextlib import suppress
from typing import NamedTuple, TypeAlias
from urllib.parse import quote, unquote, urlsplit

from cluster.api import certificates
from cluster.api.network.addresses import host_and_port
from trimaran.hints import command_line

VERSION = "1"
VERSION_WITH_OTHERS = "2"
ADDRESSES_MAX = 8
_BITS_128 = re.compile(r"[A-Za-z0-9_-]{22}")
_NODE = re.compile(r"(?P<id>[a-z0-9-]+)@(?P<raft>.+:[0-9]+)")
AROUND = "<>\"'“”‘’„«»()[]*`.,;:!"  # what chats and people put around a link
_EXAMPLE = "It looks like this: https://HOST:7000/join#1.GROUP.…"


class LinkError(ValueError):
    """The text is no group link. `hint` says what to do."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


class TrackerLink(NamedTuple):
    tracker: str  # the URL of the node that made the link
    secret: str
    pin: str
    node_id: str | None = None  # with `raft`, if the trackers admit no other node by this link
    raft: str | None = None
    others: tuple[str, ...] = ()  # further URLs of the cluster

    def __str__(self) -> str:
        node = "" if self.node_id is None else f"{self.node_id}@{self.raft}."
        return _text(self, "/tracker", f"{node}{self.secret}.{self.pin}")


class GroupLink(NamedTuple):
    tracker: str  # the URL of a node
    group: str
    secret: str
    pin: str
    others: tuple[str, ...] = ()  # further URLs of the cluster

    def __str__(self) -> str:
        return _text(self, "/join", f"{_quoted(self.group)}.{self.secret}.{self.pin}")


class DeviceLink(NamedTuple):
    tracker: str  # the URL of a node
    user: str
    secret: str
    pin: str
    others: tuple[str, ...] = ()  # further URLs of the cluster

    def __str__(self) -> str:
        return _text(self, "/device", f"{_quoted(self.user)}.{self.secret}.{self.pin}")


Link: TypeAlias = GroupLink | TrackerLink | DeviceLink


def _quoted(name: str) -> str:
    """Percent-encode a name, with its dots: they separate the parts of a link."""
    return quote(name, safe="").replace(".", "%2E")


def _text(link: Link, path: str, fields: str) -> str:
    others = "".join(f"+{url.removeprefix('https://')}" for url in link.others)
    return f"{link.tracker}{path}#{VERSION_WITH_OTHERS if others else VERSION}.{fields}{others}"


def new_secret() -> str:
    return secrets.token_urlsafe(16)


def hash_of(secret: str) -> str:
    """Return what the trackers keep of the secret of a link or an invitation.

    A fast hash is safe here, because they have at least 128 random bits.
    """
    return hashlib.sha256(secret.encode("utf-8", "surrogatepass")).hexdigest()


def pin_of(ca_pem: bytes | str) -> str:
    """Return the pin of a CA's certificate in PEM. Raises `CertificateError`."""
    key = certificates.parse_certificate(ca_pem, "the CA's certificate").public_key()
    digest = hashlib.sha256(certificates.spki(key)).digest()
    return base64.urlsafe_b64encode(digest[:16]).decode().rstrip("=")


def parse_link(text: str) -> Link:
    """Read a link, with or without what a chat has put around and into it. Raises `LinkError`."""
    text = "".join(text.split()).strip(AROUND).replace("%23", "#")
    address, has_others, rest = text.partition(f"#{VERSION_WITH_OTHERS}.")
    if not has_others:
        return _parse_version_1(text)
    fields, *hosts = rest.split("+")
    link = _parse_version_1(f"{address}#{VERSION}.{fields}")
    others = tuple(f"https://{host}" for host in hosts)
    with suppress(ValueError):
        if 0 < len(others) < ADDRESSES_MAX and all(map(host_and_port, others)):
            return link._replace(others=others)
    raise LinkError("That is not a whole link.", "Copy all of it, up to its end.")


def _parse_version_1(text: str) -> Link:
    if not text:
        raise LinkError("There is no link.", f"Paste the whole link that you were sent. {_EXAMPLE}")
    if text.startswith(("trimaran:", "magnet:")):
        raise LinkError(
            "That is not a link to a group.", f"It leads to a file: {command_line('get', 'LINK')}"
        )
    address, _, rest = text.partition("#")
    try:
        parts = urlsplit(address)
        is_address = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_address = False
    if not is_address:
        raise LinkError("That is not a link to a group.", _EXAMPLE)
    if parts.scheme != "https":
        raise LinkError(
            "That link is not encrypted, so others could read its secret.",
            "Ask for a new link: it begins with https.",
        )
    if parts.path not in ("/join", "/tracker", "/device"):
        raise LinkError("That is a link to something else.", _EXAMPLE)
    if not rest:
        raise LinkError("The part of the link after “#” is missing.", "Copy the whole link, up to its end.")
    version, _, fields = rest.partition(".")
    if version != VERSION and version.isdecimal():
        raise LinkError(
            "That link was made by a newer version of Trimaran.",
            "Install the newest version, then try again.",
        )
    tracker, words = f"https://{parts.netloc}", fields.split(".")
    if version == VERSION and all(_BITS_128.fullmatch(word) for word in words[-2:]):
        match parts.path, words:
            case "/join", [group, secret, pin] if group:
                return GroupLink(tracker, unquote(group), secret, pin)
            case "/device", [user, secret, pin] if user:
                return DeviceLink(tracker, unquote(user), secret, pin)
            case "/tracker", [secret, pin]:
                return TrackerLink(tracker, secret, pin)
            case "/tracker", [*node, secret, pin] if named := _NODE.fullmatch(".".join(node)):
                return TrackerLink(tracker, secret, pin, named["id"], named["raft"])
    raise LinkError("That is not a whole link.", "Copy all of it, up to its end.")
