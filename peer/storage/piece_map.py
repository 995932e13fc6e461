"""The piece map of an unfinished download: a small file that records which pieces are written, and which are also
synced.

`part_store.py` makes it, and updates it after each piece. The format of the file:

    magic 8 | file system 36 | pieces u32 | files u32 | CRC-32 of all that and of the root's inode u32
    | inode u64 of the root and of each part file (0: not made yet) | written bitmap | synced bitmap

The *root* is the part itself: the file or folder of the download. *file system* is the id of the disk that it is on
(`file_system_of`), so that a disk that is not connected is not taken for a deleted download.

A piece's bit in *synced* is set when its bytes are safe on the disk. A piece that is only *written* may be lost: in a
power failure, but also when a disk is pulled out or fills up. So after every restart `part_store.py` hashes the pieces
that are written and not synced, and when a sync fails they count as missing.

The file is changed in place, and a kill or power failure cannot damage it: setting a bit writes one byte, and no inode
crosses a disk sector. The header and the root's inode never change. The first piece is the most significant bit, as in
the protocol between peers.
"""

from __future__ import annotations

import os
import struct
import threading
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from cluster.api.durable_files import sync_data, write_durably
from peer.bitfield import PieceSet, from_wire

_MAGIC = b"TRIMAP2\n"
_EARLIER_MAGIC = b"TRIMAP1\n"  # its CRC-32 covers all inodes, which were known from the start
_HEADER = struct.Struct(">8s36sIII")


class PieceMapDamagedError(Exception):
    """The file is missing or is no complete piece map. All pieces of the download count as missing."""


def file_system_of(folder: Path) -> str:
    """Return an id of the file system that contains a folder. Raises OSError."""
    return f"{os.statvfs(folder).f_fsid}"[:36]


class PieceMap:
    """An open piece map. Its methods may be called from any thread."""

    def __init__(
        self,
        path: Path,
        inodes: Sequence[int],
        written: bytearray,
        synced: bytearray,
        pieces: int,
        file_system: str,
    ) -> None:
        self.path = path
        self.inodes = list(inodes)
        self.pieces = pieces
        self.file_system = file_system
        self._written = written
        self._synced = synced
        self._mutex = threading.Lock()
        self._written_at = _HEADER.size + 8 * len(self.inodes)
        self._descriptor = -1

    @classmethod
    def create(
        cls, path: Path, pieces: int, inodes: Sequence[int], synced: bytes = b"", *, file_system: str = ""
    ) -> PieceMap:
        """Make a new map. The pieces in the bitmap `synced` count as written and synced."""
        bitmap = bytearray(synced) if synced else bytearray((pieces + 7) // 8)
        piece_map = cls(path, inodes, bitmap, bytearray(bitmap), pieces, file_system)
        write_durably(path, piece_map._encode(), mode=0o600)
        piece_map._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        return piece_map

    @classmethod
    def load(cls, path: Path) -> PieceMap:
        """Open the map of an earlier run. Raises PieceMapDamagedError, and OSError if it cannot be read now."""
        try:
            data = path.read_bytes()
            magic, file_system, pieces, files, crc = _HEADER.unpack_from(data)
        except (FileNotFoundError, struct.error) as error:
            raise PieceMapDamagedError(f"{path}: {error}") from error
        bitmap_bytes = (pieces + 7) // 8
        inodes_end = _HEADER.size + 8 * (files + 1)
        crc_end = {_MAGIC: _HEADER.size + 8, _EARLIER_MAGIC: inodes_end}.get(magic, 0)
        if not crc_end or len(data) != inodes_end + 2 * bitmap_bytes or crc != _crc(data[:crc_end]):
            raise PieceMapDamagedError(f"{path} is not a complete piece map")
        inodes = struct.unpack_from(f">{files + 1}Q", data, _HEADER.size)
        written = bytearray(data[inodes_end : inodes_end + bitmap_bytes])
        synced = bytearray(data[inodes_end + bitmap_bytes :])
        if magic != _MAGIC:
            return cls.create(path, pieces, inodes, bytes(synced))
        for at, byte in enumerate(written):  # a power failure may have kept only one of the two bits
            synced[at] &= byte
        on = file_system.rstrip(b"\0").decode("ascii", "replace")
        piece_map = cls(path, inodes, written, synced, pieces, on)
        piece_map._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        return piece_map

    @property
    def mask(self) -> PieceSet:
        """The pieces that are written."""
        return from_wire(bytes(self._written), self.pieces)

    @property
    def unsynced(self) -> PieceSet:
        """The pieces that are written, but may not be safe on the disk."""
        return self.mask & ~from_wire(bytes(self._synced), self.pieces)

    def has(self, index: int) -> bool:
        return bool(self._written[index >> 3] & 0x80 >> (index & 7))

    def set_inodes(self, inodes: Mapping[int, int]) -> None:
        """Record the inodes of new files, by their position in `inodes` (0 is the root). Call this before `add` for
        their pieces."""
        if not inodes:
            return
        first, last = min(inodes), max(inodes)
        with self._mutex:
            for position, inode in inodes.items():
                self.inodes[position] = inode
            encoded = struct.pack(f">{last - first + 1}Q", *self.inodes[first : last + 1])
            os.pwrite(self._descriptor, encoded, _HEADER.size + 8 * first)

    def add(self, index: int) -> None:
        """Mark a piece as written: the kernel has all its bytes."""
        with self._mutex:
            if self.has(index):
                return
            byte = index >> 3
            self._written[byte] |= 0x80 >> (index & 7)
            os.pwrite(self._descriptor, self._written[byte : byte + 1], self._written_at + byte)

    def remove(self, indices: Iterable[int]) -> None:
        """Mark pieces as missing. Wait until that is on the disk: new bytes of a piece must not meet its old bit."""
        with self._mutex:
            for index in indices:
                byte, kept_bits = index >> 3, 0xFF ^ 0x80 >> (index & 7)
                self._written[byte] &= kept_bits
                self._synced[byte] &= kept_bits
            self._save_bitmaps()

    def sync(self, sync_part: Callable[[], None]) -> None:
        """Call `sync_part`, which syncs the part. Then mark the pieces as synced that were written before the call.

        Raises OSError if that fails. Then all pieces that are not synced count as missing, because the kernel may have
        dropped their bytes, and does not report that a second time.
        """
        with self._mutex:
            written_before = bytes(self._written)
        try:
            sync_part()
        except OSError:
            with self._mutex:
                self._written[:] = self._synced
                self._save_bitmaps()
            raise
        with self._mutex:
            for at, byte in enumerate(written_before):
                self._synced[at] |= byte & self._written[at]  # without the pieces removed meanwhile
            self._save_bitmaps()

    def _save_bitmaps(self) -> None:
        os.pwrite(self._descriptor, self._written + self._synced, self._written_at)
        sync_data(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def delete(self) -> None:
        """Close the map and delete its file."""
        self.close()
        self.path.unlink(missing_ok=True)

    def _encode(self) -> bytes:
        files = len(self.inodes) - 1
        on = self.file_system.encode("ascii")
        inodes = struct.pack(f">{files + 1}Q", *self.inodes)
        crc = _crc(_HEADER.pack(_MAGIC, on, self.pieces, files, 0) + inodes[:8])
        header = _HEADER.pack(_MAGIC, on, self.pieces, files, crc)
        return header + inodes + bytes(self._written) + bytes(self._synced)


def _crc(header: bytes) -> int:
    """Return the CRC-32 of a header and the inodes after it, without the header's last field, which holds the CRC."""
    return zlib.crc32(header[_HEADER.size :], zlib.crc32(header[: _HEADER.size - 4]))


def pieces_on_disk(map_file: Path, pieces: int) -> PieceSet:
    """Return the pieces of a download whose map is not open; no pieces if the map cannot be read. Blocks."""
    try:
        piece_map = PieceMap.load(map_file)
    except (OSError, PieceMapDamagedError):
        return 0
    mask = piece_map.mask if piece_map.pieces == pieces else 0
    piece_map.close()
    return mask
