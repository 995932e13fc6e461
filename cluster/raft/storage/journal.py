"""Raft's persistent state (Raft paper, figure 2): the log, the current term and the vote.

`Journal` keeps the whole log in memory as a list of (command, index, term) with consecutive indexes. It
passes every change to a `JournalWriter`, which appends the change to a write-ahead log. Changes are not
durable when a method returns: call `flush`, and wait with `when_synced`. The first entry anchors the
AppendEntries consistency check, and stays until compaction or a reset replaces it.

An *index* is an entry's number in the Raft log, and an *offset* is its zero-based subscript in the in-memory
list. Neither is an LSN, which numbers the records of the write-ahead log.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import SupportsIndex, overload

import pysyncobj.journal

from cluster.raft.disk import Disk, DiskFullError
from cluster.raft.messages import Entry, index_of
from cluster.raft.runtime import Runtime
from cluster.raft.storage import journal_recovery
from cluster.raft.storage.journal_format import COMMAND_BYTES_MAX, SALT_BYTES, Identity
from cluster.raft.storage.journal_writer import SEGMENT_BYTES, JournalWriter
from cluster.raft.storage.running_hash import RunningHash


class Journal(pysyncobj.journal.Journal):
    """One node's log, term and vote. Call all methods on the event loop's thread.

    The camelCase methods implement PySyncObj's journal interface.
    """

    def __init__(self, log: list[Entry], writer: JournalWriter, dropped_bytes: int) -> None:
        self._log = log
        self._hash = RunningHash(log)
        self.writer = writer
        self.dropped_bytes = dropped_bytes
        """The length of the torn tail that `open` truncated."""

    @classmethod
    def open(
        cls,
        disk: Disk,
        runtime: Runtime,
        *,
        identity: Identity,
        create: bool = False,
        segment_bytes: int = SEGMENT_BYTES,
        on_fatal: Callable[[str], None],
        on_disk_full: Callable[[bool], None] = lambda _full: None,
    ) -> Journal:
        """Recover the journal from disk, or create an empty journal with `create`. Blocks.

        `on_fatal(reason)` is called at most once. `on_disk_full(full)` is called when the disk fills up, and
        again when space becomes available.

        Raises `ConsensusStartError` if the journal is corrupt, belongs to another node or has a newer format.
        With `create`, an existing journal is an error. Without `create`, a missing journal is an error,
        because a node that has lost its data must not vote under its old identity.
        """
        if create:
            recovered = journal_recovery.create(disk, identity, runtime.random.randbytes(SALT_BYTES))
        else:
            recovered = journal_recovery.recover(disk, identity)
        writer = JournalWriter(
            disk,
            runtime,
            identity,
            recovered,
            segment_bytes=segment_bytes,
            on_fatal=on_fatal,
            on_disk_full=on_disk_full,
        )
        return cls(recovered.replay.log, writer, recovered.dropped_bytes)

    @staticmethod
    def exists(disk: Disk) -> bool:
        """Whether the folder contains a journal that a node has used, even an incomplete one."""
        return journal_recovery.contains_journal(disk.list())

    @overload
    def __getitem__(self, item: SupportsIndex) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: SupportsIndex | slice) -> Entry | list[Entry]:
        """Return entries by list offset, not by log index."""
        return self._log[item]

    def __len__(self) -> int:
        return len(self._log)

    @property
    def first_index(self) -> int:
        """The index of the first entry; 0 if the log is empty."""
        return index_of(self._log[0]) if self._log else 0

    @property
    def last_index(self) -> int:
        """The index of the last entry; 0 if the log is empty."""
        return index_of(self._log[-1]) if self._log else 0

    @property
    def next_index(self) -> int:
        """The index that the next entry must have; 0 if any is allowed, in a new journal or after `clear`.

        Unlike `last_index + 1`, this is also correct after `deleteEntriesFrom` has removed every entry.
        """
        return self.writer.next_index

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the log does not contain that index."""
        if not self._log or not self.first_index <= index <= self.last_index:
            return None
        _, _, term = self._log[index - self.first_index]
        return term

    def hash_at(self, index: int) -> int:
        """Return the running hash up to `index`, which must be in the log; 0 if the hash is unknown."""
        return self._hash.at(index - self.first_index)

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry. While the disk is full, raises `DiskFullError` and changes nothing."""
        writer = self.writer
        if writer.disk_full:
            raise DiskFullError("no space left for the log")
        assert writer.next_index in (0, idx), f"entry {idx} cannot follow entry {self.last_index}"
        assert term <= writer.term, (
            f"entry {idx} has term {term}, which is after the current term {writer.term}"
        )
        if len(command) > COMMAND_BYTES_MAX:
            raise ValueError(f"a command has at most {COMMAND_BYTES_MAX} bytes, not {len(command)}")
        writer.record_entry(command, idx, term)
        self._log.append((command, idx, term))

    def clear(self) -> None:
        """Remove all entries. The next entry may have any index."""
        self.writer.record_truncate(0)  # Index 0 clears the log.
        self._log.clear()
        self._hash.truncate(0)

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Truncate the log from the list offset `entryFrom` onwards."""
        if entryFrom < len(self._log):
            self.writer.record_truncate(index_of(self._log[entryFrom]))
            del self._log[entryFrom:]
            self._hash.truncate(entryFrom)

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Discard the entries before the list offset `entryTo`, which must be committed.

        On disk, only whole segments are deleted.
        """
        del self._log[:entryTo]
        self._hash.compact(entryTo)
        if self._log:
            self.writer.remove_segments(self.first_index)

    def compact_to(self, index: int, keep_tail_bytes: int = 0) -> None:
        """Discard entries that a snapshot up to `index` covers.

        Deletes the oldest segments that contain only lower indexes, as long as `keep_tail_bytes` of the
        journal remain for lagging followers. The entry at `index` is always kept.
        """
        self.writer.remove_segments(index, keep_tail_bytes)
        # Drop from memory what is no longer on disk.
        first_stored = self.writer.first_stored_index  # 0 if no segment contains an entry.
        if first_stored and self._log and self.first_index < first_stored:
            count = first_stored - self.first_index
            self._hash.compact(count)
            del self._log[:count]

    def reset_to(self, index: int, term: int) -> None:
        """Make the log start at (index, term), the last entry of a durable snapshot.

        If the log contains that entry, everything after it is kept, because it may have been acknowledged.
        Otherwise the log is replaced with that single entry, with an empty command.
        """
        if self.term_at(index) == term:
            self.deleteEntriesTo(index - self.first_index)
            return
        self.writer.record_reset(index, term)
        self._log[:] = [(b"", index, term)]
        self._hash.truncate(0)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Store the commit hint, up to which a restarted node may apply entries before it hears from a leader.

        The hint is written with the next batch.
        """
        self.writer.commit_hint = raftCommitIndex

    def getRaftCommitIndex(self) -> int:
        """Return the commit hint. Entry 1 always counts as committed, because each node writes it itself."""
        return max(1, self.writer.commit_hint)

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Record the term and the vote. Unlike `add`, this is buffered even while the disk is full."""
        self.writer.record_term(term, votedForNodeId)

    def getCurrentTerm(self) -> int:
        return self.writer.term

    def getVotedForNodeId(self) -> str | None:
        return self.writer.voted_for

    @property
    def last_lsn(self) -> int:
        """The LSN of the latest record. LSNs increase over the whole life of the journal."""
        return self.writer.last_lsn

    @property
    def synced_lsn(self) -> int:
        """The LSN up to which every record is durable."""
        return self.writer.synced_lsn

    @property
    def synced_index(self) -> int:
        """The highest index up to which the current log is durable; 0 if no entry is."""
        return min(self.writer.synced_index, self.last_index)

    @property
    def is_term_synced(self) -> bool:
        """Whether the current term and vote are durable."""
        return self.writer.synced_lsn >= self.writer.term_lsn

    @property
    def size_bytes(self) -> int:
        """The total size of all segments, including buffered records."""
        return self.writer.size_bytes

    @property
    def disk_full(self) -> bool:
        return self.writer.disk_full

    def flush(self) -> None:
        """Start writing all buffered changes, now or after the batch in progress. Does not block."""
        self.writer.flush()

    def when_synced(self, lsn: int, callback: Callable[[], None]) -> None:
        """Call `callback` once `synced_lsn >= lsn`, immediately if that is already true.

        Does not flush. The callback is never called if the journal fails or is closed first.
        """
        self.writer.when_synced(lsn, callback)

    def onOneSecondTimer(self) -> None:
        """Retry a write that hit a full disk, and flush or seal the journal. Call this every second."""
        self.writer.retry_or_seal()

    def close(self) -> None:
        """Write the remaining records and close the file, on the sync thread. `Syncer.close` waits for this."""
        self.writer.close()

    def _destroy(self) -> None:
        self.close()
