"""Finds an invite, an access key, a send link or a magnet link in pasted text, such as a mail or a chat message.

Mail programs wrap a link anywhere, quote its lines and insert invisible characters, so whitespace does not show where
a link ends. Its form does: an invite ends with two fields of a fixed length, and a send link with a checksum.
"""

from __future__ import annotations

import base64
import hashlib
import re
import unicodedata
from functools import partial
from itertools import accumulate, islice
from typing import Final, NamedTuple
from urllib.parse import unquote

from trimaran.errors import usage_error

_CHECKSUM_BYTES: Final = 4
_SCHEMES_MAX: Final = 32
_LINK_CHARS_MAX: Final = 8192
# A link can end after any token. The characters between tokens are whitespace and the marks of a quoted reply.
_TOKEN: Final = re.compile(r"[\w-]+|[^\s>|]")
_SCHEME: Final = re.compile(r"trimaran(-[a-z0-9]{1,16})?:(?!//)", re.IGNORECASE | re.ASCII)
_LAST_FIELDS: Final = r"[A-Za-z0-9_-]{22}/[A-Za-z0-9_-]{22}"  # The secret and the pin.
_INVITE: Final = re.compile(r"[^/:]+/[^/:]+/" + _LAST_FIELDS)
_TRACKER_INVITE: Final = re.compile(r"([^/:]+/)?[^/:]+/" + _LAST_FIELDS)
_SEND_LINK: Final = re.compile(r"(?P<name>[^/]+)/(?P<code>[A-Za-z0-9_-]{70,4000})")
# A magnet link has no fixed end. It goes on through the last word that looks like a part of its query.
_MAGNET: Final = re.compile(r'magnet:(\?(?:[^<>"“”`]*[=&%])?[^\s<>"“”`]*)', re.IGNORECASE)
_LINE_BREAK: Final = re.compile(r"\s*\n[ >|]*")


class FoundLink(NamedTuple):
    """A link, without what was around or inside it. The scheme is empty if the text has no link."""

    scheme: str = ""  # In lower case and without the colon: "trimaran", "trimaran-join", "magnet" and so on.
    fields: str = ""  # The text after the colon. It is empty unless the link is complete.

    @property
    def is_complete(self) -> bool:
        return bool(self.fields)

    def __str__(self) -> str:
        return f"{self.scheme}:{self.fields}"

    def __repr__(self) -> str:
        return f"<{self.scheme} link>"  # The fields are secret.


def find_link(text: str) -> FoundLink:
    """Return the complete link in a text, or else an incomplete one. Raises `UsageError` if there are several."""
    if ":" not in text:
        return FoundLink()
    visible = "".join(character for character in text if unicodedata.category(character) != "Cf")
    tokens = _TOKEN.findall(visible)
    joined, ends = "".join(tokens), list(accumulate(map(len, tokens)))
    links = []
    for match in islice(_SCHEME.finditer(joined), _SCHEMES_MAX):
        scheme, start = match[0].lower().removesuffix(":"), match.end()
        # The longest comes first, because the start of a tracker invite can have the form of a whole one.
        candidates = (joined[start:end] for end in reversed(ends) if start < end < start + _LINK_CHARS_MAX)
        links.append(FoundLink(scheme, next(filter(partial(_is_complete, scheme), candidates), "")))
    if magnet := _MAGNET.search(_LINE_BREAK.sub("\n", visible)):
        links.append(FoundLink("magnet", magnet[1].replace("\n", "").rstrip(".,;)'")))
    complete = {link for link in links if link.is_complete}
    if len(complete) > 1:
        raise usage_error("The text contains several links. Nothing was done.", "Paste only one of them.")
    return next(iter(complete or reversed(links)), FoundLink())


def send_link_checksum(name: str, body: bytes) -> bytes:
    """Return the bytes that end the code of a send link."""
    return hashlib.sha256(name.encode("utf-8", "surrogatepass") + b"/" + body).digest()[:_CHECKSUM_BYTES]


def split_send_link(fields: str) -> tuple[str, bytes]:
    """Return the name and the checked body of a send link. Raises `ValueError` if it is truncated or was changed."""
    match = _SEND_LINK.fullmatch(fields)
    if match is None:
        raise ValueError("not a send link")
    name = unicodedata.normalize("NFC", unquote(match["name"]))
    decoded = base64.urlsafe_b64decode(match["code"] + "==")
    body, checksum = decoded[:-_CHECKSUM_BYTES], decoded[-_CHECKSUM_BYTES:]
    if checksum != send_link_checksum(name, body):
        raise ValueError("wrong checksum")
    return name, body


def _is_complete(scheme: str, fields: str) -> bool:
    if scheme != "trimaran":
        form = _TRACKER_INVITE if scheme == "trimaran-tracker" else _INVITE
        return form.fullmatch(fields) is not None
    try:
        split_send_link(fields)
    except ValueError:
        return False
    return True
