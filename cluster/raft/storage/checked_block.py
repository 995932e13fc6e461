"""Checksummed, versioned blocks for the headers and footers of journal and snapshot files.

A block shows whether a file is of the wrong type, from a newer version, or corrupt. Its little-endian layout
is:

    8 bytes magic | u16 format version | u32 body length | u32 CRC-32 of everything else | msgpack body
"""

from __future__ import annotations

import struct
from zlib import crc32

from cluster.consensus import ConsensusStartError
from trimaran.hints import command_line

_PREFIX = struct.Struct("<8sHII")
PREFIX_BYTES = _PREFIX.size
BODY_BYTES_MAX = 8 * 1024 * 1024  # A configuration with many nodes takes a few hundred kilobytes.

RECOVERY_HINT = (
    "The node must not start, because it may have lost data that it acknowledged. To get the data from the other "
    f"nodes, run `{command_line('tracker rejoin', 'DIR')}`. If its disk is failing, remove the node from the cluster, "
    "and add it again as a new node."
)


class BlockInvalidError(Exception):
    """The block is truncated or corrupt."""


class BlockForeignError(BlockInvalidError):
    """The block does not start with the expected magic bytes."""


class BlockNewerError(Exception):
    """The block was written by a newer version of Trimaran."""

    def __init__(self, written: int, supported: int) -> None:
        super().__init__(
            f"format {written} is newer than format {supported}, the latest that this version can read"
        )


def encode_block(magic: bytes, version: int, body: bytes) -> bytes:
    crc = crc32(body, crc32(_PREFIX.pack(magic, version, len(body), 0)))
    return _PREFIX.pack(magic, version, len(body), crc) + body


def decode_block(magic: bytes, version_supported: int, data: bytes) -> tuple[bytes, int]:
    """Return the body of the block at the start of `data`, and the length of the block in bytes.

    Raises `BlockForeignError`, `BlockNewerError` or `BlockInvalidError`.
    """
    if len(data) < PREFIX_BYTES:
        raise BlockInvalidError("it is truncated")
    written_magic, version, length, crc = _PREFIX.unpack_from(data)
    if written_magic != magic:
        raise BlockForeignError("it is not a Trimaran file")
    if version > version_supported:
        raise BlockNewerError(version, version_supported)
    end = PREFIX_BYTES + length
    if length > BODY_BYTES_MAX or end > len(data):
        raise BlockInvalidError("it is truncated")
    body = data[PREFIX_BYTES:end]
    if crc32(body, crc32(_PREFIX.pack(magic, version, length, 0))) != crc:
        raise BlockInvalidError("its checksum does not match")
    return body, end


def startup_error(what: str, where: str, *, hint: str = RECOVERY_HINT) -> ConsensusStartError:
    """Build a startup error from the problem, the affected file, and the operator's next step."""
    return ConsensusStartError(f"{what} ({where}). {hint}")


def disk_error(error: OSError) -> ConsensusStartError:
    """Build the startup error for a failed or full disk. The data on the disk may still be valid."""
    return startup_error(
        f"The disk failed: {error.strerror or error}",
        str(error.filename or "data folder"),
        hint="Check the disk, its free space and the system log, then restart the node.",
    )


def newer_format_error(what: str, where: str, error: BlockNewerError) -> ConsensusStartError:
    return startup_error(
        f"{what} was written by a newer version of Trimaran: {error}",
        where,
        hint="Run the version that wrote it, or a later one. Nothing was changed.",
    )
