"""Translation of errors into `TrimaranError`s: what happened, in words for a person, and what to do next.

The modules of the peer and `verbs/errors.py` call it for errors of the trackers' client and of the operating system.
It also owns the few errors that several folders of the peer raise. Errors that only downloads raise are in
`download/errors.py`.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from cluster.api import problems
from cluster.client.errors import ApiProblem, TrackerError, Unavailable, UnknownOutcome
from trimaran.errors import (
    ConflictError,
    DeniedError,
    Exit,
    NoSpaceError,
    NotFoundError,
    TrimaranError,
    not_utf8,
)
from trimaran.hints import command_line

_EXIT_BY_CODE: Final = {
    "over-limit": Exit.CONFLICT,
    "request-mismatch": Exit.CONFLICT,
    "request-too-old": Exit.CONFLICT,
    "rate-limited": Exit.DENIED,
    "internal": Exit.UNEXPECTED,
    "no-trackers": Exit.USAGE,
    "bad-tracker-url": Exit.USAGE,
    "insecure-tracker": Exit.USAGE,
}
_EXIT_BY_STATUS: Final = {
    400: Exit.USAGE,
    401: Exit.DENIED,
    403: Exit.DENIED,
    404: Exit.NOT_FOUND,
    409: Exit.CONFLICT,
    413: Exit.USAGE,
    415: Exit.USAGE,
    422: Exit.USAGE,
    501: Exit.USAGE,
}
# The trackers' advice is for programs that speak HTTP. These hints replace it for a person.
_HINT_BY_CODE: Final = {
    "outcome-unknown": "Run the same command again: it is not done twice.",
    "request-too-old": "See what is there now, and run the command again if it is still wanted.",
    "overloaded": "Try again in a moment.",
}
_HINT_BY_ADVICE: Final = {  # only where the tracker gave the general advice of the error's kind
    problems.INVALID.advice: "Correct it and try again. Nothing was done.",
    problems.NO_SUCH_ROUTE.advice: "Nothing was done. Check the names. If they are right, a tracker "
    f"may need an upgrade. See the versions: {command_line('cluster status')}",
    problems.INTERNAL.advice: "See what is there now, and run the command again if it is still wanted; the "
    "tracker's log has the details.",
}


class ConsentError(ConflictError):
    """A download asks before it goes on (`download/consent.py`)."""

    consent: str  # as `Update.consent`, it is the answer "yes"


def translate_tracker_error(error: TrackerError) -> TrimaranError:
    """Return the error that a command shows for an error of the trackers' client."""
    exit_code = _EXIT_BY_CODE.get(error.code)
    if exit_code is None:
        status = error.status if isinstance(error, ApiProblem) else 0
        exit_code = _EXIT_BY_STATUS.get(status, Exit.CLUSTER_UNAVAILABLE)
    hint = sentence(_hint(error))
    if not hint and exit_code is Exit.CLUSTER_UNAVAILABLE:
        hint = f"Look at the nodes with: {command_line('cluster status')}"
    message = sentence(error.message)
    return TrimaranError(message, exit_code=exit_code, code=error.code, outcome=error.outcome, hint=hint)


@contextmanager
def translated_errors() -> Iterator[None]:
    """Raise a `TrimaranError` in place of each error of the trackers' client."""
    try:
        yield
    except TrackerError as error:
        raise translate_tracker_error(error) from error


def _hint(error: TrackerError) -> str:
    if isinstance(error, ApiProblem) and error.code == "rate-limited":
        seconds = error.problem.retry_after_seconds
        return (
            f"Wait {seconds:.0f} seconds, then try again."
            if seconds
            else "Wait some minutes, then try again."
        )
    if isinstance(error, UnknownOutcome) and not error.idempotency_key:
        return error.hint  # without a key, repeating the command may do it twice
    return _HINT_BY_CODE.get(error.code, _HINT_BY_ADVICE.get(error.hint, error.hint))


def sentence(text: str) -> str:
    """Return a text that begins with a capital letter and ends with a full stop, except for names and commands."""
    text = text.strip()
    if re.match(r"[a-z]+([ ,;']|: )", text):
        text = text[0].upper() + text[1:]
    # A user copies the command, so no full stop follows it.
    ends_in_command = ": trimaran " in text
    return text if not text or text[-1] in ".!?" or ends_in_command else f"{text}."


def is_refusal(error: TrackerError) -> bool:
    """Whether the trackers refused a request, so that repeating it changes nothing."""
    return (
        isinstance(error, ApiProblem)
        and error.status < 500
        and error.code not in ("rate-limited", "too-slow")
    )


def is_unanswered(error: TrackerError) -> bool:
    """Whether no tracker could be reached, or none could say whether the request took effect."""
    return isinstance(error, Unavailable | UnknownOutcome) or (
        isinstance(error, ApiProblem) and error.status >= 500
    )


def is_outage(error: TrackerError) -> bool:
    """Whether the trackers are down or unreachable, as opposed to busy. Only then may a peer serve by old knowledge."""
    return is_unanswered(error) and not (isinstance(error, Unavailable) and error.is_busy)


def is_session_unknown(error: BaseException | None) -> bool:
    """Whether the trackers do not know the key that signed a session, as after a restore. Nobody has ended it then."""
    return isinstance(error, ApiProblem) and (error.code, error.problem.field) == ("unauthenticated", "kid")


def not_signed_in(hint: str | None = None) -> TrimaranError:
    return DeniedError(
        "Nobody is signed in on this peer.",
        code="unauthenticated",
        hint=hint
        or f"Make an account with `{command_line('register', 'USER')}`, or sign in: {command_line('login', 'USER')}",
    )


def in_quarantine(group: str, peer_id: str) -> TrimaranError:
    return DeniedError(
        f"This peer is in quarantine in {group}: several members reported that it sent wrong pieces. It gets and "
        "gives nothing there.",
        code="quarantined",
        hint="What was fetched is kept. Check this computer's disk and memory, then ask an admin of the group: "
        f"{command_line('member unban', group, peer_id)}",
    )


def path_as_utf8(path: Path) -> str:
    """Return a path as text, for files and JSON. Raises TrimaranError if it is not valid UTF-8."""
    text = str(path)
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise not_utf8(error) from error
    return text


def is_disk_full(error: OSError) -> bool:
    """Whether a write failed because the disk or a quota is full."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def translate_system_error(error: OSError) -> TrimaranError | None:
    """Return the error that a command shows for an error of the operating system; None if the error is unexpected."""
    where = f" ({error.filename})" if error.filename else ""
    if is_disk_full(error):
        return NoSpaceError(
            f"There is no space left on the disk{where}.",
            code="no-space",
            hint="Make room, then run the same command again: what is complete is kept.",
        )
    match error.errno:
        case errno.ENOENT | errno.ENOTDIR:
            return NotFoundError(
                f"There is no such file or folder{where}.", code="no-such-path", hint="Check the path."
            )
        case errno.EACCES | errno.EPERM | errno.EROFS:
            return DeniedError(
                f"The system does not allow that{where}: {error.strerror}.",
                code="no-permission",
                hint="Check who owns the file or folder.",
            )
        case errno.EFBIG:
            return DeniedError(
                f"The file is too large for its file system, or for a limit of this user{where}.",
                code="file-too-large",
                hint="Choose a folder on another disk. FAT takes files of less than 4 GiB.",
            )
        case errno.EADDRINUSE | errno.EADDRNOTAVAIL:
            return ConflictError(
                f"The address cannot be listened on: {error.strerror}.",
                code="address-in-use",
                hint="Choose another port, or stop what uses this one.",
            )
        case errno.EMFILE | errno.ENFILE:
            return TrimaranError(
                "Too many files are open.",
                code="too-many-open-files",
                hint="Raise the limit (ulimit -n 4096) and run the same command again.",
            )
        case _:
            return None
