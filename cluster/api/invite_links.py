"""The text form of an invite, which its creator sends to its user:

    trimaran-join:GROUP/WHERE/SECRET/PIN      a group invite
    trimaran-key:GROUP/WHERE/SECRET/PIN       an access key
    trimaran-device:USER/WHERE/SECRET/PIN     a device invite
    trimaran-tracker:WHERE/SECRET/PIN         a tracker invite
    trimaran-tracker:NODE/WHERE/SECRET/PIN    a tracker invite for one node id and Raft address
    trimaran-tracker:AS/WHERE/SECRET/PIN      a tracker invite that is also a device invite

`WHERE` is the base64 of `HOST:PORT+HOST:PORT…`, `NODE` that of `ID@HOST:PORT`, and `AS` that of `user:USER`. A chat
program therefore finds nothing in a link that it could make clickable (decision 408).

`SECRET` has 128 random bits, and the trackers store only its hash. `PIN` is a prefix of the SHA-256 of the public key of
the cluster's CA. A device that trusts nothing yet uses the pin to authenticate the cluster before it sends the secret.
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
from cluster.api.network.addresses import host_and_port
from trimaran.hints import command_line

ADDRESSES_MAX = 8
_BITS_128 = re.compile(r"[A-Za-z0-9_-]{22}")
_NODE = re.compile(r"(?P<id>[a-z0-9-]+)@(?P<raft>.+:[0-9]+)")
_AS_USER = "user:"  # no id of a node has a colon
AROUND = "<>\"'“”‘’„«»()[]*`.,;:!"  # what chats and people put around a link
_OWN_FORM = re.compile(r"trimaran-(?P<kind>[a-z0-9]+):(?P<fields>.*)", re.IGNORECASE)
_KINDS = ("join", "key", "tracker", "device")
_EXAMPLE = "It looks like this: trimaran-join:GROUP/…"


class LinkError(ValueError):
    """The text is not an invite link. `hint` says what to do."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


LinkType = Literal["group", "key", "device", "tracker"]


class InviteLink(NamedTuple):
    """The parts of a link. `str` gives its text; `repr` leaves out the secret."""

    type: LinkType
    subject: str  # the group, or the user as whom a device signs in; a tracker invite may have none
    tracker: str  # the URL of a node
    secret: str
    pin: str
    others: tuple[str, ...] = ()  # further URLs of the cluster
    node: tuple[str, str] | None = None  # the only node id and Raft address that a tracker invite admits

    def __str__(self) -> str:
        if self.type != "tracker":
            names = [_quoted(self.subject)]
        elif self.node is not None:
            names = [_coded("@".join(self.node))]
        else:
            names = [_coded(_AS_USER + self.subject)] if self.subject else []
        where = _coded("+".join(url.removeprefix("https://") for url in (self.tracker, *self.others)))
        kind = "join" if self.type == "group" else self.type
        return f"trimaran-{kind}:{'/'.join([*names, where, self.secret, self.pin])}"

    def __repr__(self) -> str:
        return f"<{self.type} invite {self.subject}>"


def _quoted(name: str) -> str:
    """Percent-encode a name, with its dots: a chat would take `example.org` for a web address."""
    return quote(name, safe="").replace(".", "%2E")


def _coded(text: str) -> str:
    return base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")


def _decoded(code: str) -> str:
    """Raises `ValueError`."""
    return base64.b64decode(code + "=" * (-len(code) % 4), altchars=b"-_", validate=True).decode()


def new_secret() -> str:
    return secrets.token_urlsafe(16)


def hash_of(secret: str) -> str:
    """Return the hex SHA-256 under which the trackers store an invite.

    A fast hash is safe here, because a secret has at least 128 random bits.
    """
    return hashlib.sha256(secret.encode("utf-8", "surrogatepass")).hexdigest()


def pin_of(ca_pem: bytes | str) -> str:
    """Return the pin of a CA's certificate in PEM. Raises `CertificateError`."""
    key = certificates.parse_certificate(ca_pem, "the CA's certificate").public_key()
    digest = hashlib.sha256(certificates.spki(key)).digest()
    return base64.urlsafe_b64encode(digest[:16]).decode().rstrip("=")


def parse_link(text: str) -> InviteLink:
    """Parse a group, device or tracker invite, ignoring what a chat has put around and into it. Raises `LinkError`."""
    text = "".join(text.split()).strip(AROUND)
    own = _OWN_FORM.fullmatch(text)
    if own is None:
        raise _not_an_invite(text)
    kind = own["kind"].lower()
    if kind == "key":
        raise LinkError("That is an access key, not an invite.", "Put it into the variable TRIMARAN_KEY.")
    if kind not in _KINDS:
        raise LinkError(
            "That link was made by a newer version of Trimaran.",
            "Install the newest version, then try again.",
        )
    try:
        return _parse_fields(kind, own["fields"])
    except ValueError:
        raise LinkError("That is not a whole link.", "Copy all of it, up to its end.") from None


def parse_access_key(text: str) -> InviteLink:
    """Parse an access key. Raises `LinkError`, which repeats nothing of the text."""
    own = _OWN_FORM.fullmatch(text.strip())
    with suppress(ValueError):
        if own and own["kind"] == "key":
            return _parse_fields("key", own["fields"])
    raise LinkError(
        "That is not a whole access key.", "Copy all of it. It looks like this: trimaran-key:GROUP/…"
    )


def _parse_fields(kind: str, fields: str) -> InviteLink:
    """Parse the text after the colon. Raises `ValueError`."""
    *names, where, secret, pin = fields.split("/")
    urls = [f"https://{host}" for host in _decoded(where).split("+")]
    has_keys = _BITS_128.fullmatch(secret) and _BITS_128.fullmatch(pin)
    if not has_keys or len(urls) > ADDRESSES_MAX or not all(map(host_and_port, urls)):
        raise ValueError(kind)
    link = InviteLink("tracker", "", urls[0], secret, pin, tuple(urls[1:]))
    match kind, list(map(_decoded if kind == "tracker" else unquote, names)):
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


def _not_an_invite(text: str) -> LinkError:
    if not text:
        return LinkError("There is no link.", f"Paste the whole link that you were sent. {_EXAMPLE}")
    if text.startswith(("trimaran:", "magnet:")):
        return LinkError(
            "That is not a link to a group.", f"It leads to a file: {command_line('get', 'LINK')}"
        )
    return LinkError("That is not a link to a group.", _EXAMPLE)
