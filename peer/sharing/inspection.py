"""The inspection of a share: finds out which pieces its files still have.

`catalog.py` and `source_watch.py` use the result. The signatures of the files (size, time and inode) decide only which
pieces are hashed again: a piece is offered because its hash was right. All functions in this module block.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from peer.bitfield import PieceSet, full_mask, indices_of, mask_of, without
from peer.home.home import Home
from peer.home.state_db import ShareRecord, StateDatabase
from peer.manifest import Layout, Manifest, StatSignature
from peer.storage.content import Content
from peer.storage.verification import ABSENT, present_signatures, wrong_pieces
from trimaran.reports import State

_NAMED_FILES_MAX: Final = 3


class Inspection(Struct, frozen=True):
    """The state that a share should have, and the reason. `have` are the pieces that can be offered. `manifest` is set if
    there are some. `signatures` has the present signatures of all files, or is empty if they were not compared."""

    record: ShareRecord
    state: State
    reason: str = ""
    manifest: Manifest | None = None
    signatures: Sequence[StatSignature] = ()
    have: PieceSet = 0
    unread: PieceSet = 0  # pieces that are not offered only because they were not hashed yet


def inspect(
    home: Home,
    database: StateDatabase,
    record: ShareRecord,
    doubted: PieceSet = 0,
    *,
    reads: bool = True,
    is_stopped: Callable[[], bool] = lambda: False,
) -> Inspection:
    """Hash the pieces of all files that look different than when they were hashed last, and the `doubted` pieces.
    Without `reads`, hash nothing: these pieces then count as missing."""
    manifest = home.load_manifest(record.manifest_id)
    if manifest is None:
        return Inspection(record, State.FAILED, "its manifest is not in the home any more: share it again")
    path, layout = Path(record.path), manifest.layout
    known = signatures_for(database, record)
    if known is None or len(known) != len(layout.files):
        return Inspection(record, State.CHANGED, f"{record.path} was shared again with other content")
    if not path.exists():
        return Inspection(record, State.MISSING, f"{record.path} is gone", signatures=[ABSENT] * len(known))
    present = present_signatures(path, layout)
    altered = {number for number, signature in enumerate(present) if signature != known[number]}
    resized = {number for number in altered if present[number].size_bytes != layout.files[number].size_bytes}
    lost = _pieces_of(layout, resized)
    if record.damaged:  # by an earlier version of this program, which did not note the pieces
        doubted = full_mask(manifest.pieces)
    unread = without(doubted | _pieces_of(layout, altered - resized), lost)
    wrong = unread
    if reads and unread:
        wanted = frozenset(indices_of(unread))
        wrong = mask_of(
            wrong_pieces(
                Content(path, layout, present), manifest, lambda index: index in wanted and not is_stopped()
            )
        )
        if is_stopped():
            return Inspection(record, record.state, record.reason)
    bad = resized | _files_with(layout, wrong, altered)
    if reads:
        updated = [
            _signature_to_keep(known[number], signature, is_bad=number in bad)
            for number, signature in enumerate(present)
        ]
        if updated != known:
            with suppress(OSError):  # on a full disk, the next start hashes the files again
                database.put_signatures(record.path, manifest.id, updated)
    have = without(full_mask(manifest.pieces), lost | wrong)
    if not bad:
        return Inspection(record, State.COMPLETE, "", manifest, present, have)
    is_gone = all(present[number] == ABSENT for number in bad)
    reason = _describe(path, layout, sorted(bad), present, known)
    if manifest.pieces and not have:
        state = State.MISSING if is_gone else State.CHANGED
        return Inspection(record, state, reason, signatures=present, unread=0 if reads else wrong)
    reason += "; the rest is shared"
    return Inspection(record, State.CHANGED, reason, manifest, present, have, unread=0 if reads else wrong)


def signatures_for(database: StateDatabase, record: ShareRecord) -> list[StatSignature] | None:
    """Return the signatures that a share's files had when they were hashed; None if another version is stored at its
    path now."""
    stored = database.signatures(record.path)
    return stored[1] if stored is not None and stored[0] == record.manifest_id else None


def _pieces_of(layout: Layout, files: Iterable[int]) -> PieceSet:
    pieces = 0
    for number in files:
        touched = layout.pieces_of_file(number)
        pieces |= (1 << touched.stop) - (1 << touched.start)
    return pieces


def _files_with(layout: Layout, wrong: PieceSet, altered: set[int]) -> set[int]:
    """Return the files that make pieces wrong. Of several files in one piece, those that look different are blamed."""
    files: set[int] = set()
    for index in indices_of(wrong):
        touched = {number for number, _, _ in layout.spans(index)}
        files |= touched & altered or touched
    return files


def _signature_to_keep(known: StatSignature, present: StatSignature, *, is_bad: bool) -> StatSignature:
    """Return the signature to save for a file. A file with wrong bytes must be hashed again at the next inspection, so
    its saved signature must differ from the present one."""
    if not is_bad:
        return present
    return msgspec.structs.replace(known, is_damaged=True) if known == present else known


def _describe(
    path: Path,
    layout: Layout,
    bad: Sequence[int],
    present: Sequence[StatSignature],
    known: Sequence[StatSignature],
) -> str:
    """Say which files are not as they were shared."""

    def name(number: int) -> str:
        relative = layout.files[number].path
        return str(path / relative) if relative else str(path)

    if len(bad) == 1:
        (number,) = bad
        if present[number] == ABSENT:
            return f"{name(number)} is gone"
        if msgspec.structs.replace(known[number], is_damaged=False) == present[number]:
            return f"{name(number)} changed: it looks as before, but some of its bytes are wrong"
        return f"{name(number)} changed"
    named = ", ".join(name(number) for number in bad[:_NAMED_FILES_MAX])
    more = f" and {len(bad) - _NAMED_FILES_MAX} more" if len(bad) > _NAMED_FILES_MAX else ""
    return f"{len(bad)} files changed or are gone: {named}{more}"
