"""Turns the error of a step into a status."""

from __future__ import annotations

import logging

from peer.errors import is_transient, translate_system_error
from peer.home.home import Home
from peer.home.records import WorkingCopy
from peer.sync.planning.planner import REMOVED
from peer.sync.planning.situation import Status
from trimaran.errors import TrimaranError, UnfinishedError
from trimaran.reports import SyncState

log = logging.getLogger("trimaran.peer.sync")


def as_trimaran_error(copy: WorkingCopy, cause: Exception, home: Home) -> TrimaranError:
    """Translate any exception for the user, and log it if it is a bug."""
    if isinstance(cause, TrimaranError):
        return cause
    if isinstance(cause, OSError):
        return translate_system_error(cause) or UnfinishedError(
            f"disk error: {cause.strerror}", code="disk-trouble"
        )
    log.error("a step of %s failed unexpectedly", copy.path, exc_info=cause)
    return TrimaranError(
        f"{copy.label}: unexpected error ({type(cause).__name__}).",
        code="unexpected",
        hint=f"The details are in {home.folder / 'peer.log'}. Downloaded data is kept.",
    )


def status_after(error: TrimaranError) -> Status:
    """Classify a step's error: WAITING if it should pass by itself, and BLOCKED if the user has to act.

    A version in which the patterns select nothing is SKIPPED, and so is a deleted share.
    """
    if error.code == REMOVED.code:
        return REMOVED
    if error.code == "not-selected":
        return Status(SyncState.SKIPPED, "not-included", "the patterns leave it out")
    return Status(SyncState.WAITING if is_transient(error) else SyncState.BLOCKED, error.code, error.message)
