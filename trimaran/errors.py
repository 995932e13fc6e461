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
    """An error that the user can act on. As with `OSError`, the constructor returns the subclass for the exit code.

    `message` says what happened, `outcome` whether the call may have taken effect ("indefinite"), and `hint` what to do
    next. `details` are further lines, for example the names of all files that the error is about.
    """

    def __new__(cls, *_: Any, **named: Any) -> TrimaranError:
        return super().__new__(_SUBCLASSES.get(named["exit_code"], cls) if cls is TrimaranError else cls)

    def __init__(
        self,
        message: str,
        *,
        exit_code: Exit,
        code: str,
        outcome: Outcome = "definite",
        hint: str = "",
        details: tuple[str, ...] = (),
    ) -> None:
        super().__init__(message)
        self.message = message
        self.exit_code = exit_code
        self.code = code
        self.outcome = outcome
        self.hint = hint
        self.details = details

    def __reduce__(self) -> tuple[Any, ...]:
        """Let a worker of `multiprocessing` pass the error to its parent."""
        return ErrorDocument.to_error, (ErrorDocument.of(self), self.exit_code)


class UsageError(TrimaranError): ...


class NotFoundError(TrimaranError): ...


class DeniedError(TrimaranError): ...


class ConflictError(TrimaranError): ...


class UnavailableError(TrimaranError): ...


class UnfinishedError(TrimaranError): ...


class IntegrityError(TrimaranError): ...


class NoSpaceError(TrimaranError): ...


_SUBCLASSES: Final[dict[Exit, type[TrimaranError]]] = {
    Exit.USAGE: UsageError,
    Exit.NOT_FOUND: NotFoundError,
    Exit.DENIED: DeniedError,
    Exit.CONFLICT: ConflictError,
    Exit.CLUSTER_UNAVAILABLE: UnavailableError,
    Exit.UNFINISHED: UnfinishedError,
    Exit.INTEGRITY: IntegrityError,
    Exit.NO_SPACE: NoSpaceError,
}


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
    return TrimaranError(message, exit_code=Exit.USAGE, code=code, hint=hint)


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
