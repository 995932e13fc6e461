"""Indexing and deleting a long chunk list leave the database available to other threads."""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import pytest

from peer.home.records import GroupKey
from peer.home.state_db import StateDatabase
from peer.storage.chunk_index import ChunkIndex
from trimaran.chunks import ChunkList

GROUP = GroupKey("crew", 1)
DIGESTS = [os.urandom(32) for _ in range(50_000)]
CHUNKS = ChunkList(b"".join(struct.pack(">I32s", 65536, digest) for digest in DIGESTS))


@pytest.fixture
def database(tmp_path: Path) -> Iterator[StateDatabase]:
    with closing(StateDatabase(tmp_path / "state.db")) as opened:
        yield opened


def test_no_transaction_changes_all_rows_of_a_long_list(database: StateDatabase) -> None:
    index, changes_at_commit = ChunkIndex(database), [0]

    def trace(statement: str) -> None:
        if statement == "COMMIT":
            changes_at_commit.append(database.connection.total_changes)

    database.connection.set_trace_callback(trace)
    index.save_chunk_lists(GROUP, [CHUNKS], is_pinned=True)
    index.index_chunks(GROUP, [CHUNKS.file_hash])
    index.delete_unused_lists(set)
    assert changes_at_commit[-1] >= 2 * len(DIGESTS)
    assert max(after - before for before, after in pairwise(changes_at_commit)) < len(DIGESTS) / 2


def test_interrupted_indexing_is_completed_by_the_next_call(database: StateDatabase) -> None:
    index = ChunkIndex(database)
    index.save_chunk_lists(GROUP, [CHUNKS])
    with pytest.raises(InterruptedError):
        index.index_chunks(GROUP, [CHUNKS.file_hash], Mock(side_effect=[None, InterruptedError]))
    index.index_chunks(GROUP, [CHUNKS.file_hash])
    assert len(list(index.locate_chunks(GROUP, DIGESTS))) == len(DIGESTS)
    index.index_chunks(GROUP, [CHUNKS.file_hash], step := Mock())
    step.assert_not_called()


def test_the_cost_of_a_lookup_does_not_grow_with_the_lists_that_share_the_chunk(
    database: StateDatabase,
) -> None:
    index, common = ChunkIndex(database), CHUNKS.encoded[:36]
    lists = [ChunkList(common + struct.pack(">I32s", 1, digest)) for digest in DIGESTS[1:3000]]
    index.put_chunk_lists(GROUP, lists)
    database.connection.set_progress_handler(instructions := Mock(return_value=0), 1)
    found = [file_hash for _, file_hash, _ in index.locate_chunks(GROUP, DIGESTS[:1])]
    assert lists[-1].file_hash in found
    assert instructions.call_count < len(lists)
    assert not list(index.locate_chunks(GroupKey("other", 2), DIGESTS[:1]))
    assert instructions.call_count < len(lists)
