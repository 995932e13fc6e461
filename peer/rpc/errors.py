"""Converts any exception into the `TrimaranError` that the user sees, with its message, hint and exit code.

The CLI uses it too. It creates and runs tracker nodes, so their exceptions are also converted here.
"""

from __future__ import annotations

import asyncio
import traceback
from datetime import UTC, datetime
from pathlib import Path

from cluster.api.certificates import CertificateError
from cluster.api.invite_links import LinkError
from cluster.client.errors import TrackerError
from cluster.node.errors import (
    ConfigError,
    NodeConflictError,
    NodeError,
    SnapshotError,
    StorageError,
)
from cluster.service.authority import AuthorityError
from peer.errors import (
    as_sentence,
    system_error,
    translate_tracker_error,
)
from trimaran.errors import (
    ConflictError,
    DeniedError,
    IntegrityError,
    TrimaranError,
    interrupted_error,
    not_utf8_error,
    usage_error,
)
from trimaran.hints import command_line
from trimaran.safe_logs import redact_secrets
from trimaran.system.ownership import make_private_folder
from trimaran.system.temporary_files import temporary_directory


def user_error(error: BaseException, home: Path) -> TrimaranError:
    """Return the error to show for an exception. An unexpected exception is written to a crash log in `home`."""
    if isinstance(error, BaseExceptionGroup):
        # Prefer the first exception that has a message for users.
        return user_error((error.subgroup(TrimaranError) or error).exceptions[0], home)
    if isinstance(error, TrimaranError):
        return error
    if isinstance(error, KeyboardInterrupt | asyncio.CancelledError):
        return interrupted_error()
    if isinstance(error, TrackerError):
        return translate_tracker_error(error)
    if isinstance(error, LinkError):
        return usage_error(error.message, error.hint)
    if isinstance(error, UnicodeEncodeError):  # An argument could not be encoded for a tracker or a peer.
        return not_utf8_error()
    if (node_error := _tracker_node_error(error)) is not None:
        return node_error
    if (
        isinstance(error, OSError) and error.args
    ):  # A bare `TimeoutError` says nothing, so it needs a crash log.
        return system_error(error)
    return _crashed(error, home)


def _tracker_node_error(error: BaseException) -> TrimaranError | None:
    """Convert an exception from creating, joining or running a tracker node. Return None for any other exception."""
    message = as_sentence(str(error))
    match error:
        case CertificateError():
            hint = "Pass the cluster's CA with --ca FILE or TRIMARAN_CA. It is ca.pem in a tracker's data folder."
            return usage_error(message, hint, code="bad-certificate")
        case ConfigError():
            return usage_error(message)
        case AuthorityError() if error.denied:
            return DeniedError(message, code="denied", hint=error.hint)
        case AuthorityError():
            return usage_error(message, error.hint)
        case NodeConflictError():
            return ConflictError(message, code="conflict", hint=error.hint)
        case SnapshotError():
            return usage_error(message, "Nothing was changed. Use a different snapshot file.")
        case StorageError():
            return IntegrityError(message, code="node-storage")
        case NodeError():
            hint = "Every change that the node acknowledged is kept in its data folder."
            return TrimaranError(message, code="node-stopped", hint=hint)
    return None


def _crashed(error: BaseException, home: Path) -> TrimaranError:
    """Write the traceback to a crash log in `home`, or in the temporary directory if `home` is not writable, and return the error."""
    details = redact_secrets("".join(traceback.format_exception(error)))
    name = f"crash-{datetime.now(UTC):%Y%m%dT%H%M%S%fZ}.log"
    hint = "No crash log could be written."
    for folder in filter(None, (home, temporary_directory())):
        try:
            make_private_folder(folder, parents=True)
            (folder / name).touch(mode=0o600, exist_ok=False)
            (folder / name).write_text(details, encoding="utf-8", errors="backslashreplace")
        except OSError:
            continue
        hint = f"The details are in {folder / name}; please report them. To collect them: {command_line('report')}"
        break
    return TrimaranError(
        f"Unexpected error ({type(error).__name__}).",
        code="unexpected",
        outcome="indefinite",
        hint=hint,
    )
