"""The bytes of a journal: segments, their records, and the head file. No I/O.

`journal_writer.py` encodes with this module, and `journal_recovery.py` decodes.

A journal is a row of segments, `journal-000000000001.log` and on, and `journal.head`, which names the last segment. A
segment is a header (a checked block, see `checked_block.py`) and records:

    u32 CRC-32 | u32 length of what follows the kind | u8 kind | ...

    ENTRY   u64 index, u64 term, command      the log's next entry
    TERM    u64 term, u8 voted, name          the node's term and vote from here on
    CUT     u64 index                         the entries from `index` on left the log; 0: all of them
    RESET   u64 index, u64 term               the log is this one entry, with an empty command
    MARK    8 bytes salt, u64 position, u64 commit hint

The checksum of each record seeds the checksum of the next, across segments too. So a record that is lost, doubled or
in the wrong place is noticed like a damaged one. Records are counted from 1 over the life of the journal; a record's
number is its *position*.

A mark begins every batch, and a batch is written only after the previous one was synced. So a mark with position `n`
proves that all records before `n` were on the disk: if one of them is invalid, it is damaged, not the tail of a torn
write. Marks can be found in damaged data by their salt, eight random bytes from the segment's header, which no command
can contain except by chance. The checksum of a mark is seeded with 0.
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
ENTRY_REST = struct.Struct("<IBQQ")  # all of an entry but checksum and command
_ENTRY_HEAD = struct.Struct("<IIBQQ")  # all of an entry but the command
ENTRY_PAYLOAD = struct.Struct("<QQ")
_TERM_PAYLOAD = struct.Struct("<QB")
_CUT_PAYLOAD = struct.Struct("<Q")
_MARK_PAYLOAD = struct.Struct("<8sQQ")


class Identity(msgspec.Struct, frozen=True):
    """The node that a journal belongs to."""

    node_id: str
    cluster_id: str


class SegmentHeader(msgspec.Struct, frozen=True, array_like=True):
    number: int
    node_id: str
    cluster_id: str
    salt: bytes
    position: int  # of the last record before this segment
    chain: int  # the checksum that seeds the segment's first record
    next_index: int  # of the first entry this segment may hold; 0: any
    term: int
    voted_for: str | None
    commit_hint: int


class Head(msgspec.Struct, frozen=True, array_like=True):
    node_id: str
    cluster_id: str
    last_segment: int


@dataclass(slots=True)
class IndexRange:
    """The indexes of consecutive entries, first and last included. Both are 0 when there are no entries."""

    first: int = 0
    last: int = 0

    def extend(self, first: int, last: int) -> None:
        """Append the entries from `first` to `last`; nothing when `first` is 0."""
        if first:
            self.first = self.first or first
            self.last = last

    def cut(self, index: int) -> None:
        """Remove the entries from `index` on."""
        if self.last >= index:
            self.last = index - 1
            if self.last < self.first:
                self.first = self.last = 0


@dataclass(slots=True)
class Segment:
    """One segment of an open journal, and the entries of the present log that are stored in it."""

    number: int
    size_bytes: int
    entries: IndexRange = field(default_factory=IndexRange)


def segment_name(number: int) -> str:
    return f"{_SEGMENT_PREFIX}{number:0{_SEGMENT_DIGITS}d}{_SEGMENT_SUFFIX}"


def segment_number(name: str) -> int | None:
    """Return the number in a segment's name; None for any other file."""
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
        raise BlockInvalidError("something follows its end")
    try:
        return msgspec.msgpack.decode(body, type=Head)
    except msgspec.DecodeError as error:
        raise BlockInvalidError(str(error)) from error


def _record(kind: int, payload: bytes, seed: int) -> tuple[bytes, int]:
    rest = LENGTH_KIND.pack(len(payload), kind) + payload
    crc = crc32(rest, seed)
    return CRC.pack(crc) + rest, crc


def encode_term(term: int, voted_for: str | None, seed: int) -> tuple[bytes, int]:
    name = (voted_for or "").encode()
    return _record(TERM, _TERM_PAYLOAD.pack(term, voted_for is not None) + name, seed)


def encode_cut(index: int, seed: int) -> tuple[bytes, int]:
    return _record(CUT, _CUT_PAYLOAD.pack(index), seed)


def encode_reset(index: int, term: int, seed: int) -> tuple[bytes, int]:
    return _record(RESET, ENTRY_PAYLOAD.pack(index, term), seed)


def encode_mark(salt: bytes, position: int, commit_hint: int) -> bytes:
    """`position`: of the batch's first record."""
    record, _ = _record(MARK, _MARK_PAYLOAD.pack(salt, position, commit_hint), 0)
    return record


def highest_mark(data: bytes, start: int, salt: bytes) -> int:
    """Return the highest position in any complete mark from offset `start` on; 0 when there is no mark."""
    highest = 0
    at = data.find(salt, start)
    while at >= 0:
        begin = at - FRAME.size
        end = begin + FRAME.size + _MARK_PAYLOAD.size
        if begin >= start and end <= len(data):
            crc, length, kind = FRAME.unpack_from(data, begin)
            if kind == MARK and length == _MARK_PAYLOAD.size and crc32(data[begin + CRC.size : end]) == crc:
                _, position, _ = _MARK_PAYLOAD.unpack_from(data, at)
                highest = max(highest, position)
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
    position: int = 0
    checksum: int = 0  # of the last record; seeds the next one
    next_index: int = 0  # 0: any

    def read(self, data: bytes, start: int, salt: bytes, segments: list[Segment]) -> None:
        """Replay the last of `segments`. Its bytes are `data`, and its records begin at `start`.

        Raises `RecordInvalidError` at the first invalid record, after replaying everything before it.
        """
        offset, end = start, len(data)
        while offset < end:
            offset = self._read_entries(data, offset, segments[-1])
            if offset < end:
                offset = self._read_other(data, offset, salt, segments)

    def _read_entries(self, data: bytes, offset: int, segment: Segment) -> int:
        """Replay consecutive entries. Return the offset of the first record that is no valid entry."""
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
            self.position += len(log) - count
            self.checksum, self.next_index = checksum, next_index
        return at

    def _read_other(self, data: bytes, offset: int, salt: bytes, segments: list[Segment]) -> int:
        """Replay one record that is no valid entry. Return the offset of the next record."""
        payload = offset + FRAME.size
        if payload > len(data):
            raise RecordInvalidError(offset, "the record is cut short")
        crc, length, kind = FRAME.unpack_from(data, offset)
        following: int = payload + length
        if following > len(data):
            raise RecordInvalidError(offset, "the record is cut short")
        if crc32(data[offset + CRC.size : following], 0 if kind == MARK else self.checksum) != crc:
            raise RecordInvalidError(offset, "the checksum of the record does not match")
        if kind == MARK and length == _MARK_PAYLOAD.size:
            record_salt, position, commit_hint = _MARK_PAYLOAD.unpack_from(data, payload)
            if record_salt != salt or position != self.position + 1:
                raise RecordInvalidError(offset, "the record belongs to another place")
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
            raise RecordInvalidError(offset, "an entry does not belong here")
        else:
            raise RecordInvalidError(offset, f"there is no record of kind {kind} and length {length}")
        self.checksum = crc
        self.position += 1
        return following

    def _cut(self, index: int, segments: list[Segment]) -> None:
        for segment in segments:
            segment.entries.cut(index)
        if index == 0 or not self.log or index <= index_of(self.log[0]):
            self.log.clear()
        else:
            del self.log[index - index_of(self.log[0]) :]
        self.next_index = index
