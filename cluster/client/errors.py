"""The exceptions of the trackers' client. `peer/errors.py` translates them for users.

    TrackerError            has `message`, `code`, `outcome` and `hint`
    ├── ApiProblem          a tracker refused the request; `code` says why, and `hint` what to do
    │   └── HistoryGone     the trackers no longer keep the events that a watch asked for
    ├── Unavailable         no tracker could answer; the request had no effect
    └── UnknownOutcome      the request may have taken effect, or may still do so

`outcome` is "definite" when the request certainly had no effect, and "indefinite" when it may have had one. After an
attempt whose end is not known, the client raises a definite error only if the replicated state refused the request.
Other refusals, such as that of an ended session, say nothing about the earlier attempt.
"""

from __future__ import annotations

from cluster.api.types import Problem
from trimaran.errors import Outcome


class TrackerError(Exception):
    """Base of all; never raised itself."""

    def __init__(self, message: str, *, code: str, outcome: Outcome, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.code = code
        self.outcome: Outcome = outcome
        self.hint = hint


class ApiProblem(TrackerError):
    """A tracker answered with `problem`, a problem document (RFC 9457)."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(
            problem.detail or problem.title,
            code=problem.code or problem.type.rsplit("/", 1)[-1],
            outcome=problem.outcome,
            hint=problem.hint,
        )
        self.problem = problem

    @property
    def status(self) -> int:
        return self.problem.status


class HistoryGone(ApiProblem):
    """The trackers no longer keep all events after the requested revision.

    Read the resources again, then watch from the revision of that answer.
    """


class Unavailable(TrackerError):
    """No tracker has handled the request. `is_busy` says that one was reached, and asked to try again later."""

    def __init__(
        self,
        message: str,
        *,
        code: str = "cluster-unavailable",
        hint: str = "",
        is_busy: bool = False,
        reasons: dict[str, str] | None = None,
    ) -> None:
        super().__init__(message, code=code, outcome="definite", hint=hint)
        self.is_busy = is_busy
        self.reasons = reasons or {}  # Why each tracker failed, by URL.


class UnknownOutcome(TrackerError):
    """A write with an `idempotency_key` can safely be repeated with that key. For other requests the key is ""."""

    def __init__(self, message: str, *, idempotency_key: str = "", hint: str = "") -> None:
        super().__init__(message, code="outcome-unknown", outcome="indefinite", hint=hint)
        self.idempotency_key = idempotency_key
