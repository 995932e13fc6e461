"""The tracker client's exceptions. `translate_tracker_error` converts them to user-facing errors.

    TrackerError            has `message`, `code`, `outcome` and `hint`
    ├── ApiProblem          a tracker rejected the request
    │   └── HistoryGone     the events that a watch asked for have been compacted
    ├── Unavailable         no tracker could serve the request, which had no effect
    └── UnknownOutcome      the request may have taken effect, or may still do so

`outcome` is "definite" if the request certainly had no effect, and "indefinite" otherwise. Once an attempt
has an unknown outcome, the client raises a definite error only if the state machine rejected the request.
Other rejections, such as a revoked login, say nothing about the earlier attempt.
"""

from __future__ import annotations

from cluster.api.types import Problem
from trimaran.errors import Outcome


class TrackerError(Exception):
    def __init__(self, message: str, *, code: str, outcome: Outcome, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.code = code
        self.outcome: Outcome = outcome
        self.hint = hint


class ApiProblem(TrackerError):
    """A tracker responded with a problem document (RFC 9457)."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(
            problem.detail or problem.title,
            code=problem.code,
            outcome=problem.outcome,
            hint=problem.hint,
        )
        self.problem = problem

    @property
    def status(self) -> int:
        return self.problem.status


class HistoryGone(ApiProblem):
    """The trackers no longer have all events after the requested revision.

    List the resources again, then watch from the revision of that response.
    """


class Unavailable(TrackerError):
    """No tracker handled the request. `is_busy` is true if at least one was reachable but overloaded."""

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
    """The request may or may not have taken effect.

    If `idempotency_key` is not empty, the request can safely be retried with that key.
    """

    def __init__(self, message: str, *, idempotency_key: str = "", hint: str = "") -> None:
        super().__init__(message, code="outcome-unknown", outcome="indefinite", hint=hint)
        self.idempotency_key = idempotency_key
