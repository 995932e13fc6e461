"""The wire format between nodes: length-prefixed frames, each holding one message or greeting.

A frame is a big-endian u32 length followed by a msgpack body. An oversized length is rejected before the body
is buffered. The body is decoded only into known types, unlike PySyncObj's pickled messages, which can execute
code.
"""

from __future__ import annotations

import struct

import msgspec

from cluster.raft.messages import Message
from trimaran.decoding import DECODE_ERRORS
from trimaran.releases import OLDEST_RELEASE, is_outdated

FRAME_BYTES_MAX = 8 * 1024 * 1024
GREETING_BYTES_MAX = 4096
PROTOCOL = 1

_LENGTH = struct.Struct(">I")


class FrameError(Exception):
    """A frame is invalid, or the greeting failed."""


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=101):
    """The first frame, sent by the dialling node.

    `dialled` is the id of the node that the sender expects to reach, and `connection` is a random id for this
    connection. `held` lists the ids of the sender's other connections to the receiver. The receiver closes
    any other connection to the sender as stale.

    `takes_notes` is always true, because a node of release 1.2 sends no `Note` otherwise. `is_in_home` says that the
    sender runs on a user's device, and `release` is its version of Trimaran.
    """

    protocol: int
    cluster_id: str
    node_id: str
    dialled: str
    connection: int
    held: list[int]
    takes_notes: bool = False
    is_in_home: bool = False
    release: str = ""


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=102):
    """Accepts a connection. From then on, both nodes may send messages. The last three fields are as in `Hello`."""

    protocol: int
    node_id: str
    takes_notes: bool = False
    is_in_home: bool = False
    release: str = ""


class Reject(msgspec.Struct, frozen=True, array_like=True, tag=103):
    """Rejects a connection before closing it. The dialling node logs the reason."""

    reason: str


class Note(msgspec.Struct, frozen=True, array_like=True, tag=104):
    """Carries data for the receiver's `LinkHooks`. Raft never sees it."""

    body: bytes


Greeting = Hello | Welcome | Reject

_encoder = msgspec.msgpack.Encoder()
_messages: msgspec.msgpack.Decoder[Message | Note] = msgspec.msgpack.Decoder(Message | Note)
_greetings: msgspec.msgpack.Decoder[Greeting] = msgspec.msgpack.Decoder(Greeting)


def reason_if_outdated(greeting: Hello | Welcome) -> str | None:
    """Return why the sender's release may not connect, or None if it may."""
    # Of the releases that do not name themselves, only 1.2 takes notes.
    if is_outdated(greeting.release or ("1.2" if greeting.takes_notes else "1.1")):
        return f"node {greeting.node_id} runs a release of Trimaran before {OLDEST_RELEASE}: upgrade it"
    return None


def encode(message: Message | Note | Greeting) -> bytearray:
    """Encode a message as a frame. The caller must keep the message within `FRAME_BYTES_MAX`."""
    frame = bytearray(_LENGTH.size)
    _encoder.encode_into(message, frame, _LENGTH.size)
    length = len(frame) - _LENGTH.size
    assert length <= FRAME_BYTES_MAX, f"{type(message).__name__} has {length} bytes"
    _LENGTH.pack_into(frame, 0, length)
    return frame


def decode_message(body: bytes | memoryview) -> Message | Note:
    try:
        return _messages.decode(body)
    except DECODE_ERRORS as error:
        raise FrameError(f"not a message: {error}") from error


def decode_greeting(body: bytes | memoryview) -> Greeting:
    try:
        return _greetings.decode(body)
    except DECODE_ERRORS as error:
        raise FrameError(f"not a greeting: {error}") from error


class FrameReader:
    """Splits a byte stream into frame bodies, buffering at most one incomplete frame."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._buffer = bytearray()
        self._needed = _LENGTH.size

    def feed(self, data: bytes) -> list[memoryview]:
        """Return the frame bodies that `data` completes. Raises `FrameError` for a zero or oversized length."""
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._needed:
                return []
            # The returned views stay valid, because this buffer is replaced below and never modified again.
            view = memoryview(self._buffer)
        else:
            view = memoryview(data)
        bodies = []
        at, end = 0, len(view)
        needed = _LENGTH.size
        while end - at >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(view, at)
            if not 0 < length <= self.bytes_max:
                raise FrameError(f"a frame of {length} bytes; {self.bytes_max} are allowed")
            begin = at + _LENGTH.size
            if begin + length > end:
                needed = _LENGTH.size + length
                break
            at = begin + length
            bodies.append(view[begin:at])
        self._needed = needed
        self._buffer = bytearray(view[at:])
        return bodies
