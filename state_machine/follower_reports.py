"""What a follower says of itself. It stands in commands and in rows, so new fields are appended with a default."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from msgspec import Struct

Standing = Literal["done", "fetching", "failed", "unwanted"]


class FollowerNote(Struct, frozen=True, array_like=True, gc=False):
    name: str  # of a file
    standing: Standing
    why: str


class FollowerSpan(Struct, frozen=True, array_like=True, gc=False):
    """The files without a note whose ids are in a range."""

    first_file_id: int
    last_file_id: int
    standing: Standing


class FollowerReport(Struct, frozen=True, array_like=True, gc=False):
    """How far a follower is with the files that its group had at `seen_revision`; see `rollout.py`."""

    seen_revision: int
    notes: tuple[FollowerNote, ...] = ()
    # Of the files without a note or span; "unwanted": unless the follower holds them.
    others: Standing = "done"
    why: str = ""
    has_patterns: bool = False  # so it may take only a part of a folder
    spans: tuple[FollowerSpan, ...] = ()


def notes_bytes(notes: Iterable[tuple[str, str]]) -> int:
    """Return the size of these names and reasons in UTF-8."""
    return sum(len((name + why).encode("utf-8", "surrogatepass")) for name, why in notes)
