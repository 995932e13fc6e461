"""The inspection of a copy: finds out which of its files are still as they were. It blocks.

Size, time and inode decide only whether a file is hashed again. The result tells the user and the trackers what this peer
has. It protects nothing: the store hashes whatever it reads.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Container
from contextlib import suppress
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from peer.home.records import Copy
from peer.storage.index import Row, Signature, Status, is_file
from peer.storage.store import NO_RESOURCES, Store, opened
from trimaran.formatting import format_names
from trimaran.reports import State


class _All:
    def __contains__(self, path: object) -> bool:
        return True


ALL_PATHS: Final = _All()


class Inspection(Struct):
    """`rows` are those that have changed. `different` has the files that were hashed and found to be other ones."""

    state: State = State.COMPLETE
    reason: str = ""
    rows: dict[str, Row] = {}
    different: dict[str, Signature] = {}
    lost_bytes: int = 0
    has_unread: bool = False


def inspect(
    copy: Copy,
    store: Store,
    doubted: Container[str],
    different: dict[str, Signature],
    on_read: Callable[[int], object] | None,
) -> Inspection:
    """Hash the `doubted` files, and those that look neither as in their row nor as in `different`. Without `on_read`, hash
    nothing. Raises OSError if this process cannot open more files now."""
    found, folder = Inspection(), copy.path.rpartition("/")[0]
    troubles: dict[str, str] = {}
    files = 0
    for path, row in store.index.iter_rows(copy):
        if not is_file(row.content):
            continue
        files += 1
        signature, status = row.signature, Status.GONE
        with suppress(OSError):
            signature, status = Signature.of(os.stat(f"{folder}/{path}")), Status.CHANGED  # noqa: PTH116 - faster
        if status is Status.GONE or signature.size_bytes != row.signature.size_bytes:
            pass  # no reading can change that
        elif signature == row.signature and row.status is not Status.GONE and path not in doubted:
            status = row.status
        elif different.get(path) == signature and path not in doubted:
            found.different[path] = signature
        elif on_read is None:
            found.has_unread, status = True, row.status
            signature = row.signature
        elif _has_content(f"{folder}/{path}", row, copy, store, on_read):
            status = Status.HELD
        else:
            found.different[path] = signature
        # A changed file keeps its old signature, from which the watch tells the user's changes from damage.
        now = replace(row, status=status, signature=signature if status is Status.HELD else row.signature)
        if now != row:
            found.rows[path] = now
        if status is not Status.HELD:
            found.lost_bytes += row.signature.size_bytes
            is_damaged = status is Status.CHANGED and signature == row.signature
            troubles[f"{folder}/{path}"] = _DAMAGED if is_damaged else _WORDS[status]
    if not os.path.exists(copy.path):
        found.state, found.reason = State.MISSING, f"{copy.path} is gone"
    elif troubles:
        is_gone = len(troubles) == files and set(troubles.values()) == {_WORDS[Status.GONE]}
        found.state = State.MISSING if is_gone else State.CHANGED
        found.reason = _describe(troubles) + ("; the rest is shared" if len(troubles) < files else "")
    return found


_WORDS: Final = {Status.GONE: "is gone", Status.CHANGED: "changed"}
_DAMAGED: Final = "changed: its size and time are the same, but its content is corrupt"


def _has_content(path: str, row: Row, copy: Copy, store: Store, on_read: Callable[[int], object]) -> bool:
    try:
        with opened(path) as file:
            return store.has_content(copy.group, file, row.content, row.signature.size_bytes, on_read)
    except OSError as error:
        if error.errno in NO_RESOURCES:
            raise
        return False


def _describe(troubles: dict[str, str]) -> str:
    if len(troubles) == 1:
        return " ".join(*troubles.items())
    return f"{len(troubles)} files changed or are gone: {format_names(sorted(troubles))}"
