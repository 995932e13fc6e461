"""The buffering and the fetch pattern of `OpenFile`, tested against a fake daemon."""

from __future__ import annotations

import io
import random
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trimaran.errors import UnfinishedError
from trimaran.open_file import OpenFile
from trimaran.reports import Entry
from trimaran.rpc.files import Files

DATA = random.Random(1).randbytes(100_000).replace(b"\n", b"") + random.Random(2).randbytes(9 << 20)


class Peer(Files):
    """A fake daemon that serves `DATA`, records the requested ranges, and fails at the offset `gap`."""

    def __init__(self, gap: int | None = None) -> None:
        self.gap = gap
        self.calls: list[tuple[int, int]] = []

    def read(
        self, entry: Entry, start: int = 0, end: int | None = None, *, on_data: Callable[[bytes], object]
    ) -> None:
        end = len(DATA) if end is None else end
        self.calls.append((start, end))
        if self.gap is not None and start <= self.gap < end:
            on_data(DATA[start : self.gap])
            raise UnfinishedError("No peer has these bytes.", code="no-peers")
        on_data(DATA[start:end])

    def open(self) -> OpenFile:
        names = {"group": "crew", "name": "x", "manifest_id": "", "path": "", "modified_at": ""}
        return OpenFile(
            self.read_bytes,
            Entry(**names, group_id=1, file_id=1, version=1, kind="file", size_bytes=len(DATA)),
        )


@pytest.mark.parametrize("size_bytes", [1_000_003, 8_000_003])
def test_read_after_a_seek_makes_one_call_for_exactly_its_range(size_bytes: int) -> None:
    """A second call for the last few bytes would look sequential, and trigger read-ahead."""
    file = (peer := Peer()).open()
    file.seek(12_345)
    assert file.read(size_bytes) == DATA[12_345:][:size_bytes]
    assert peer.calls == [(12_345, 12_345 + size_bytes)]


def test_reading_lines_needs_few_calls() -> None:
    assert b"".join((peer := Peer()).open()) == DATA
    assert len(peer.calls) < 20


@given(
    gap=st.none() | st.integers(0, 300_000),
    steps=st.lists(
        st.tuples(
            st.sampled_from(["seek", "read", "readline", "readinto"]),
            st.integers(0, 300_000) | st.integers(0, len(DATA) + 10) | st.just(-1),
        ),
        max_size=8,
    ),
)
def test_behaves_like_a_local_file_and_errors_keep_the_position(
    gap: int | None, steps: list[tuple[str, int]]
) -> None:
    def do(file: io.BufferedIOBase, step: str, number: int) -> object:
        if step == "readinto":
            buffer = bytearray(abs(number))
            return file.readinto(buffer), buffer
        return getattr(file, step)(abs(number) if step == "seek" else number)

    file, local = (peer := Peer(gap)).open(), io.BytesIO(DATA)
    for step in steps:
        try:
            result = do(file, *step)
        except UnfinishedError:
            peer.gap = None
            result = do(file, *step)
        assert (result == do(local, *step), file.tell()) == (True, local.tell())
