"""Turns the error of a step into a status."""

from __future__ import annotations

from peer.errors import describe_system_error, is_transient, translate_system_error
from peer.sync.planning.situation import Status
from peer.sync.planning.statuses import REMOVED
from trimaran.errors import TrimaranError, UnfinishedError
from trimaran.reports import SyncState


def as_trimaran_error(cause: TrimaranError | OSError) -> TrimaranError:
    if isinstance(cause, TrimaranError):
        return cause
    message = f"disk error: {describe_system_error(cause)}"
    return translate_system_error(cause) or UnfinishedError(message, code="disk-trouble")


def status_after(error: TrimaranError) -> Status:
    """Classify a step's error: WAITING if it should pass by itself, and BLOCKED if the user has to act.

    A version in which the patterns select nothing is SKIPPED, and so is a deleted share.
    """
    if error.code == REMOVED.code:
        return REMOVED
    if error.code == "not-selected":
        return Status(SyncState.SKIPPED, "not-included", "the patterns leave it out")
    return Status(SyncState.WAITING if is_transient(error) else SyncState.BLOCKED, error.code, error.message)
