"""The text format of a send link, `trimaran:NAME/CODE`, which `trimaran send` prints and `trimaran get` parses.

`CODE` is the unpadded base64url of a version byte, a MessagePack array (kind, size, manifest id, secret, the sender's
addresses and discovery flags), and a 4-byte checksum that detects truncation. A link contains no shell
metacharacters.

The secret grants access, and the manifest id (the hash of the file list) fixes the content, so a receiver need not
trust the peers. `_Content` is encoded by position: add fields only at the end, with defaults. The checksum covers the
name too, but is not a signature.
"""

from __future__ import annotations

from typing import Annotated, Final
from urllib.parse import quote

import msgspec
from jwt.utils import base64url_encode
from msgspec import Meta, Struct

from cluster.api.invite_links import LinkError
from peer.paths import PathError, check_name
from state_machine import limits
from state_machine.commands.files import FileSize
from trimaran.decoding import DECODE_ERRORS
from trimaran.network.addresses import host_and_port
from trimaran.pasted_links import find_link, send_link_checksum, split_send_link
from trimaran.reports import Kind
from trimaran.structs import FrozenStruct

SCHEME: Final = "trimaran"
SECRET_BYTES: Final = 16
_VERSION: Final = 2
_COPY_AGAIN: Final = "Copy the whole link. If it is still rejected, ask the sender for it again."


class SendLink(FrozenStruct):
    """A parsed send link. `str` returns its text, which contains the secret."""

    name: str
    kind: Kind
    size_bytes: int
    manifest_id: str
    secret: bytes
    addresses: tuple[str, ...]  # The URLs of the peer that created the link.
    lan: bool = False  # Whether to use local discovery.
    dht: bool = False  # Whether to use the DHT.

    def __str__(self) -> str:
        content = _Content(
            self.kind == "folder",
            self.size_bytes,
            bytes.fromhex(self.manifest_id),
            self.secret,
            tuple(address.removeprefix("https://") for address in self.addresses),
            self.lan,
            self.dht,
        )
        body = bytes([_VERSION]) + msgspec.msgpack.encode(content)
        code = base64url_encode(body + send_link_checksum(self.name, body)).decode()
        return f"{SCHEME}:{quote(self.name, safe='')}/{code}"


class _Content(Struct, frozen=True, array_like=True):
    is_folder: bool
    size_bytes: FileSize
    manifest_id: Annotated[bytes, Meta(min_length=32, max_length=32)]
    secret: Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
    addresses: Annotated[tuple[str, ...], Meta(max_length=2 * limits.ADDRESSES_PER_PEER_MAX)]
    lan: bool = False
    dht: bool = False


def parse_send_link(text: str) -> SendLink:
    """Parse the send link in a pasted text. Raises `LinkError`, and as `find_link` does."""
    found = find_link(text)
    if found.scheme != SCHEME:
        raise LinkError("That is not a complete send link.", _COPY_AGAIN)
    if not found.is_complete:
        raise LinkError("That link is truncated or was changed.", _COPY_AGAIN)
    name, body = split_send_link(found.fields)
    if body[0] != _VERSION:
        raise LinkError(
            "That link was created by a different version of Trimaran.",
            "Install the same version as the sender, then try again.",
        )
    try:
        content = msgspec.msgpack.decode(body[1:], type=_Content)
        addresses = tuple(f"https://{address}" for address in content.addresses)
        for address in addresses:
            host_and_port(address)
        check_name(name)
    except PathError as error:
        raise LinkError(f"That link is not valid here: {error.reason}.", "Ask for a new link.") from error
    except (*DECODE_ERRORS, ValueError) as error:
        raise LinkError("That link is not valid.", "Ask for a new link.") from error
    return SendLink(
        name=name,
        kind="folder" if content.is_folder else "file",
        size_bytes=content.size_bytes,
        manifest_id=content.manifest_id.hex(),
        secret=content.secret,
        addresses=addresses,
        lan=content.lan,
        dht=content.dht,
    )
