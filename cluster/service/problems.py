"""`ProblemError`, the exception that refuses a request, and the translation of other refusals to it.

The handlers and the service raise it, and `cluster/http/dispatcher.py` turns it into the answer. `service.py` calls the
functions below for the refusals of the state machine and of Raft. `cluster/api/problems.py` has the kinds of problems.
"""

from __future__ import annotations

from typing import Any

from cluster import consensus
from cluster.api import problems as kinds
from cluster.api.problems import Kind
from state_machine.errors import Code
from state_machine.outcomes import Refused


class ProblemError(Exception):
    """Refuses the present request. The caller gets its fields as a problem document (RFC 9457).

    `detail` and `hint` are for people, and must contain no secret.
    """

    def __init__(
        self,
        kind: Kind,
        detail: str,
        *,
        field: str = "",
        hint: str = "",
        reason: str = "",
        retry_after_seconds: float | None = None,
        allow: str | None = None,
    ) -> None:
        super().__init__(detail)
        self.kind = kind
        self.detail = detail
        self.field = field
        self.reason = reason  # the error code of the state machine
        self.hint = hint or kind.advice
        self.retry_after_seconds = retry_after_seconds
        self.allow = allow  # the header `Allow`

    def document(self, envelope: dict[str, Any]) -> dict[str, Any]:
        return {
            "type": self.kind.type,
            "title": self.kind.title,
            "status": self.kind.status,
            "detail": self.detail,
            "outcome": self.kind.outcome,
            "hint": self.hint,
            "field": self.field,
            "code": self.kind.code,
            "reason": self.reason,
            "retry_after_seconds": self.retry_after_seconds,
        } | envelope


_BY_CODE: dict[Code, Kind] = {
    Code.MALFORMED: kinds.INVALID,
    Code.INVALID: kinds.INVALID,
    Code.OVER_LIMIT: kinds.OVER_LIMIT,
    Code.NOT_FOUND: kinds.NOT_FOUND,
    Code.DENIED: kinds.DENIED,
    Code.CONFLICT: kinds.CONFLICT,
    Code.REQUEST_MISMATCH: kinds.REQUEST_MISMATCH,
    Code.REQUEST_TOO_OLD: kinds.REQUEST_TOO_OLD,
    Code.INTERNAL: kinds.INTERNAL,
}
assert _BY_CODE.keys() == set(Code), "every refusal of the state machine has a kind of problem"

_BY_REFUSAL: dict[consensus.Refusal, Kind] = {
    consensus.Refusal.NO_LEADER: kinds.UNAVAILABLE,
    consensus.Refusal.DISK_FULL: kinds.DISK_FULL,
    consensus.Refusal.OVERLOADED: kinds.OVERLOADED,
    consensus.Refusal.STOPPING: kinds.UNAVAILABLE,
    consensus.Refusal.TOO_LARGE: kinds.TOO_LARGE,
    consensus.Refusal.NOT_A_MEMBER: kinds.UNAVAILABLE,
    consensus.Refusal.DIVERGED: kinds.UNAVAILABLE,
}
assert _BY_REFUSAL.keys() == set(consensus.Refusal), "every refused proposal has a kind of problem"

_REFUSAL_DETAIL: dict[consensus.Refusal, str] = {
    consensus.Refusal.NO_LEADER: "The cluster has no leader at the moment; nothing was done.",
    consensus.Refusal.DISK_FULL: "The disk of the leader, or of a majority of the nodes, is full; nothing was done.",
    consensus.Refusal.OVERLOADED: "Too many changes are waiting; nothing was done.",
    consensus.Refusal.STOPPING: "This node is stopping; nothing was done.",
    consensus.Refusal.TOO_LARGE: "The change is too large for an entry of the log; nothing was done.",
    consensus.Refusal.NOT_A_MEMBER: "This node is not (or no longer) a member of the cluster; nothing was done.",
    consensus.Refusal.DIVERGED: "This node is reloading its state from the leader; nothing was done.",
}


def command_refused(refused: Refused) -> ProblemError:
    code, message, field, hint = refused.describe()
    return ProblemError(_BY_CODE[code], message, field=field, hint=hint, reason=refused.error)


def proposal_rejected(rejected: consensus.Rejected) -> ProblemError:
    kind = _BY_REFUSAL[rejected.refusal]
    return ProblemError(
        kind, _REFUSAL_DETAIL[rejected.refusal], retry_after_seconds=0.2 if kind.retry else None
    )


def outcome_unknown() -> ProblemError:
    return ProblemError(
        kinds.OUTCOME_UNKNOWN,
        "The cluster did not confirm in time; the change may or may not take effect.",
        retry_after_seconds=0.2,
    )


def barrier_failed() -> ProblemError:
    return ProblemError(
        kinds.UNAVAILABLE,
        "The node could not confirm with a majority that its state is up to date; nothing was done.",
        retry_after_seconds=0.2,
    )
