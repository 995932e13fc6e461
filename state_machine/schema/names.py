"""Syntax checks for names and identifiers, shared by the rules, the tracker service and peers.

These functions do not read the state. The rules check whether a name is already taken.

The checks must give the same result on every node and release.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from state_machine import limits

# Control characters (C0, DEL, C1), line and paragraph separators, and zero-width and bidirectional
# characters. They could be used to spoof another name.
_UNPRINTABLE_CHARS: Final = r"\x00-\x1f\x7f-\x9f\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ufeff"
_UNPRINTABLE: Final = re.compile(f"[{_UNPRINTABLE_CHARS}]")
MESSAGE_SCHEMA: Final = {"pattern": f"^[^{_UNPRINTABLE_CHARS}]*$"}
_FORBIDDEN_CHARS: Final = f"{_UNPRINTABLE_CHARS}/"
_FORBIDDEN: Final = re.compile(f"[{_FORBIDDEN_CHARS}]")
# The first and last character must not be white space either.
_EDGE: Final = rf"[^{_FORBIDDEN_CHARS} \xa0\u1680\u2000-\u200a\u202f\u205f\u3000]"
NAME_SCHEMA: Final = {
    "pattern": f"^{_EDGE}([^{_FORBIDDEN_CHARS}]*{_EDGE})?$",
    "not": {"enum": [".", ".."]},
    "description": "In Unicode normal form C. The length of a file name counts in bytes of UTF-8.",
}
"""The rules of `name_error` as JSON Schema, for the OpenAPI document."""
_VERSION: Final = re.compile(".+@[0-9]+")
# A tag is neither a version number nor a manifest id.
TAG_PATTERN: Final = f"(?=[0-9]*[^0-9])[A-Za-z0-9][A-Za-z0-9._+-]{{0,{limits.TAG_CHARS_MAX - 1}}}"
_TAG: Final = re.compile(TAG_PATTERN)
_PEER_ID: Final = re.compile(f"[a-z2-7]{{{limits.PEER_ID_CHARS}}}")
_SHA256: Final = re.compile(f"[0-9a-f]{{{limits.MANIFEST_ID_CHARS}}}")
UUID7_PATTERN: Final = "[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}"
_UUID7: Final = re.compile(UUID7_PATTERN)
# The current Unicode database depends on the Python version. Version 3.2.0 is the same everywhere, so nodes
# agree during an upgrade.
_UNICODE: Final = unicodedata.ucd_3_2_0

ACCESS_KEY_NAME_PATTERN: Final = f"[A-Za-z0-9][A-Za-z0-9._-]{{0,{limits.ACCESS_KEY_NAME_CHARS_MAX - 1}}}"
_KEY_USER: Final = re.compile(f"key:{ACCESS_KEY_NAME_PATTERN}:[0-9]+")
ANY_KEY: Final = "key:any:0"  # A placeholder for an access key whose name is unknown or irrelevant.


def key_user(name: str, revision: int) -> str:
    """Return the user name under which an access key acts. The name is never reused, and cannot be registered."""
    return f"key:{name}:{revision}"


def is_key_user(user: str) -> bool:
    return _KEY_USER.fullmatch(user) is not None


def quoted(name: str) -> str:
    """Quote and escape a name for a message, and truncate it to 80 characters."""
    return repr(name if len(name) <= 80 else name[:77] + "...")


def name_error(name: str, what: str) -> str | None:
    """Return why `name` is invalid, or None if it is valid. The caller checks the length.

    `what` describes the name in the message, such as "group name".
    """
    if not name:
        return f"the {what} is empty"
    if name in (".", ".."):
        return f"the {what} cannot be {name!r}"
    if _FORBIDDEN.search(name) is not None:
        return f"the {what} {quoted(name)} contains '/', a control character or an invisible character"
    if name != name.strip():
        return f"the {what} {quoted(name)} begins or ends with white space"
    if not name.isascii() and not _UNICODE.is_normalized("NFC", name):
        return f"the {what} {quoted(name)} is not in Unicode normal form C"
    return None


def message_error(message: str) -> str | None:
    """Return why a version's message is invalid, or None if it is valid."""
    if len(message) > limits.MESSAGE_CHARS_MAX:
        return f"the message has {len(message)} characters, more than {limits.MESSAGE_CHARS_MAX}"
    if _UNPRINTABLE.search(message) is not None:
        return "the message contains a line break, a control character or an invisible character"
    return None


def is_peer_id(text: str) -> bool:
    return _PEER_ID.fullmatch(text) is not None


def is_sha256(text: str) -> bool:
    """Return whether the text is a SHA-256 in lowercase hex, such as a manifest id."""
    return _SHA256.fullmatch(text) is not None


def looks_like_version(name: str) -> bool:
    """Return whether a name has the form NAME@N, which is reserved for referring to versions."""
    return _VERSION.fullmatch(name) is not None


def is_tag(text: str) -> bool:
    return _TAG.fullmatch(text) is not None


def file_name_bytes(name: str) -> int:
    return len(name.encode("utf-8", "surrogatepass"))


def uuid7_ms(request_id: str) -> int | None:
    """Return the timestamp of a UUIDv7 (RFC 9562, section 5.7), or None if the text is not a canonical UUIDv7."""
    if _UUID7.fullmatch(request_id) is None:
        return None
    return int(request_id[:8] + request_id[9:13], 16)
