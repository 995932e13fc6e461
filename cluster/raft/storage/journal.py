"""The log, the term and the vote of one node.

The Raft algorithm (`raft/algorithm/`) adds entries to it and reads them. `Journal` keeps the log in memory, as a list
of (command, index, term) with consecutive indexes, and hands every change to a `JournalWriter` (`journal_writer.py`),
which makes it durable. The first entry anchors Raft's log check; it stays until compaction or a reset moves it.
`raft/algorithm` decides what must wait until which change is durable, `raft/snapshots/creation.py` when to compact.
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
    """One node's log. Every method is called on the event loop's thread.

    PySyncObj calls the methods with camelCase names.
    """

    def __init__(self, log: list[Entry], writer: JournalWriter, dropped_bytes: int) -> None:
        self._log = log
        self._hash = RunningHash(log)
        self.writer = writer
        self.dropped_bytes = dropped_bytes
        """Length of the torn tail that `open` removed from the disk."""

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
        """Read the journal back, or make an empty one with `create`. Blocks; called before the node takes part.

        `on_fatal(reason)` is called at most once. `on_disk_full(full)` is called when room runs out and when there is
        room again. Raises `ConsensusStartError` when the journal is damaged, of another node or of a newer format, and
        with `create` when there is one already. Without `create` a missing journal is refused too: a node that lost
        its data may not vote as its old self.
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
        """Whether the folder holds a journal that a node has used, complete or not."""
        return journal_recovery.holds_journal(disk.list())

    # --- reading ----------------------------------------------------------------------------------------------

    @overload
    def __getitem__(self, item: SupportsIndex) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: SupportsIndex | slice) -> Entry | list[Entry]:
        """Return entries by their place in the list, not by their index."""
        return self._log[item]

    def __len__(self) -> int:
        return len(self._log)

    @property
    def first_index(self) -> int:
        """0 when the log is empty."""
        return index_of(self._log[0]) if self._log else 0

    @property
    def last_index(self) -> int:
        """0 when the log is empty."""
        return index_of(self._log[-1]) if self._log else 0

    @property
    def next_index(self) -> int:
        """The only index that the next entry may have; 0 when it may have any. Kept when the log is emptied."""
        return self.writer.next_index

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`; None when the log does not hold that entry."""
        if not self._log or not self.first_index <= index <= self.last_index:
            return None
        _, _, term = self._log[index - self.first_index]
        return term

    def hash_at(self, index: int) -> int:
        """Return the running hash up to the entry at `index`, which the log holds; 0 if it is not known."""
        return self._hash.at(index - self.first_index)

    # --- changing ---------------------------------------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry. Raises `DiskFullError`, with nothing changed, while the disk is full."""
        writer = self.writer
        if writer.disk_full:
            raise DiskFullError("no room left for the log")
        assert (writer.next_index or idx) == idx, f"entry {idx} cannot follow entry {self.last_index}"
        assert term <= writer.term, (
            f"entry {idx} has term {term}, which is after the current term {writer.term}"
        )
        if len(command) > COMMAND_BYTES_MAX:
            raise ValueError(f"a command has at most {COMMAND_BYTES_MAX} bytes, not {len(command)}")
        writer.record_entry(command, idx, term)
        self._log.append((command, idx, term))

    def clear(self) -> None:
        """Remove all entries. The next entry may have any index."""
        self.writer.record_cut(0)
        self._log.clear()
        self._hash.cut(0)

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Remove the entry at place `entryFrom` and all after it."""
        if entryFrom < len(self._log):
            self.writer.record_cut(index_of(self._log[entryFrom]))
            del self._log[entryFrom:]
            self._hash.cut(entryFrom)

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Remove the entries before place `entryTo`, all of them committed. On disk, only complete segments go."""
        del self._log[:entryTo]
        self._hash.drop(entryTo)
        if self._log:
            self.writer.remove_segments(self.first_index)

    def compact_to(self, index: int, keep_tail_bytes: int = 0) -> None:
        """Remove entries that a snapshot up to `index` covers.

        Removes the oldest segments whose entries all have a lower index, as long as `keep_tail_bytes` of journal
        remain for nodes that are behind. The entry at `index` stays.
        """
        self.writer.remove_segments(index, keep_tail_bytes)
        first = self.writer.first_stored_index
        if first and self._log and self.first_index < first:
            self._hash.drop(first - self.first_index)
            del self._log[: first - self.first_index]

    def reset_to(self, index: int, term: int) -> None:
        """Begin the log at (index, term), the end of a snapshot that is safe on disk.

        When the log holds that very entry, everything after it stays, because it may have been acknowledged. Otherwise
        the log becomes that one entry, with an empty command.
        """
        if self.term_at(index) == term:
            self.deleteEntriesTo(index - self.first_index)
            return
        self.writer.record_reset(index, term)
        self._log[:] = [(b"", index, term)]
        self._hash.cut(0)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Store a hint: up to which entry a restarted node may apply without asking others. Written with the next
        batch."""
        self.writer.commit_hint = raftCommitIndex

    def getRaftCommitIndex(self) -> int:
        return max(1, self.writer.commit_hint)

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        self.writer.record_term(term, votedForNodeId)

    def getCurrentTerm(self) -> int:
        return self.writer.term

    def getVotedForNodeId(self) -> str | None:
        return self.writer.voted_for

    # --- durability -------------------------------------------------------------------------------------------

    @property
    def last_position(self) -> int:
        """The position of the last change. Positions count records over the life of the journal."""
        return self.writer.last_position

    @property
    def synced_position(self) -> int:
        """Every change up to this position is on the disk."""
        return self.writer.synced_position

    @property
    def synced_index(self) -> int:
        """The highest index up to which the present log is on the disk; 0 for none."""
        return min(self.writer.synced_index, self.last_index)

    @property
    def size_bytes(self) -> int:
        """The size of all segments, with what is not written yet."""
        return self.writer.size_bytes

    @property
    def disk_full(self) -> bool:
        return self.writer.disk_full

    def flush(self) -> None:
        """Make all changes durable: at once, or in one batch after the batch that is being written."""
        self.writer.flush()

    def when_synced(self, position: int, callback: Callable[[], None]) -> None:
        """Call `callback` once `synced_position >= position`: at once, or later on the event loop. Does not flush.

        Never calls it when the journal fails or is closed first.
        """
        self.writer.when_synced(position, callback)

    def onOneSecondTimer(self) -> None:
        self.writer.retry_or_seal()

    def close(self) -> None:
        """Write and sync what is left, on the sync thread, and close. `Syncer.close` waits for it."""
        self.writer.close()

    def _destroy(self) -> None:
        self.close()
