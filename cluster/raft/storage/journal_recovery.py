"""Creation and crash recovery of the journal's files.

Recovery discards two things that cannot contain acknowledged data: a torn write in the last batch, and a
segment whose creation was interrupted. It raises `ConsensusStartError` for any other corruption, a missing
segment, another node's journal, or an unknown or newer format.
"""

from __future__ import annotations

import itertools
from contextlib import closing
from dataclasses import dataclass

from cluster.raft.disk import Disk, File
from cluster.raft.storage.checked_block import (
    BlockForeignError,
    BlockInvalidError,
    BlockNewerError,
    disk_error,
    newer_format_error,
    startup_error,
)
from cluster.raft.storage.journal_format import (
    HEAD_NAME,
    HEAD_TEMPORARY,
    Head,
    Identity,
    RecordInvalidError,
    Replay,
    Segment,
    SegmentHeader,
    decode_head,
    decode_header,
    encode_head,
    encode_header,
    highest_mark,
    segment_name,
    segment_number,
)


@dataclass(slots=True)
class RecoveredJournal:
    replay: Replay
    segments: list[Segment]
    salt: bytes
    file: File  # The last segment, open for appending.
    dropped_bytes: int = 0  # The length of the torn tail that was truncated.


def contains_journal(names: list[str]) -> bool:
    """Whether a folder with these file names contains a journal that a node has used."""
    # Segment 1 without a head file is left by an interrupted `create`, and holds no data.
    return any(name == HEAD_NAME or (segment_number(name) or 0) > 1 for name in names)


def write_head(disk: Disk, identity: Identity, last_segment: int) -> None:
    """Atomically replace the head file. Blocks until the change is durable."""
    with closing(disk.open_append(HEAD_TEMPORARY)) as file:
        file.truncate(0)
        file.append(encode_head(Head(identity.node_id, identity.cluster_id, last_segment)))
        file.sync()
    disk.rename(HEAD_TEMPORARY, HEAD_NAME)
    disk.sync_folder()


def create_segment(disk: Disk, header: SegmentHeader, batch: bytes | bytearray) -> File:
    """Write a new segment that starts with `batch`, and point the head file at it. Blocks until both are durable.

    Safe to retry after a `DiskFullError`.
    """
    file = disk.open_append(segment_name(header.number))
    try:
        if file.size():
            file.truncate(0)
        file.append(encode_header(header) + batch)
        file.sync()
        disk.sync_folder()
        write_head(disk, Identity(header.node_id, header.cluster_id), header.number)
    except OSError:
        file.close()
        raise
    return file


def create(disk: Disk, identity: Identity, salt: bytes) -> RecoveredJournal:
    """Create an empty journal. Raises `ConsensusStartError` if the folder already contains one."""
    names = disk.list()
    if contains_journal(names):
        raise startup_error(
            "This folder already contains a journal",
            HEAD_NAME,
            hint="Start the node with this journal, or choose another folder.",
        )
    replay = Replay([])
    header = SegmentHeader(
        number=1,
        node_id=identity.node_id,
        cluster_id=identity.cluster_id,
        salt=salt,
        lsn=0,
        chain=0,
        next_index=0,
        term=0,
        voted_for=None,
        commit_hint=0,
    )
    try:
        file = create_segment(disk, header, b"")
    except OSError as error:
        raise disk_error(error) from error
    return RecoveredJournal(replay, [Segment(1, file.size())], salt, file)


def recover(disk: Disk, identity: Identity, replay: Replay | None = None) -> RecoveredJournal:
    """Replay the journal and sync it, so that everything returned is durable and not just in the page cache.

    Raises `ConsensusStartError`. A `replay` passed by the caller then holds everything before the corruption.
    """
    try:
        return _recover(disk, identity, replay or Replay([]))
    except OSError as error:
        raise disk_error(error) from error


def _recover(disk: Disk, identity: Identity, replay: Replay) -> RecoveredJournal:
    """Check that no file is missing, replay the segments in order, and then repair the tail."""
    names = disk.list()
    numbers = sorted(number for name in names if (number := segment_number(name)) is not None)
    head = _read_head(disk, names, numbers)
    _check_identity(HEAD_NAME, head.node_id, head.cluster_id, identity)
    _check_numbers(numbers, head.last_segment)
    # A crash during a rollover can leave an incomplete segment that the head file does not name yet.
    if numbers[-1] > head.last_segment and not _has_header(disk, numbers[-1]):
        disk.remove(segment_name(numbers.pop()))
        disk.sync_folder()

    segments, dropped = list[Segment](), 0
    salt = b""
    for number in numbers:
        data = _read_all(disk, segment_name(number))
        header, start = _read_header(data, number, identity)
        salt = header.salt
        if not segments:
            # Compaction may have deleted earlier segments, so start from the state in this header.
            replay.lsn = header.lsn
            replay.checksum = header.chain
            replay.next_index = header.next_index
        elif (header.lsn, header.chain) != (replay.lsn, replay.checksum):
            raise startup_error(
                "The journal is damaged: a segment does not follow from the previous one",
                segment_name(number),
            )
        replay.term, replay.voted_for = header.term, header.voted_for
        replay.commit_hint = max(replay.commit_hint, header.commit_hint)
        segments.append(Segment(number, len(data)))
        try:
            replay.read(data, start, salt, segments)
        except RecordInvalidError as error:
            # The invalid record was once durable if a later batch follows it, in another segment or in this
            # one. A mark at the record's own LSN starts its own batch, and proves nothing.
            invalid_lsn = replay.lsn + 1
            last_batch_lsn = highest_mark(data, error.offset + 1, salt)  # 0 if no mark follows.
            if number != numbers[-1] or last_batch_lsn > invalid_lsn:
                raise startup_error(
                    f"The journal is damaged: {error.reason}, and newer records follow it",
                    f"{segment_name(number)}, byte {error.offset} of {len(data)}",
                ) from error
            # A torn write in the last batch, which was never acknowledged.
            dropped = len(data) - error.offset
            segments[-1].size_bytes = error.offset
    last_index = max(replay.next_index - 1, 0)
    replay.commit_hint = min(replay.commit_hint, last_index)  # The hint must not point past the log.

    file = disk.open_append(segment_name(numbers[-1]))
    if dropped:
        file.truncate(segments[-1].size_bytes)
    file.sync()
    disk.sync_folder()
    if head.last_segment != numbers[-1]:  # Complete an interrupted rollover.
        write_head(disk, identity, numbers[-1])
    return RecoveredJournal(replay, segments, salt, file, dropped)


def _read_all(disk: Disk, name: str) -> bytes:
    with closing(disk.open_read(name)) as file:
        return file.read_at(0, file.size())


def _read_head(disk: Disk, names: list[str], numbers: list[int]) -> Head:
    if HEAD_NAME not in names:
        if numbers:
            raise startup_error(f"The journal is incomplete: {HEAD_NAME} is missing", HEAD_NAME)
        raise startup_error(
            "There is no journal in the data folder, but this node has already taken part in its cluster",
            HEAD_NAME,
        )
    try:
        return decode_head(_read_all(disk, HEAD_NAME))
    except BlockNewerError as error:
        raise newer_format_error("The journal", HEAD_NAME, error) from error
    except BlockInvalidError as error:
        raise startup_error(f"The journal's head is damaged: {error}", HEAD_NAME) from error


def _check_identity(name: str, node_id: str, cluster_id: str, identity: Identity) -> None:
    if (node_id, cluster_id) != (identity.node_id, identity.cluster_id):
        raise startup_error(
            f"The journal belongs to node {node_id!r} of cluster {cluster_id!r}, "
            f"and this is node {identity.node_id!r} of cluster {identity.cluster_id!r}",
            name,
            hint="Start each node with its own data folder. Nothing was changed.",
        )


def _check_numbers(numbers: list[int], last: int) -> None:
    """Check that the sorted segment numbers are consecutive, and end at the head file's `last` segment.

    One more segment is allowed, because a rollover creates the segment before it updates the head file.
    """
    if not numbers:
        raise startup_error("The journal is incomplete: all of its segments are missing", segment_name(last))
    for number, following in itertools.pairwise(numbers):
        if following != number + 1:
            raise startup_error("The journal is incomplete: a segment is missing", segment_name(number + 1))
    if numbers[-1] < last:
        raise startup_error("The journal is incomplete: a segment is missing", segment_name(numbers[-1] + 1))
    if numbers[-1] > last + 1:
        raise startup_error("The journal is incomplete: its head is older than its segments", HEAD_NAME)


def _has_header(disk: Disk, number: int) -> bool:
    """Return whether a segment has a complete header. Used for a segment that the head file does not name yet."""
    try:
        decode_header(_read_all(disk, segment_name(number)))
    except BlockNewerError as error:
        raise newer_format_error("The journal", segment_name(number), error) from error
    except BlockInvalidError:
        return False
    return True


def _read_header(data: bytes, number: int, identity: Identity) -> tuple[SegmentHeader, int]:
    name = segment_name(number)
    try:
        header, start = decode_header(data)
    except BlockNewerError as error:
        raise newer_format_error("The journal", name, error) from error
    except BlockForeignError as error:
        raise startup_error(f"A journal segment has an unknown format: {error}", name) from error
    except BlockInvalidError as error:
        raise startup_error(
            f"The journal is damaged: a segment's header is invalid: {error}", name
        ) from error
    if header.number != number:
        raise startup_error(f"The journal is damaged: the file contains segment {header.number}", name)
    _check_identity(name, header.node_id, header.cluster_id, identity)
    return header, start
