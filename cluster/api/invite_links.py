"""Formatting and parsing of invite links and access keys.

    trimaran-join:GROUP/WHERE/SECRET/PIN      a group invite
    trimaran-key:GROUP/WHERE/SECRET/PIN       an access key
    trimaran-device:USER/WHERE/SECRET/PIN     a device invite
    trimaran-tracker:WHERE/SECRET/PIN         a tracker invite
    trimaran-tracker:NODE/WHERE/SECRET/PIN    a tracker invite for one node id and Raft address
    trimaran-tracker:AS/WHERE/SECRET/PIN      a tracker invite that is also a device invite

`WHERE` is `HOST:PORT+HOST:PORT…`, `NODE` is `ID@HOST:PORT`, and `AS` is `user:USER`. All three are
base64url-encoded, so that chat programs do not turn parts of the link into hyperlinks.

`SECRET` is 128 random bits. `PIN` is the first 128 bits of the SHA-256 of the cluster CA's public key.

The trackers never store the secret itself. A new device uses the pin to authenticate the cluster before it
sends the secret.
"""

from __future__ import annotations

import base64
import hashlib
import re
import secrets
from contextlib import suppress
from typing import Literal, NamedTuple
from urllib.parse import quote, unquote

from cluster.api import certificates
from trimaran.hints import command_line
from trimaran.network.addresses import host_and_port
from trimaran.pasted_links import FoundLink, find_link

ADDRESSES_MAX = 8
_NODE = re.compile(r"(?P<id>[a-z0-9-]+)@(?P<raft>.+:[0-9]+)")
_AS_USER = "user:"  # Cannot be confused with a node id, which never contains a colon.
_KINDS = ("join", "key", "tracker", "device")
_EXAMPLE = "It looks like this: trimaran-join:GROUP/…"


class LinkError(ValueError):
    """The text is not a valid link. `hint` suggests the next step."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


LinkType = Literal["group", "key", "device", "tracker"]


class InviteLink(NamedTuple):
    """A parsed link. `str` returns the link text; `repr` omits the secret."""

    type: LinkType
    subject: str  # The group, or the user that a device logs in as. May be empty for a tracker invite.
    tracker: str  # The URL of a tracker node.
    secret: str
    pin: str
    other_trackers: tuple[str, ...] = ()  # More URLs of the same cluster.
    node: tuple[str, str] | None = None  # Restricts a tracker invite to this (node id, Raft address).

    def __str__(self) -> str:
        if self.type != "tracker":
            names = [_percent_encode(self.subject)]
        elif self.node is not None:
            names = [_base64_encode("@".join(self.node))]
        elif self.subject:
            names = [_base64_encode(_AS_USER + self.subject)]
        else:
            names = []
        where = _base64_encode(
            "+".join(url.removeprefix("https://") for url in (self.tracker, *self.other_trackers))
        )
        kind = "join" if self.type == "group" else self.type
        return f"trimaran-{kind}:{'/'.join([*names, where, self.secret, self.pin])}"

    def __repr__(self) -> str:
        return f"<{self.type} invite {self.subject}>"


def _percent_encode(name: str) -> str:
    """Percent-encode a name, including dots, so that chat programs do not treat it as a web address."""
    return quote(name, safe="").replace(".", "%2E")


def _base64_encode(text: str) -> str:
    return base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")


def _base64_decode(code: str) -> str:
    """Decode unpadded base64url. Raises `ValueError`."""
    return base64.b64decode(code + "=" * (-len(code) % 4), altchars=b"-_", validate=True).decode()


def new_secret() -> str:
    """Return 128 random bits as 22 characters of base64url."""
    return secrets.token_urlsafe(16)


def hash_secret(secret: str) -> str:
    """Return the hex SHA-256 under which the trackers store an invite.

    A fast hash is safe here, because a secret has at least 128 random bits.
    """
    return hashlib.sha256(secret.encode("utf-8", "surrogatepass")).hexdigest()


def ca_pin_from_pem(ca_pem: bytes | str) -> str:
    """Return the public key pin of a CA certificate in PEM. Raises `CertificateError`."""
    key = certificates.parse_certificate(ca_pem, "the CA's certificate").public_key()
    digest = hashlib.sha256(certificates.spki(key)).digest()
    return base64.urlsafe_b64encode(digest[:16]).decode().rstrip("=")


def parse_invite_link(text: str) -> InviteLink:
    """Parse the group, device or tracker invite in a pasted text. Raises `LinkError`, and as `find_link` does."""
    found = find_link(text)
    _, _, kind = found.scheme.partition("-")
    if not kind:
        raise _not_an_invite(text, found)
    if kind == "key":
        raise LinkError(
            "That is an access key, not an invite.", "Set it as the environment variable TRIMARAN_KEY."
        )
    if kind not in _KINDS:
        raise LinkError(
            "That link was made by a newer version of Trimaran.",
            "Install the newest version, then try again.",
        )
    try:
        return _parse_fields(kind, found.fields)
    except ValueError:
        raise LinkError("The link is incomplete.", "Copy the entire link.") from None


def parse_access_key(text: str) -> InviteLink:
    """Parse an access key. Raises `LinkError`, whose message never quotes the key."""
    found = find_link(text)
    with suppress(ValueError):
        if found.scheme == "trimaran-key":
            return _parse_fields("key", found.fields)
    raise LinkError(
        "The access key is incomplete.", "Copy the entire key. It looks like this: trimaran-key:GROUP/…"
    )


def _parse_fields(kind: str, fields: str) -> InviteLink:
    """Parse the fields that `find_link` has found. Raises `ValueError`."""
    *names, where, secret, pin = fields.split("/")
    urls = [f"https://{host}" for host in _base64_decode(where).split("+")]
    if len(urls) > ADDRESSES_MAX or not all(map(host_and_port, urls)):
        raise ValueError(kind)
    link = InviteLink(
        type="tracker", subject="", tracker=urls[0], secret=secret, pin=pin, other_trackers=tuple(urls[1:])
    )
    decode_name = _base64_decode if kind == "tracker" else unquote
    match kind, [decode_name(name) for name in names]:
        case "join", [group] if group:
            return link._replace(type="group", subject=group)
        case ("key" | "device") as link_type, [subject] if subject:
            return link._replace(type=link_type, subject=subject)
        case "tracker", []:
            return link
        case "tracker", [name] if name.startswith(_AS_USER) and name != _AS_USER:
            return link._replace(subject=name.removeprefix(_AS_USER))
        case "tracker", [name] if node := _NODE.fullmatch(name):
            return link._replace(node=(node["id"], node["raft"]))
    raise ValueError(kind)


def _not_an_invite(text: str, found: FoundLink) -> LinkError:
    if not text.strip():
        return LinkError("There is no link.", f"Paste the whole link that you were sent. {_EXAMPLE}")
    if found.scheme:
        return LinkError(
            "That is not a link to a group.", f"It leads to a file: {command_line('get', 'LINK')}"
        )
    # The text may be part of a secret, so the hint does not repeat it.
    by_name = f"To ask to join a group by its name, run `{command_line('group join', 'GROUP')}`."
    return LinkError("That is not a link to a group.", f"{by_name} {_EXAMPLE}")
