"""The errors of all verbs, and the one document in which they travel: to a client, to the page, and to `--json`.

    TrimaranError            anything unexpected, too (exit code 1)
    ├── UsageError           an argument or a setting is wrong (2)
    ├── NotFoundError        no such group, file or user (3)
    ├── DeniedError          not signed in, or no right to do that (4)
    ├── ConflictError        something else is in the way (5)
    ├── UnavailableError     the trackers cannot answer now (6)
    ├── UnfinishedError      the work stopped, and the same call continues it (7)
    ├── IntegrityError       the bytes are not the right ones (8)
    └── NoSpaceError         a disk is full (9)

Programs decide by the class or by `code`. The words of `message` and `hint` are for people, and may change.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final, Literal, Self

from msgspec import Struct

Outcome = Literal["definite", "indefinite"]


class Exit(IntEnum):
    """Exit codes, as `docs/reference/exit-codes.md` documents them."""

    DONE = 0
    UNEXPECTED = 1
    USAGE = 2
    NOT_FOUND = 3
    DENIED = 4
    CONFLICT = 5
    CLUSTER_UNAVAILABLE = 6
    UNFINISHED = 7
    INTEGRITY = 8
    NO_SPACE = 9
    INTERRUPTED = 130


class TrimaranError(Exception):
    """An error that the user can act on. Given an `exit_code`, the constructor returns its subclass, as `OSError` does.

    `message` says what happened, `outcome` whether the call may have taken effect ("indefinite"), and `hint` what to do
    next. `details` are further lines, for example the names of all files that the error is about.
    """

    exit_code = Exit.UNEXPECTED

    def __new__(cls, *_: Any, exit_code: Exit = Exit.UNEXPECTED, **__: Any) -> TrimaranError:
        return super().__new__(_SUBCLASSES.get(exit_code, cls) if cls is TrimaranError else cls)

    def __init__(
        self,
        message: str,
        *,
        code: str,
        exit_code: Exit | None = None,
        outcome: Outcome = "definite",
        hint: str = "",
        details: tuple[str, ...] = (),
    ) -> None:
        super().__init__(message)
        self.message = message
        if exit_code is not None:
            self.exit_code = exit_code
        self.code = code
        self.outcome = outcome
        self.hint = hint
        self.details = details

    def __reduce__(self) -> tuple[Any, ...]:
        """Let a worker of `multiprocessing` pass the error to its parent."""
        return ErrorDocument.to_error, (ErrorDocument.of(self), self.exit_code)


class UsageError(TrimaranError):
    exit_code = Exit.USAGE


class NotFoundError(TrimaranError):
    exit_code = Exit.NOT_FOUND


class DeniedError(TrimaranError):
    exit_code = Exit.DENIED


class ConflictError(TrimaranError):
    exit_code = Exit.CONFLICT


class UnavailableError(TrimaranError):
    exit_code = Exit.CLUSTER_UNAVAILABLE


class UnfinishedError(TrimaranError):
    exit_code = Exit.UNFINISHED


class IntegrityError(TrimaranError):
    exit_code = Exit.INTEGRITY


class NoSpaceError(TrimaranError):
    exit_code = Exit.NO_SPACE


_SUBCLASSES: Final = {subclass.exit_code: subclass for subclass in TrimaranError.__subclasses__()}


class ErrorDocument(Struct, frozen=True, omit_defaults=True):
    """A `TrimaranError` as data, without its exit code. Clients of all versions read it, so its fields stay."""

    code: str
    message: str
    outcome: Outcome
    hint: str
    details: tuple[str, ...] = ()

    @classmethod
    def of(cls, error: TrimaranError) -> Self:
        texts = (error.message, error.hint, *error.details)  # paths in them may not be UTF-8
        message, hint, *details = (text.encode("utf-8", "backslashreplace").decode() for text in texts)
        return cls(error.code, message, error.outcome, hint, tuple(details))

    def to_error(self, exit_code: Exit) -> TrimaranError:
        error = TrimaranError(
            self.message,
            exit_code=exit_code,
            code=self.code,
            outcome=self.outcome,
            hint=self.hint,
            details=self.details,
        )
        for line in filter(None, (*self.details, self.hint)):
            error.add_note(line)  # a traceback shows them
        return error


def usage_error(message: str, hint: str = "", *, code: str = "usage") -> TrimaranError:
    """An argument or setting is wrong, and nothing was done."""
    return UsageError(message, code=code, hint=hint)


def not_utf8(error: UnicodeEncodeError) -> TrimaranError:
    return usage_error(
        f"{error.object[:300]!r} is not valid UTF-8.", "Rename it, or choose another.", code="not-utf8"
    )


def interrupted() -> TrimaranError:
    return TrimaranError(
        "Interrupted; progress is kept.",
        exit_code=Exit.INTERRUPTED,
        code="interrupted",
        outcome="indefinite",
        hint="Run the same command again to continue.",
    )
