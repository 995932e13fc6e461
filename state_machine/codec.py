"""Encoding and decoding of log entries: a command with its caller and request id, as MessagePack.

The service encodes what it proposes; `machine.py` decodes what Raft committed. `decode` returns a `Refused`
for bytes that are no entry: an exception would stop every node that applies the log. It raises `NewerLogError` for an
entry that only a newer version understands, because this node must stop then.
"""

from __future__ import annotations

from typing import Final

import msgspec

from . import limits
from .commands import AnyCommand, Entry
from .errors import Error
from .levels import LEVEL, NewerLogError
from .outcomes import Refused

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Entry)


def encode(
    command: AnyCommand, *, caller: str = "", request_id: str = "", request_hash: bytes = b""
) -> bytes:
    """Return the bytes to propose. `request_hash` is the SHA-256 of method, route and body."""
    return _encoder.encode(Entry(command, caller, request_id, request_hash, command.min_level))


def decode(data: bytes) -> Entry | Refused:
    if len(data) > limits.COMMAND_BYTES_MAX:
        return Refused(Error.COMMAND_TOO_LARGE, {"limit": limits.COMMAND_BYTES_MAX})
    try:
        entry = _decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        if (level := _level_in(data)) is not None and level > LEVEL:
            raise NewerLogError(level) from None
        return Refused(Error.MALFORMED_COMMAND)
    if entry.level > LEVEL:
        raise NewerLogError(entry.level)
    return entry


def _level_in(data: bytes) -> int | None:
    """Return the level in an entry that could not be decoded, if there is one."""
    try:
        _command, _caller, _request_id, _request_hash, level, *_ = msgspec.msgpack.decode(data, type=list)
    except (msgspec.MsgspecError, ValueError, TypeError, RecursionError):
        return None
    return level if type(level) is int else None
