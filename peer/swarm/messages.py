"""The peer wire protocol: request paths, request bodies, and the frames of a control connection.

A frame is a msgpack array whose first element is its tag, so the order of its fields is part of the protocol. The
type annotations also limit the size of each field, and a peer closes the connection on a frame that violates them.

A later release may add types of frames, fields at the end of a frame, and fields of a request body. A peer skips them.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, get_args

import msgspec
from msgspec import Meta, Struct

from cluster.api.types import PeerId
from peer.bitfield import PieceSet, from_wire, mask_from_indices, mask_indices, to_wire
from state_machine import limits
from trimaran.decoding import DECODE_ERRORS

PEX_PEERS_MAX: Final = 64
INDICES_MAX: Final = 4096
RANGES_MAX: Final = 4096  # Per piece request.
BASE_RANGES_MAX: Final = 1024  # Per piece request. They count towards `RANGES_MAX`.
LISTS_MAX: Final = 4096  # Chunk lists per request.
PAGES_MAX: Final = 16  # Manifest pages per request.
VERIFIED_FILES_MAX: Final = 1024  # Files per request to verify.
HOLDINGS_MAX: Final = 1024  # Files, and manifests, per request for holdings.

HOLDINGS_PATH: Final = "/v2/holdings"

# The manifest_id is followed by "manifest", "pages", "lists", "pieces/INDEX", "next", "verify" or "link".
SWARM_PATH: Final = re.compile(r"/v2/swarms/([0-9a-f]{64})/([a-z]+)(?:/([0-9]{1,8}))?")


def swarm_path(manifest_id: str, resource: str) -> str:
    return f"/v2/swarms/{manifest_id}/{resource}"


_Address = Annotated[str, Meta(max_length=limits.ADDRESS_CHARS_MAX)]
_Addresses = Annotated[list[_Address], Meta(max_length=limits.ADDRESSES_PER_PEER_MAX)]


class Hello(Struct, frozen=True, tag="hello", array_like=True):
    """The handshake frame. `have` is the sender's bitfield, and `token` proves its access to the group."""

    peer_id: PeerId
    token: Annotated[str, Meta(max_length=2048)]
    addresses: _Addresses
    have: bytes
    version: Annotated[str, Meta(max_length=64)] = ""  # The sender's release.


class HaveFrame(Struct, frozen=True, tag="have", array_like=True):
    """New verified pieces of the sender: a few as indices, many as a bitmap."""

    indices: Annotated[
        list[Annotated[int, Meta(ge=0, lt=limits.PIECES_PER_FILE_MAX)]], Meta(max_length=INDICES_MAX)
    ]
    bitmap: bytes = b""


class PexPeer(Struct, frozen=True, array_like=True):
    peer_id: PeerId
    addresses: _Addresses
    complete: bool


class PexFrame(Struct, frozen=True, tag="pex", array_like=True):
    """Peer exchange: other peers of the same swarm and group that the sender has connections to."""

    peers: Annotated[list[PexPeer], Meta(max_length=PEX_PEERS_MAX)]


class TokenFrame(Struct, frozen=True, tag="token", array_like=True):
    token: Annotated[str, Meta(max_length=2048)]


class GoneFrame(Struct, frozen=True, tag="gone", array_like=True):
    """The sender leaves the swarm. This is not a fault."""


Frame = Hello | HaveFrame | PexFrame | TokenFrame | GoneFrame


class _FrameHeader(Struct, array_like=True):
    tag: str


_KNOWN_TAGS: Final = frozenset(frame.__struct_config__.tag for frame in get_args(Frame))
_header_decoder = msgspec.msgpack.Decoder(_FrameHeader)
_decoder = msgspec.msgpack.Decoder(Frame)


class FrameError(ValueError):
    """The received bytes are not a valid frame, or the frame is not allowed at this point."""


def encode(frame: Frame) -> bytes:
    return msgspec.msgpack.encode(frame)


def decode(data: bytes) -> Frame | None:
    """Decode and check a frame. Return None for a type that this release does not know. Raises FrameError."""
    try:
        if _header_decoder.decode(data).tag not in _KNOWN_TAGS:
            return None
        frame: Frame = _decoder.decode(data)
        return frame
    except DECODE_ERRORS as error:
        raise FrameError(str(error)) from error


def have_frame(new: PieceSet, pieces: int) -> HaveFrame:
    """Announce new pieces of a file with `pieces` pieces, in the shorter of the two forms."""
    count = new.bit_count()
    if (count * 4 <= (pieces + 7) // 8 and count <= INDICES_MAX) or count <= 8:
        return HaveFrame(mask_indices(new))
    return HaveFrame([], to_wire(new, pieces))


def have_mask(frame: HaveFrame, pieces: int) -> PieceSet:
    """Return the announced pieces. Raises FrameError if the file has no such pieces."""
    try:
        mask = from_wire(frame.bitmap, pieces) if frame.bitmap else 0
    except ValueError as error:
        raise FrameError(str(error)) from error
    if frame.indices and max(frame.indices) >= pieces:
        raise FrameError("the file has fewer pieces")
    return mask | mask_from_indices(frame.indices)


def frame_bytes_max(pieces: int) -> int:
    return (pieces + 7) // 8 + 256 * 1024


_Count = Annotated[int, Meta(ge=0, le=limits.FILE_SIZE_BYTES_MAX)]
# A half-open byte range [start, end) in a version's concatenated files.
type Range = tuple[_Count, _Count]


class Base(Struct, frozen=True, array_like=True):
    """Bytes of another version that the requester has, and against which the response may be compressed."""

    manifest_id: Annotated[str, Meta(max_length=64)]
    ranges: Annotated[list[Range], Meta(max_length=BASE_RANGES_MAX)]


class PieceBody(Struct, frozen=True):
    """The body of `POST .../pieces/INDEX`. With `ranges`, only the chunks that start in them are requested.

    `compress` is True if bandwidth is the bottleneck, False to forbid compression, and None to let the sender
    decide.
    """

    ranges: Annotated[list[Range], Meta(max_length=RANGES_MAX)] | None = None
    compress: bool | None = None
    base: Base | msgspec.UnsetType = msgspec.UNSET


class NextBody(Struct, frozen=True):
    """The body of `POST .../next`, which lets the sender choose a piece from the bitfield `want`.

    `in_part` is the bitfield of pieces that are only partly needed. If the sender chooses one of those, it
    returns just the index, and the requester then asks for the specific chunks.
    """

    want: bytes
    in_part: bytes
    compress: bool | None = None


class PagesBody(Struct, frozen=True):
    """The body of `POST .../pages`. `pages` holds indexes into the page hashes of the manifest's root.

    The response is a msgpack array with all of these pages, each compressed.
    """

    pages: Annotated[list[_Count], Meta(min_length=1, max_length=PAGES_MAX)]


class ListsBody(Struct, frozen=True):
    """The body of `POST .../lists`. `files` holds file numbers in the manifest.

    The response is a msgpack array with the chunk lists of a prefix of `files`. An entry is empty if the peer
    lacks that list.
    """

    files: Annotated[list[_Count], Meta(min_length=1, max_length=LISTS_MAX)]


_FileHash = Annotated[bytes, Meta(min_length=32, max_length=32)]
type FileRef = tuple[_FileHash, _Count]  # A file's hash and its size in bytes.


class VerifyBody(Struct, frozen=True):
    """The body of `POST .../verify`, which asks whether the peer's disk has these files of the swarm's group.

    `offset` continues the first file where the previous response has stopped. `originals` has the inode and the
    modification time in nanoseconds of the caller's own files, which two devices on one network disk would both find.
    """

    files: Annotated[list[FileRef], Meta(min_length=1, max_length=VERIFIED_FILES_MAX)]
    offset: _Count = 0
    originals: Annotated[frozenset[tuple[int, int]], Meta(max_length=VERIFIED_FILES_MAX)] = frozenset()


class Verified(Struct, frozen=True):
    """The response to a `VerifyBody`: a verdict for a prefix of its files. The next file is intact up to `offset`."""

    intact: list[bool]
    offset: _Count

    def advances(self, asked: VerifyBody) -> bool:
        """Whether this fits a request, and has got further than it."""
        count = len(self.intact)
        if count >= len(asked.files):
            return count == len(asked.files) and not self.offset
        return (count, self.offset) > (0, asked.offset) and self.offset < asked.files[count][1]


class HoldingsBody(Struct, frozen=True):
    """The body of `POST /v2/holdings`, which asks what the peer may have of a share in the token's group.

    Each of the `files` has its hash, its size, and the offset from which the peer looks backwards.
    """

    share_id: int
    files: Annotated[list[tuple[_FileHash, _Count, _Count]], Meta(max_length=HOLDINGS_MAX)] = []
    manifest_ids: Annotated[list[Annotated[str, Meta(max_length=64)]], Meta(max_length=HOLDINGS_MAX)] = []


class Holdings(Struct, frozen=True):
    """The response to a `HoldingsBody`. The peer may have each file from its item in `starts` up to the given offset."""

    starts: list[_Count]
    manifests: list[bool]
