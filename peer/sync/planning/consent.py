"""Decides which changes need the user's consent, because they come from a time when a folder could not publish.

A working copy records the *membership* under which its unpublished changes were made. That is the time at which the
user joined the group, or one of the two constants `NO_WRITE_ACCESS` and `NOT_PUBLISHING`. Nothing is published while it
differs from the user's present membership. A *review* brings it up to date:

    the record has        the user's membership is   the review
    any value             NO_WRITE_ACCESS            only records that, unless the user's return will show it
    "", which is unknown  any other                  only records that
    NOT_PUBLISHING        any other                  downloads the deleted files again, or asks about them
    any other value       any other                  holds all unpublished changes, as one question

The changes that a review holds are *earlier changes*. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from peer.home.records import NO_WRITE_ACCESS, NOT_PUBLISHING
from peer.paths import with_ancestors
from peer.storage.rows import Row
from peer.sync.planning.deletions import Fingerprint, pair_moved
from peer.sync.planning.moves import destination_of, detect_moves
from peer.sync.planning.situation import Presence, Review, Situation
from state_machine.schema.names import is_key_user


def due_review(situation: Situation) -> Review | None:
    """Return the step that brings the recorded membership up to date, if one is needed and possible."""
    folder, view = situation.folder, situation.view
    if folder is None or not folder.publishes or view.membership == situation.membership:
        return None
    if view.lost_reason:
        # A known membership stays, because the next one differs from it, and because the event about a removal can
        # arrive after the user's return has been reviewed.
        is_unknown = situation.membership in ("", NOT_PUBLISHING)
        # A service replaces its revoked access key with another one, and has no user whom it could ask.
        return Review(NO_WRITE_ACCESS) if is_unknown and not is_key_user(situation.user) else None
    needs_files = view.membership not in (None, NO_WRITE_ACCESS)
    if not view.is_loaded or (needs_files and situation.disk.presence is not Presence.PRESENT):
        return None
    return Review(view.membership)


def may_publish(situation: Situation) -> bool:
    """Whether the local changes need no review, as far as this device knows. A publish asks the trackers again."""
    recorded = situation.membership
    return recorded not in (NO_WRITE_ACCESS, NOT_PUBLISHING) and situation.view.membership in (None, recorded)


def missing_paths(
    removed: Mapping[str, Row], written: Mapping[str, Row], new_directories: Collection[str]
) -> set[str]:
    """Return the `removed` paths that have not merely moved, including the directories that had such paths.

    `written` has the rows that the added and edited files would get.
    """
    moves = pair_moved(
        {path: Fingerprint.of_row(row) for path, row in removed.items() if not row.is_folder},
        {path: Fingerprint.of_row(row) for path, row in written.items()},
    )
    # Each moved file gets its old path as its identity on both sides, which shows where its directories went.
    all_moves = detect_moves(
        {path: path if path in moves else None for path in removed},
        dict.fromkeys(new_directories) | {destination: path for path, destination in moves.items()},
    )
    vacated = set(with_ancestors(moves))
    deleted = (
        path
        for path, row in removed.items()
        if path not in vacated
        if not (row.is_folder and destination_of(path, all_moves, "") in new_directories)
    )
    return removed.keys() & with_ancestors(deleted)
