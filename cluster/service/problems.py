"""`ProblemError`, the exception that rejects an API request, and its mapping from lower-level errors.

Handlers and the service raise `ProblemError`, and the dispatcher sends it as a problem details response (RFC
9457).

A write can fail in three ways, which clients must be able to tell apart. A rule of the state machine
rejected the committed command and rolled it back, or Raft rejected the proposal before it had any effect, or
the outcome is unknown. A `ProblemType` defines the HTTP status, the outcome and whether clients retry.
"""

from __future__ import annotations

from typing import Any

from cluster import consensus
from cluster.api import problems as kinds
from cluster.api.problems import ProblemType
from cluster.api.tracker_health import NO_QUORUM
from cluster.api.types import Problem
from cluster.service.readiness import node_fault
from state_machine.errors import Code
from state_machine.outcomes import RuleRejection


class ProblemError(Exception):
    """Rejects the current request. The client receives the fields as a problem details document (RFC 9457).

    `detail` and `hint` are shown to users, and must not contain secrets. `field` names the invalid parameter,
    header or body field, if any.
    """

    def __init__(
        self,
        kind: ProblemType,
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
        self.reason = reason  # A more specific code, such as that of the rule that rejected the command.
        self.hint = hint or kind.advice
        self.retry_after_seconds = retry_after_seconds
        self.allow = allow  # The value of the `Allow` header in a 405 response.

    def document(self, envelope: dict[str, Any]) -> Problem:
        """Return the JSON body of the response, including the `envelope` fields that every response has."""
        return self.kind.document(
            self.detail,
            hint=self.hint,
            field=self.field,
            reason=self.reason,
            retry_after_seconds=self.retry_after_seconds,
            **envelope,
        )


_KIND_BY_CODE = {code: kinds.KINDS[code.replace("_", "-")] for code in Code}

_REJECTIONS = {
    consensus.RejectionReason.NO_LEADER: (
        kinds.UNAVAILABLE,
        "The cluster has no leader at the moment; nothing was done.",
    ),
    consensus.RejectionReason.DISK_FULL: (
        kinds.DISK_FULL,
        "The disk of the leader, or of a majority of the nodes, is full; nothing was done.",
    ),
    consensus.RejectionReason.OVERLOADED: (
        kinds.OVERLOADED,
        "Too many changes are waiting; nothing was done.",
    ),
    consensus.RejectionReason.STOPPING: (kinds.UNAVAILABLE, "This node is stopping; nothing was done."),
    consensus.RejectionReason.TOO_LARGE: (
        kinds.TOO_LARGE,
        "The change is too large for one Raft log entry; nothing was done.",
    ),
    consensus.RejectionReason.NOT_A_MEMBER: (
        kinds.UNAVAILABLE,
        "This node is not (or no longer) a member of the cluster; nothing was done.",
    ),
    consensus.RejectionReason.DIVERGED: (
        kinds.UNAVAILABLE,
        "This node is reloading its state from the leader; nothing was done.",
    ),
}
assert _REJECTIONS.keys() == set(consensus.RejectionReason), "every Raft rejection maps to a problem kind"


def command_rejected(rejection: RuleRejection) -> ProblemError:
    code, message, field, hint = rejection.describe()
    return ProblemError(_KIND_BY_CODE[code], message, field=field, hint=hint, reason=rejection.error)


def proposal_rejected(rejected: consensus.Rejected) -> ProblemError:
    """Return the error for a proposal that Raft rejected, and that therefore had no effect."""
    kind, detail = _REJECTIONS[rejected.rejection]
    return ProblemError(kind, detail, retry_after_seconds=0.2 if kind.retry else None)


def outcome_unknown() -> ProblemError:
    """Return the error for a proposal that was not confirmed in time, and may still be committed."""
    return ProblemError(
        kinds.OUTCOME_UNKNOWN,
        "The cluster did not confirm in time; the change may or may not take effect.",
        retry_after_seconds=0.2,
    )


def barrier_failed(status: consensus.ConsensusStatus) -> ProblemError:
    """Return the error for a linearizable read that could not reach a quorum."""
    detail = "The node could not confirm with a majority that its state is up to date; nothing was done."
    if fault := node_fault(status):
        detail = f"The node is not ready ({fault}); nothing was done."
    hint = kinds.DISK_FULL.advice if status.disk_full else ""
    return ProblemError(kinds.UNAVAILABLE, detail, hint=hint, retry_after_seconds=0.2)


def _failure(node: consensus.RaftNodeStatus) -> str:
    node_id = node.info.node_id
    if not node.reachable or node.lag is consensus.Lag.UNRESPONSIVE:
        return f"{node_id} is offline"
    if node.disk is consensus.DiskState.STALLED:
        return f"the disk of {node_id} is stalled"
    return f"{node_id} has not caught up"


def require_reachable_majority(status: consensus.ConsensusStatus) -> None:
    """Raise a `ProblemError` that names the failed nodes, unless a majority of the voters is reachable and can write."""
    voters = [node for node in status.nodes if node.role is not consensus.Role.LEARNER]
    failures = [_failure(node) for node in voters if not node.is_working]
    if voters and len(voters) - len(failures) <= len(voters) // 2:
        detail = f"The cluster has no quorum: {', '.join(failures)}."
        raise ProblemError(kinds.UNAVAILABLE, detail, reason=NO_QUORUM, retry_after_seconds=0.2)
