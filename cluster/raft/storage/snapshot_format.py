"""The on-disk format of a snapshot, and a reader that verifies its checksums.

`SnapshotStore` writes each snapshot as one file, `snapshot-<index>-<term>.snap`:

    header   checked block: cluster id, index, term, configuration
    payload  the serialized state machine
    footer   checked block: payload length, digest, one CRC-32 per 64 KiB of payload
    u32      length of the footer

The digest is a SHA-256 of the index, term, configuration and payload. Snapshots with the same digest are
identical, so a follower can resume a transfer from a new leader.

File names are zero-padded, because their readers find the newest snapshot by sorting the names.
"""

from __future__ import annotations

import hashlib
import struct
from zlib import crc32

import msgspec

from cluster.consensus import ConsensusStartError
from cluster.raft.disk import Disk, File
from cluster.raft.storage.checked_block import (
    BODY_BYTES_MAX,
    PREFIX_BYTES,
    RECOVERY_HINT,
    BlockInvalidError,
    BlockNewerError,
    decode_block,
    encode_block,
    newer_format_error,
    startup_error,
)

FORMAT = 1
HEADER_MAGIC = b"TRIMSNAP"
FOOTER_MAGIC = b"TRIMSNPF"
CHECKED_BYTES = 64 * 1024

# The suffixes of unfinished files: a snapshot of this node's state, and one from the leader.
WRITING, RECEIVING = ".tmp", ".part"
_PREFIX, _SUFFIX = "snapshot-", ".snap"
_U32 = struct.Struct("<I")  # Encodes the footer's length and each checksum.


class SnapshotDamagedError(ConsensusStartError, ValueError):
    """The snapshot on disk is corrupt. The node must stop, because it may have lost its state."""


class SnapshotMeta(msgspec.Struct, frozen=True):
    """A snapshot's metadata: its last included index and term, encoded configuration, payload size and digest."""

    index: int
    term: int
    config: bytes
    size_bytes: int
    digest: bytes


class Header(msgspec.Struct, frozen=True, array_like=True):
    cluster_id: str
    index: int
    term: int
    config: bytes

    def encode(self) -> bytes:
        return encode_block(HEADER_MAGIC, FORMAT, msgspec.msgpack.encode(self))


class _Footer(msgspec.Struct, frozen=True, array_like=True):
    size_bytes: int
    digest: bytes
    checksums: bytes  # One u32 per CHECKED_BYTES of payload.


class PayloadChecksums:
    def __init__(self, header: Header) -> None:
        self._digest = hashlib.sha256(msgspec.msgpack.encode((header.index, header.term, header.config)))
        self._checksums = bytearray()  # The CRCs of the complete blocks of `CHECKED_BYTES`.
        self._crc = 0  # The CRC of the incomplete block after them.
        self._size_bytes = 0

    def update(self, data: bytes) -> None:
        self._digest.update(data)
        view = memoryview(data)
        while view:
            part = view[: CHECKED_BYTES - self._size_bytes % CHECKED_BYTES]
            view = view[len(part) :]
            self._crc = crc32(part, self._crc)
            self._size_bytes += len(part)
            if self._size_bytes % CHECKED_BYTES == 0:
                self._checksums += _U32.pack(self._crc)
                self._crc = 0

    def digest(self) -> bytes:
        return self._digest.digest()

    def checksums(self) -> bytes:
        rest = _U32.pack(self._crc) if self._size_bytes % CHECKED_BYTES else b""
        return bytes(self._checksums) + rest

    def encode_footer(self) -> bytes:
        footer = _Footer(self._size_bytes, self.digest(), self.checksums())
        block = encode_block(FOOTER_MAGIC, FORMAT, msgspec.msgpack.encode(footer))
        return block + _U32.pack(len(block))


def snapshot_name(index: int, term: int) -> str:
    return f"{_PREFIX}{index:020d}-{term:020d}{_SUFFIX}"


def temporary_name(index: int, term: int, number: int, suffix: str) -> str:
    return snapshot_name(index, term).removesuffix(_SUFFIX) + f"-{number}{suffix}"


def is_snapshot(name: str) -> bool:
    return name.startswith(_PREFIX) and name.endswith(_SUFFIX)


def is_unfinished(name: str) -> bool:
    return name.startswith(_PREFIX) and name.endswith((WRITING, RECEIVING))


def _block_count(size_bytes: int) -> int:
    """Return the number of checksummed blocks in this many payload bytes, counting an incomplete one."""
    return (size_bytes + CHECKED_BYTES - 1) // CHECKED_BYTES


class SnapshotFileReader:
    def __init__(self, name: str, meta: SnapshotMeta, file: File, start: int, checksums: bytes) -> None:
        self.name = name
        self.meta = meta
        self.file = file
        self._start = start  # The file offset of the payload.
        self._checksums = checksums  # One u32 per `CHECKED_BYTES` of payload.

    def read(self, offset: int, length: int) -> bytes:
        """Return a verified range of the payload, clipped at its end. Raises `SnapshotDamagedError`."""
        size = self.meta.size_bytes
        end = min(offset + length, size)
        if offset >= end:
            return b""
        # Checksums cover whole blocks, so widen the range to block boundaries. The last block may be short.
        first = offset - offset % CHECKED_BYTES
        last = min(_block_count(end) * CHECKED_BYTES, size)
        data = self.file.read_at(self._start + first, last - first)
        view = memoryview(data)
        for at in range(first, last, CHECKED_BYTES):
            (expected,) = _U32.unpack_from(self._checksums, at // CHECKED_BYTES * _U32.size)
            if crc32(view[at - first : at - first + CHECKED_BYTES]) != expected or len(data) != last - first:
                raise SnapshotDamagedError(
                    f"The snapshot is damaged: its checksum does not match ({self.name}, byte {self._start + at}). "
                    f"{RECOVERY_HINT}"
                )
        return data if (first, last) == (offset, end) else data[offset - first : end - first]


def open_snapshot_file(disk: Disk, name: str, cluster_id: str) -> SnapshotFileReader:
    """Open a snapshot and validate its header and footer. The payload is verified later, as it is read.

    Raises `ConsensusStartError` or `OSError`.
    """
    file = disk.open_read(name)
    try:
        size = file.size()
        prefix = file.read_at(0, PREFIX_BYTES + BODY_BYTES_MAX)
        body, start = decode_block(HEADER_MAGIC, FORMAT, prefix)
        header = msgspec.msgpack.decode(body, type=Header)
        if size < start + _U32.size:
            raise BlockInvalidError("it is truncated")
        (length,) = _U32.unpack(file.read_at(size - _U32.size, _U32.size))
        if not 0 < length <= size - _U32.size - start:
            raise BlockInvalidError("its footer length is invalid")
        footer_at = size - _U32.size - length
        block = file.read_at(footer_at, length)
        body, end = decode_block(FOOTER_MAGIC, FORMAT, block)
        footer = msgspec.msgpack.decode(body, type=_Footer)
        if (
            footer.size_bytes != footer_at - start
            or end != length
            or len(footer.checksums) != _block_count(footer.size_bytes) * _U32.size
        ):
            raise BlockInvalidError("its length does not match")
    except BlockNewerError as error:
        file.close()
        raise newer_format_error("The snapshot", name, error) from error
    except (BlockInvalidError, msgspec.DecodeError) as error:
        file.close()
        raise SnapshotDamagedError(f"The snapshot is damaged: {error} ({name}). {RECOVERY_HINT}") from error
    except OSError:
        file.close()
        raise
    if header.cluster_id != cluster_id:
        file.close()
        raise startup_error(
            f"The snapshot belongs to cluster {header.cluster_id!r}, and this node to cluster {cluster_id!r}",
            name,
            hint="Start each node with its own data folder. Nothing was changed.",
        )
    if name != snapshot_name(header.index, header.term):
        file.close()
        raise SnapshotDamagedError(
            f"The snapshot is damaged: its header does not match its file name ({name}). {RECOVERY_HINT}"
        )
    meta = SnapshotMeta(header.index, header.term, header.config, footer.size_bytes, footer.digest)
    return SnapshotFileReader(name, meta, file, start, footer.checksums)
