"""The on-disk format of the journal, a segmented write-ahead log. This module does no I/O.

A journal consists of numbered segments, starting with `journal-000000000001.log`, and of `journal.head`,
which names the last segment. A segment is a header, stored as a checked block, followed by records:

    u32 CRC-32 | u32 payload length | u8 kind | payload

    ENTRY   u64 index, u64 term, command      appends a log entry
    TERM    u64 term, u8 voted, node id       sets the current term and vote
    CUT     u64 index                         truncates the log from `index` onwards; 0 clears it
    RESET   u64 index, u64 term               replaces the log with this entry, with an empty command
    MARK    8 bytes salt, u64 LSN, u64 commit hint

Checksums are chained, also across segments: each record's CRC seeds the next. A missing, duplicated or
reordered record is therefore detected like a corrupt one. Records other than marks are numbered from 1 over
the life of the journal, and a record's number is its *log sequence number* (LSN).

Marks distinguish corruption from a torn write. Every batch starts with a mark, and is written only after the
previous batch was synced. A mark with LSN `n` thus proves that all records before `n` were durable, so
an invalid record before it is corruption. Marks can be found in corrupt data by their salt: eight random
bytes from the segment header, which a command can contain only by chance. A mark is outside the checksum
chain, and its CRC is seeded with 0.

The commit hint is a lower bound on the commit index, up to which a restarted node may apply entries at once.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from zlib import crc32

import msgspec

from cluster.raft.messages import Entry, index_of
from cluster.raft.storage.checked_block import BlockInvalidError, decode_block, encode_block

FORMAT = 2
SEGMENT_MAGIC = b"TRIMJRNL"
HEAD_MAGIC = b"TRIMHEAD"
HEAD_NAME = "journal.head"
HEAD_TEMPORARY = "journal.head.tmp"
_SEGMENT_PREFIX, _SEGMENT_SUFFIX = "journal-", ".log"
_SEGMENT_DIGITS = 12

SALT_BYTES = 8
COMMAND_BYTES_MAX = 64 * 1024 * 1024

ENTRY, TERM, CUT, RESET, MARK = 1, 2, 3, 4, 5

CRC = struct.Struct("<I")
FRAME = struct.Struct("<IIB")
LENGTH_KIND = struct.Struct("<IB")
ENTRY_REST = struct.Struct("<IBQQ")  # An entry record without its checksum and command.
_ENTRY_HEAD = struct.Struct("<IIBQQ")  # An entry record without its command.
ENTRY_PAYLOAD = struct.Struct("<QQ")
_TERM_PAYLOAD = struct.Struct("<QB")
_CUT_PAYLOAD = struct.Struct("<Q")
_MARK_PAYLOAD = struct.Struct("<8sQQ")


class Identity(msgspec.Struct, frozen=True):
    node_id: str
    cluster_id: str


class SegmentHeader(msgspec.Struct, frozen=True, array_like=True):
    """The journal's state at the start of a segment, so that recovery does not need the earlier segments."""

    number: int
    node_id: str
    cluster_id: str
    salt: bytes
    lsn: int  # The LSN of the last record before this segment.
    chain: int  # The checksum that seeds this segment's first record.
    next_index: int  # The index that the next entry must have; 0 if any is allowed.
    term: int
    voted_for: str | None
    commit_hint: int


class Head(msgspec.Struct, frozen=True, array_like=True):
    """The contents of the head file, which lets recovery detect that the newest segments are missing."""

    node_id: str
    cluster_id: str
    last_segment: int


@dataclass(slots=True)
class IndexRange:
    """An inclusive range of log indexes. Both bounds are 0 if the range is empty."""

    first: int = 0
    last: int = 0

    def extend(self, first: int, last: int) -> None:
        """Append the indexes from `first` to `last`. Does nothing if `first` is 0."""
        if first:
            self.first = self.first or first
            self.last = last

    def truncate(self, index: int) -> None:
        """Remove the indexes from `index` onwards."""
        if self.last >= index:
            self.last = index - 1
            if self.last < self.first:
                self.first = self.last = 0


@dataclass(slots=True)
class Segment:
    """One segment of an open journal, and the range of current log entries that it stores."""

    number: int
    size_bytes: int
    entries: IndexRange = field(default_factory=IndexRange)


def segment_name(number: int) -> str:
    return f"{_SEGMENT_PREFIX}{number:0{_SEGMENT_DIGITS}d}{_SEGMENT_SUFFIX}"


def segment_number(name: str) -> int | None:
    """Return the number in a segment's file name, or None for any other file."""
    digits = name.removeprefix(_SEGMENT_PREFIX).removesuffix(_SEGMENT_SUFFIX)
    if len(digits) == _SEGMENT_DIGITS and digits.isdecimal() and name == segment_name(int(digits)):
        return int(digits)
    return None


def encode_header(header: SegmentHeader) -> bytes:
    return encode_block(SEGMENT_MAGIC, FORMAT, msgspec.msgpack.encode(header))


def decode_header(data: bytes) -> tuple[SegmentHeader, int]:
    """Return the header, and the offset of the first record. Raises `BlockInvalidError` or `BlockNewerError`."""
    body, end = decode_block(SEGMENT_MAGIC, FORMAT, data)
    try:
        header = msgspec.msgpack.decode(body, type=SegmentHeader)
    except msgspec.DecodeError as error:
        raise BlockInvalidError(str(error)) from error
    return header, end


def encode_head(head: Head) -> bytes:
    return encode_block(HEAD_MAGIC, FORMAT, msgspec.msgpack.encode(head))


def decode_head(data: bytes) -> Head:
    body, end = decode_block(HEAD_MAGIC, FORMAT, data)
    if end != len(data):
        raise BlockInvalidError("it has trailing data")
    try:
        return msgspec.msgpack.decode(body, type=Head)
    except msgspec.DecodeError as error:
        raise BlockInvalidError(str(error)) from error


def _record(kind: int, payload: bytes, seed: int) -> tuple[bytes, int]:
    """Return an encoded record and its checksum. `seed` is the checksum of the previous record."""
    rest = LENGTH_KIND.pack(len(payload), kind) + payload
    crc = crc32(rest, seed)
    return CRC.pack(crc) + rest, crc


def encode_term(term: int, voted_for: str | None, seed: int) -> tuple[bytes, int]:
    name = (voted_for or "").encode()
    return _record(TERM, _TERM_PAYLOAD.pack(term, voted_for is not None) + name, seed)


def encode_truncate(index: int, seed: int) -> tuple[bytes, int]:
    return _record(CUT, _CUT_PAYLOAD.pack(index), seed)


def encode_reset(index: int, term: int, seed: int) -> tuple[bytes, int]:
    return _record(RESET, ENTRY_PAYLOAD.pack(index, term), seed)


def encode_mark(salt: bytes, lsn: int, commit_hint: int) -> bytes:
    """Encode the mark that starts a batch. `lsn` is the LSN of the batch's first record."""
    record, _ = _record(MARK, _MARK_PAYLOAD.pack(salt, lsn, commit_hint), 0)
    return record


def highest_mark(data: bytes, start: int, salt: bytes) -> int:
    """Return the highest LSN in any valid mark at or after the byte offset `start`; 0 if there is none."""
    highest = 0
    at = data.find(salt, start)
    while at >= 0:
        begin = at - FRAME.size
        end = begin + FRAME.size + _MARK_PAYLOAD.size
        if begin >= start and end <= len(data):
            crc, length, kind = FRAME.unpack_from(data, begin)
            if kind == MARK and length == _MARK_PAYLOAD.size and crc32(data[begin + CRC.size : end]) == crc:
                _, lsn, _ = _MARK_PAYLOAD.unpack_from(data, at)
                highest = max(highest, lsn)
        at = data.find(salt, at + 1)
    return highest


class RecordInvalidError(Exception):
    """There is no valid record at `offset`."""

    def __init__(self, offset: int, reason: str) -> None:
        super().__init__(reason)
        self.offset = offset
        self.reason = reason


@dataclass(slots=True)
class Replay:
    """The state of a journal after reading its records in order, segment by segment."""

    log: list[Entry]
    term: int = 0
    voted_for: str | None = None
    commit_hint: int = 0
    lsn: int = 0
    checksum: int = 0  # The last record's checksum, which seeds the next.
    next_index: int = 0  # The index that the next entry must have; 0 if any is allowed.

    def read(self, data: bytes, start: int, salt: bytes, segments: list[Segment]) -> None:
        """Replay the last of `segments`, whose contents are `data` and whose records start at the offset `start`.

        Raises `RecordInvalidError` at the first invalid record, after replaying everything before it.
        """
        offset, end = start, len(data)
        while offset < end:
            offset = self._read_entries(data, offset, segments[-1])
            if offset < end:
                offset = self._read_other(data, offset, salt, segments)

    def _read_entries(self, data: bytes, offset: int, segment: Segment) -> int:
        """Replay consecutive entry records, and return the offset of the first record that is not a valid entry.

        This is the hot loop of recovery, so sizes are inlined: a frame has 9 bytes (4 of them the CRC), the
        index and term have 16, and the command starts 21 bytes after the CRC.
        """
        end, log, checksum, current = len(data), self.log, self.checksum, self.term
        at: int = offset
        append, unpack, head_bytes = log.append, _ENTRY_HEAD.unpack_from, _ENTRY_HEAD.size
        count, next_index = len(log), self.next_index
        while end - at >= head_bytes:
            crc, length, kind, index, term = unpack(data, at)
            following = at + 9 + length
            if kind != ENTRY or length < 16 or following > end:
                break
            body = data[at + 4 : following]
            if crc32(body, checksum) != crc or next_index not in (index, 0) or term > current:
                break
            append((body[21:], index, term))
            checksum, next_index, at = crc, index + 1, following
        if len(log) > count:
            segment.entries.extend(index_of(log[count]), index_of(log[-1]))
            self.lsn += len(log) - count
            self.checksum, self.next_index = checksum, next_index
        return at

    def _read_other(self, data: bytes, offset: int, salt: bytes, segments: list[Segment]) -> int:
        """Replay one record that `_read_entries` did not accept, and return the offset of the next record."""
        payload = offset + FRAME.size
        if payload > len(data):
            raise RecordInvalidError(offset, "the record is truncated")
        crc, length, kind = FRAME.unpack_from(data, offset)
        following: int = payload + length
        if following > len(data):
            raise RecordInvalidError(offset, "the record is truncated")
        if crc32(data[offset + CRC.size : following], 0 if kind == MARK else self.checksum) != crc:
            raise RecordInvalidError(offset, "the checksum of the record does not match")
        if kind == MARK and length == _MARK_PAYLOAD.size:
            record_salt, lsn, commit_hint = _MARK_PAYLOAD.unpack_from(data, payload)
            if record_salt != salt or lsn != self.lsn + 1:
                raise RecordInvalidError(offset, "a mark has the wrong salt or LSN")
            self.commit_hint = max(self.commit_hint, commit_hint)
            return following
        if kind == TERM and length >= _TERM_PAYLOAD.size:
            term, voted = _TERM_PAYLOAD.unpack_from(data, payload)
            if term < self.term:
                raise RecordInvalidError(offset, f"term {term} follows term {self.term}")
            name = data[payload + _TERM_PAYLOAD.size : following].decode(errors="replace")
            self.term, self.voted_for = term, name if voted else None
        elif kind == CUT and length == _CUT_PAYLOAD.size:
            (index,) = _CUT_PAYLOAD.unpack_from(data, payload)
            self._cut(index, segments)
        elif kind == RESET and length == ENTRY_PAYLOAD.size:
            index, term = ENTRY_PAYLOAD.unpack_from(data, payload)
            self._cut(0, segments)
            self.log.append((b"", index, term))
            segments[-1].entries.extend(index, index)
            self.next_index = index + 1
        elif kind == ENTRY:
            raise RecordInvalidError(offset, "an entry has an unexpected index or term")
        else:
            raise RecordInvalidError(offset, f"there is no record of kind {kind} and length {length}")
        self.checksum = crc
        self.lsn += 1
        return following

    def _cut(self, index: int, segments: list[Segment]) -> None:
        for segment in segments:
            segment.entries.truncate(index)
        if index == 0 or not self.log or index <= index_of(self.log[0]):
            self.log.clear()
        else:
            del self.log[index - index_of(self.log[0]) :]
        self.next_index = index
