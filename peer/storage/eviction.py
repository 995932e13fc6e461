"""The history store's policy: which old versions it takes, and which it gives up first. This module does no I/O.

Entries are passed oldest first. The versions of one file have the same `TrashRow.file_key`.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Final

from peer.storage.index import FileKey, TrashRow

ENTRIES_MAX: Final = 100_000  # This bounds the time and memory that a collection takes.


def most_valuable_first(rows: Sequence[TrashRow], current: Container[bytes]) -> list[TrashRow]:
    """Order entries so that the last is evicted first. `current` has the hashes of the files in working copies.

    The files take turns, so that one file's versions cannot displace the only version of another:

    1. each file's newest earlier state, starting with the files that have no other;
    2. the current state of those files, which their next save would destroy;
    3. each file's oldest state, which precedes any flood of saves, and then the others from new to old;
    4. the current state of the files that have never changed;
    5. content that no retained version needs, in the same order.
    """
    by_file: dict[object, list[TrashRow]] = {}
    for row in reversed(rows):
        by_file.setdefault((row.file_key, row.is_retained), []).append(row)
    ranks = {}
    for versions in by_file.values():
        # The snapshots of an unfinished publish, which have no version yet, are of current files too.
        states = dict.fromkeys(
            row.content
            for row in versions
            if not row.is_snapshot or (row.version and row.content not in current)
        )
        turns = {content: turn for turn, content in enumerate(states, 2)}
        if states:
            turns |= {next(reversed(states)): 2, next(iter(states)): 0}
        for row in versions:
            turn = turns.get(row.content, 1 if states else ENTRIES_MAX)
            ranks[row.stored] = not row.is_retained, turn, len(states), -row.trashed_at
    return sorted(rows, key=lambda row: ranks[row.stored])


def unabsorbable_rows(
    rows: Sequence[TrashRow], absorbed: dict[FileKey, int], bytes_max: int
) -> set[TrashRow]:
    """Return the last states of files that stay in the trash, because such states would take more than `bytes_max`.

    Otherwise the files of a large deletion would evict one another, although their own disk has space for them.
    A file has a last state for each `TrashReason`, so another member's version never takes the place of the user's.
    `absorbed` has the size of each file that the store has absorbed already, and is modified.
    """
    remaining_bytes, whole = bytes_max - sum(absorbed.values()), set()
    for row in {(row.file_key, row.reason): row for row in rows}.values():
        added_bytes = max(0, row.size_bytes - absorbed.get(row.file_key, 0))
        if added_bytes > remaining_bytes or len(absorbed) > ENTRIES_MAX // 2:
            whole.add(row)
        else:
            absorbed[row.file_key] = absorbed.get(row.file_key, 0) + added_bytes
            remaining_bytes -= added_bytes
    return whole
